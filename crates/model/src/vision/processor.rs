//! The sizes to which images are scaled. They follow each family's image processor in transformers, with its rounding.

use serde::{Deserialize, Serialize};

use crate::fingerprint::Feed;
use distkv_error::model::ModelError;

/// The longer side of an image may be this many times its shorter side, with [`Sizing::Area`].
const MAX_ASPECT_RATIO: usize = 200;
/// The longest side before an image is cut into [tiles](Sizing::Tiles).
const MAX_TILED_SIDE: usize = 4096;
pub(super) const WHITE: [u8; 3] = [255; 3];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    pub width: usize,
    pub height: usize,
}

impl Size {
    pub const fn square(side: usize) -> Self {
        Self { width: side, height: side }
    }

    pub const fn area(self) -> usize {
        self.width * self.height
    }

    pub fn longest(self) -> usize {
        self.width.max(self.height)
    }

    fn map(self, side: impl Fn(f64) -> f64) -> Self {
        Self { width: side(self.width as f64) as usize, height: side(self.height as f64) as usize }
    }

    /// Sets the longer side, and makes the other one the `rounded` integer part of its proportional length.
    fn with_longest(self, longest: usize, rounded: impl Fn(usize) -> usize) -> Self {
        let aspect = self.width as f64 / self.height as f64;
        match self.width >= self.height {
            true => Self { width: longest, height: rounded((longest as f64 / aspect) as usize) },
            false => Self { width: rounded((longest as f64 * aspect) as usize), height: longest },
        }
    }
}

/// All sizes are in pixels.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Sizing {
    /// The longer side is scaled to `longest`. If `splits`, the image is then stretched to whole square tiles, which are
    /// followed by a thumbnail.
    Tiles {
        longest: usize,
        tile: usize,
        splits: bool,
    },
    /// An image keeps its size if its area is within these limits.
    Area {
        min: usize,
        max: usize,
    },
    Square(usize),
    /// As large as possible with this many tokens.
    Tokens(usize),
    /// An image keeps its size if no side is longer than this.
    Within(usize),
}

/// A resampling filter, with its number in Pillow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Filter {
    Lanczos = 1,
    Bilinear = 2,
    Bicubic = 3,
}

impl Filter {
    pub fn of_pillow(code: usize) -> Option<Self> {
        [Self::Lanczos, Self::Bilinear, Self::Bicubic].into_iter().find(|filter| *filter as usize == code)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Processor {
    pub sizing: Sizing,
    pub filter: Filter,
    /// For each channel, on a scale from 0 to 1.
    pub mean: [f32; 3],
    pub deviation: [f32; 3],
    /// The side of the square that one token covers.
    pub cell: usize,
    /// The color behind transparent pixels.
    pub background: [u8; 3],
}

/// How an image becomes frames, which are the inputs of the tower: its tiles, if it has any, and then the whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// The image is scaled to each of these in turn. The last is the size of a frame, and the tiles are cut from the
    /// one before.
    pub(super) sizes: Vec<Size>,
    /// The numbers of tiles.
    pub(super) tiles: Size,
    /// The tokens of a frame.
    pub(super) grid: Size,
}

impl Geometry {
    /// The number of the image's embeddings.
    pub fn tokens(&self) -> usize {
        (self.tiles.area() + 1) * self.grid.area()
    }
}

impl Processor {
    pub fn max_frame_tokens(&self) -> usize {
        match self.sizing {
            Sizing::Tiles { tile: side, .. } | Sizing::Square(side) => (side / self.cell).pow(2),
            Sizing::Area { min, max } => {
                // Enlarging rounds both sides up, and shrinking leaves the shorter side at least one token.
                let [min, max] = [min, max].map(|it| it as f64 / self.cell.pow(2) as f64);
                let ratio = MAX_ASPECT_RATIO as f64;
                let enlarged = ((min * ratio).sqrt() + 1.0) * ((min / ratio).sqrt() + 1.0);
                max.max((max * ratio).sqrt()).max(enlarged) as usize
            }
            Sizing::Tokens(tokens) => tokens,
            Sizing::Within(side) => side.div_ceil(self.cell).pow(2),
        }
    }

