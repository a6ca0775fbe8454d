//! A decoded image, scaled and cut into the frames that a tower takes.

use fast_image_resize::images::Image;
use fast_image_resize::{FilterType, PixelType, ResizeAlg, ResizeOptions, Resizer};
use image::RgbaImage;

use super::processor::{Filter, Geometry, Size};
use distkv_error::model::{ModelError, Result};

/// Bytes per pixel: red, green, blue, and one that is ignored.
const PIXEL: usize = 4;

pub struct Pixels {
    pub(super) geometry: Geometry,
    /// The image that the tiles are cut from; `None` without tiles.
    tiled: Option<Image<'static>>,
    whole: Image<'static>,
}

impl Pixels {
    pub(super) fn new(image: RgbaImage, geometry: Geometry, filter: Filter) -> Result<Self> {
        let error = |error: &dyn std::error::Error| ModelError::Image(format!("resizing failed: {error}"));
        let options = ResizeOptions::new().use_alpha(false).resize_alg(ResizeAlg::Convolution(match filter {
            Filter::Lanczos => FilterType::Lanczos3,
            Filter::Bilinear => FilterType::Bilinear,
            Filter::Bicubic => FilterType::CatmullRom,
        }));
        let mut resizer = Resizer::new();
        let mut resize = |from: &Image<'_>, width: u32, height: u32| {
            let mut to = Image::new(width, height, PixelType::U8x4);
            resizer.resize(from, &mut to, &options).map(|()| to).map_err(|e| error(&e))
        };
        let whole = Image::from_vec_u8(image.width(), image.height(), image.into_raw(), PixelType::U8x4);
        let mut whole = whole.map_err(|e| error(&e))?;
        let mut tiled = None;
        for (index, &Size { width, height }) in geometry.sizes.iter().enumerate() {
            // Each pass rounds and clips, so they must be in Pillow's order.
            let wide = resize(&whole, width as u32, whole.height())?;
            let before = std::mem::replace(&mut whole, resize(&wide, width as u32, height as u32)?);
            tiled = (index + 1 == geometry.sizes.len() && geometry.tiles.area() > 0).then_some(before);
        }
        Ok(Self { geometry, tiled, whole })
    }

    pub(super) fn frames(&self) -> usize {
        self.geometry.tiles.area() + 1
    }

    /// `len` pixels of a frame, from column `x` of row `y` on.
    pub(super) fn line(&self, frame: usize, (x, y): (usize, usize), len: usize) -> &[[u8; PIXEL]] {
        let tiles = self.geometry.tiles;
        let side = self.whole.width() as usize;
        let (image, x, y) = match self.tiled.as_ref().filter(|_| frame < tiles.area()) {
            Some(tiled) => (tiled, frame % tiles.width * side + x, frame / tiles.width * side + y),
            None => (&self.whole, x, y),
        };
        &image.buffer().as_chunks().0[y * image.width() as usize + x..][..len]
    }
}
