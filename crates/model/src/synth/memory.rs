//! Random bf16 weights that need no files, for benchmarks. All layers share one tensor of each kind and shape, so a
//! model takes only the memory of one layer, its embedding and its LM head. Devices still load a copy for each layer.

use std::collections::HashMap;
use std::sync::Arc;

use distkv_compute::device::tensor::{DType, RawTensor};
use serde_json::Value;

use super::Generator;
use crate::hf;
use crate::load::ModelFiles;
use crate::safetensors::locate;
use crate::weights::{LayerParam, Param, WeightSource, par_fill_rows};
use distkv_error::model::Result;

const DTYPE: DType = DType::Bf16;

struct Tensor {
    rows: usize,
    cols: usize,
    bytes: Vec<u8>,
}

struct InMemory(HashMap<Param, Arc<Tensor>>);

impl WeightSource for InMemory {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        let Tensor { rows, cols, bytes } = &**self.0.get(&param)?;
        Some(RawTensor { dtype: DTYPE, rows: *rows, cols: *cols, bytes, stored: None, scales: None })
    }

    fn total_bytes(&self) -> u64 {
        self.0.values().map(|tensor| tensor.bytes.len() as u64).sum()
    }
}

/// A model called `name` with this `config.json`, without a tokenizer.
pub fn synth_in_memory(name: &str, config_json: &Value, seed: u64) -> Result<ModelFiles> {
    let config = hf::parse(config_json, None)?;
    let mut distinct = HashMap::new();
    let mut tensors = HashMap::new();
    for (param, (rows, cols)) in config.params.all(&config.model) {
        let kind = if let Param::Layer(_, kind) = param { Param::Layer(0, kind) } else { param };
        let tensor = distinct.entry((kind, rows, cols)).or_insert_with(|| {
            let location = locate(&config.params, &config.model, param, rows);
            let generator = Generator::new(seed, &location.tensor, cols);
            let fill = |row, bytes: &mut [u8]| match (kind, &config.model.mixture) {
                (Param::Layer(_, LayerParam::ExpertTable), Some(mixture)) => {
                    for (element, index) in bytes.as_chunks_mut().0.iter_mut().zip((row * cols) as u64..) {
                        // bf16 has integers up to 256 exactly.
                        let expert = generator.expert(index, cols, mixture.experts.min(256));
                        *element = half::bf16::from_f32(expert as f32).to_le_bytes();
                    }
                }
                _ => generator.fill(DTYPE, ((location.first + row) * cols) as u64, bytes),
            };
            Arc::new(Tensor { rows, cols, bytes: par_fill_rows(rows, cols * DTYPE.block_bytes(), &fill) })
        });
        tensors.insert(param, tensor.clone());
    }
    Ok(ModelFiles::new(name.into(), config, Arc::new(InMemory(tensors))))
}
