//! The cases of `tests/golden/encoders/`, and their comparison with an [`Encoder`].

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use distkv_compute::device::EncoderKernels;
use distkv_compute::device::cpu::{CpuDevice, CpuOptions};
use distkv_hub::{self as hub, HubModel};
use distkv_model::encoder::{Encoder, Input, Limits};
use distkv_model::load::{self, ModelFiles};
use safetensors::Dtype;
use safetensors::tensor::TensorView;
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;

pub const LIMITS: Limits = Limits { rows: 512, inputs: 16 };

#[derive(Clone, Deserialize)]
pub struct Case {
    #[serde(default)]
    pub files: BTreeMap<String, Value>,
    /// By file and name, the tensors' shapes.
    #[serde(default)]
    pub tensors: BTreeMap<String, BTreeMap<String, Vec<usize>>>,
    /// One text or two for each input.
    pub texts: Vec<Vec<String>>,
    pub outputs: Vec<Vec<f32>>,
}

pub fn cases(file: &str) -> BTreeMap<String, Case> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/encoders").join(file);
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

pub fn seeded(name: &str) -> Case {
    cases("seeded.json").remove(name).unwrap()
}

/// Downloads the model unless it is cached.
pub fn published(name: &str) -> ModelFiles {
    let model = HubModel::parse(name.as_ref(), None).unwrap().unwrap();
    load::open(&hub::locate(&model).unwrap()).unwrap()
}

/// The weights of `scripts/goldens_encoders.py`.
fn weights(name: &str, shape: &[usize]) -> Vec<f32> {
    let key = name
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
    let uniform = |index: usize| {
        let mut z = key.wrapping_add(index as u64).wrapping_add(0x9e37_79b9_7f4a_7c15);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) >> 40) as f32 / (1 << 23) as f32 - 1.0
    };
    let (base, amplitude) = match shape {
        _ if name.ends_with(".bias") => (0.0, 0.2),
        [_, cols] => (0.0, (6.0 / *cols as f32).sqrt()),
        _ => (1.0, 0.5),
    };
    (0..shape.iter().product()).map(|index| base + amplitude * uniform(index)).collect()
}

impl Case {
    pub fn write(&self) -> TempDir {
        let folder = tempfile::tempdir().unwrap();
        for (name, content) in &self.files {
            let path = folder.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content.to_string()).unwrap();
        }
        for (file, shapes) in &self.tensors {
            let values: Vec<_> = shapes.iter().map(|(name, shape)| weights(name, shape)).collect();
            let views = shapes.iter().zip(&values).map(|((name, shape), values)| {
                (name, TensorView::new(Dtype::F32, shape.clone(), bytemuck::cast_slice(values)).unwrap())
            });
            fs::write(folder.path().join(file), safetensors::serialize(views, None).unwrap()).unwrap();
        }
        folder
    }

    /// The files stay mapped after their folder is removed.
    pub fn open(&self) -> distkv_error::model::Result<ModelFiles> {
        load::open(self.write().path())
    }

    /// Prepares the texts as sentence-transformers does.
    pub fn inputs(&self, files: &ModelFiles) -> Vec<Input> {
        let tokenizer = files.tokenizer.as_ref().unwrap();
        let config = files.embedding.as_ref().unwrap();
        let input = |texts: &Vec<String>| {
            let first = tokenizer.encode(&(config.prompt.clone() + &texts[0]), false).unwrap();
            let second = texts.get(1).map(|text| tokenizer.encode(text, false).unwrap());
            let joined = tokenizer.join(&first, second.as_deref(), config.max_tokens).unwrap();
            let prompt_tokens = tokenizer.prompt_tokens(&config.prompt).unwrap();
            Input { tokens: joined.tokens, second_segment: joined.second_segment, prompt_tokens }
        };
        self.texts.iter().map(input).collect()
    }

    /// The results of `encoder` for the first `count` inputs as one batch, with the model's final `Normalize`.
    pub fn compute<D: EncoderKernels>(
        &self,
        files: &ModelFiles,
        encoder: &mut Encoder<D>,
        count: usize,
    ) -> Vec<Vec<f32>> {
        let mut outputs = encoder.encode(&self.inputs(files)[..count]).unwrap();
        for (output, expected) in outputs.iter_mut().zip(&self.outputs) {
            assert_eq!([output.len(), files.encoder.as_ref().unwrap().output_len()], [expected.len(); 2]);
            if self.outputs.iter().all(|vector| (length(vector) - 1.0).abs() < 1e-4) {
                let length = length(output);
                output.iter_mut().for_each(|x| *x /= length);
            }
        }
        outputs
    }

    /// The largest error of a number in `outputs`.
    pub fn error(&self, outputs: &[Vec<f32>]) -> f32 {
        let pairs = outputs.iter().flatten().zip(self.outputs.iter().flatten());
        pairs.map(|(actual, expected)| (actual - expected).abs()).max_by(f32::total_cmp).unwrap()
    }

    /// The largest distance of an output from the expected one, relative to the mean length of those.
    pub fn relative_error(&self, outputs: &[Vec<f32>]) -> f32 {
        let distance =
            |(a, b): (&Vec<f32>, &Vec<f32>)| length(&a.iter().zip(b).map(|(a, b)| a - b).collect::<Vec<_>>());
        let mean = self.outputs.iter().map(|vector| length(vector)).sum::<f32>() / self.outputs.len() as f32;
        outputs.iter().zip(&self.outputs).map(distance).max_by(f32::total_cmp).unwrap() / mean
    }
}

fn length(vector: &[f32]) -> f32 {
    vector.iter().map(|x| x * x).sum::<f32>().sqrt()
}

pub fn on_cpu(files: &ModelFiles, limits: Limits, options: CpuOptions) -> Encoder<CpuDevice> {
    let device = CpuDevice::new(CpuOptions { max_rows: limits.rows, pin: false, ..options }).unwrap();
    Encoder::load(device, files.encoder.as_ref().unwrap(), limits).unwrap()
}
