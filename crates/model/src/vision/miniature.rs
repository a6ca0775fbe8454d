//! One layer of a tower with random weights, for comparing devices.

use std::collections::HashMap;

use distkv_compute::device::tensor::DType;
use distkv_compute::device::{Device, Result};
use image::RgbaImage;

use super::config::{Projector, TowerConfig};
use super::processor::{Filter, Geometry, Size};
use super::tower::TowerSource;
use super::{Encoder, Pixels, Tower};
use crate::generator::of_tower;
use crate::owned::OwnedTensor;

/// The tokens of the image, and of one piece.
const GRID: Size = Size { width: 5, height: 3 };
const PIECE_TOKENS: usize = 8;

impl Pixels {
    /// An image of one frame with this `grid` of tokens, each `cell` pixels wide and high.
    pub(super) fn painted(grid: Size, cell: usize, color: impl Fn(u32, u32) -> [u8; 4]) -> Self {
        let size = Size { width: grid.width * cell, height: grid.height * cell };
        let image = RgbaImage::from_fn(size.width as u32, size.height as u32, |x, y| color(x, y).into());
        let geometry = Geometry { sizes: vec![size], tiles: Size::default(), grid };
        Self::new(image, geometry, Filter::Bilinear).expect("the image has its final size")
    }
}

impl TowerConfig {
    /// The most rows of a step of [`encode_miniature`](Self::encode_miniature).
    pub fn miniature_rows(&self) -> usize {
        PIECE_TOKENS * self.group()
    }

    /// Encodes a small image with the miniature of this tower. Returns the embeddings.
    pub fn encode_miniature<D: Device>(&self, device: D) -> Result<Vec<Vec<f32>>> {
        let projectors = self.projectors.iter().take(2).map(|projector| Projector { layer: 0, ..projector.clone() });
        let config = &Self { layers: 1, projectors: projectors.collect(), ..self.clone() };
        let shapes: HashMap<_, _> = config.tensors().into_iter().collect();
        let tensors = |name: &str| {
            let shape = shapes.get(name)?;
            Some(OwnedTensor::dense(DType::Bf16, *shape.last().unwrap_or(&1), &random_values(name, shape)))
        };
        let source =
            TowerSource { config, tensors: &tensors, mean: [0.5; 3], deviation: [0.5; 3], max_tokens: GRID.area() };
        let color = |x: u32, y: u32| [x * 37 + y * 11, x * y, y * 53, 255].map(|channel| channel as u8);
        let pixels = Pixels::painted(GRID, self.patch * self.merge, color);
        let embeddings = Tower::load_from(device, &source, self.miniature_rows())?.encode(pixels)?;
        Ok(embeddings.chunks(self.out).map(<[f32]>::to_vec).collect())
    }
}

fn random_values(name: &str, shape: &[usize]) -> Vec<f32> {
    let generator = of_tower(name, shape, 0);
    (0..shape.iter().product::<usize>() as u64).map(|index| generator.at(index)).collect()
}