    /// Hashes what a tower's fingerprint, which has the `usual` processor, and an image's geometry do not cover.
    pub fn feed_changes(&self, usual: &Self, hasher: &mut blake3::Hasher) {
        if (self.filter, self.background) != (usual.filter, WHITE) {
            hasher.update(&[self.filter as u8]).update(&self.background);
        }
    }

    pub fn geometry(&self, image: Size) -> Result<Geometry, ModelError> {
        let cell = self.cell as f64;
        let mut tiles = Size::default();
        let sizes = match self.sizing {
            Sizing::Tiles { longest, tile, splits } => {
                let mut scaled = image.with_longest(longest, |side| side.next_multiple_of(2).max(1));
                if scaled.longest() > MAX_TILED_SIDE {
                    scaled = scaled.with_longest(MAX_TILED_SIDE, |side| side.max(1));
                }
                let whole_tiles = |side: usize| side.max(1).next_multiple_of(tile);
                let stretched = splits.then(|| scaled.with_longest(whole_tiles(scaled.longest()), whole_tiles));
                if let Some(stretched) = stretched.filter(|size| size.longest() > tile) {
                    tiles = stretched.map(|side| side / tile as f64);
                }
                [Some(scaled), stretched, Some(Size::square(tile))].into_iter().flatten().collect()
            }
            Sizing::Area { min, max } => vec![within_area(image, cell, min, max)],
            Sizing::Square(side) => vec![Size::square(side)],
            Sizing::Tokens(tokens) => vec![with_tokens(image, self.cell, tokens)],
            Sizing::Within(longest) => {
                let ratio = (image.longest() as f64 / longest as f64).max(1.0);
                vec![image.map(|side| ((side / ratio).floor() / cell).ceil().max(1.0) * cell)]
            }
        };
        let grid = sizes[sizes.len() - 1].map(|side| side / cell);
        let is_too_narrow = image.longest() > MAX_ASPECT_RATIO * image.width.min(image.height);
        if grid.area() > self.max_frame_tokens() || is_too_narrow && matches!(self.sizing, Sizing::Area { .. }) {
            let Size { width, height } = image;
            return Err(ModelError::Image(format!("an image of {width}x{height} pixels is too narrow for this model")));
        }
        Ok(Geometry { sizes, tiles, grid })
    }
}

fn within_area(image: Size, cell: f64, min: usize, max: usize) -> Size {
    let rounded = image.map(|side| (side / cell).round_ties_even() * cell);
    let area = image.area() as f64;
    if rounded.area() > max {
        image.map(|side| (side / (area / max as f64).sqrt() / cell).floor().max(1.0) * cell)
    } else if rounded.area() < min {
        image.map(|side| (side * (min as f64 / area).sqrt() / cell).ceil() * cell)
    } else {
        rounded
    }
}

fn with_tokens(image: Size, cell: usize, tokens: usize) -> Size {
    let factor = ((tokens * cell * cell) as f64 / image.area() as f64).sqrt();
    let cells = match image.map(|side| (factor * side / cell as f64).floor()) {
        Size { height: 0, .. } => Size { width: (image.width / image.height).clamp(1, tokens), height: 1 },
        Size { width: 0, .. } => Size { width: 1, height: (image.height / image.width).min(tokens) },
        cells => cells,
    };
    cells.map(|side| side * cell as f64)
}

/// The sizes are covered by each image's [`Geometry`].
impl Feed for Processor {
    fn feed(&self, hasher: &mut blake3::Hasher) {
        (self.filter as usize).feed(hasher);
        [self.mean, self.deviation].as_flattened().feed(hasher);
    }
}

impl Feed for Geometry {
    fn feed(&self, hasher: &mut blake3::Hasher) {
        let sizes = self.sizes.iter().chain([&self.tiles]).map(|size| (size.width, size.height));
        sizes.collect::<Vec<_>>().feed(hasher);
    }
}
