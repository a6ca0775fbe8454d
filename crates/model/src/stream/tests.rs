use std::path::Path;
use std::sync::Mutex;

use distkv_compute::device::cpu::{CpuDevice, CpuOptions};
use distkv_compute::device::tensor::DType;
use distkv_error::Problem;
use distkv_kv::rblock::KvDtype;
use serde_json::{Value, json};

use super::hash_weights;
use super::*;
use crate::load::{self, ModelFiles};
use crate::share::{Layout, Partition};
use crate::synth::{synth_int4_to, synth_to};
use crate::transformer::Transformer;

/// Reads the files, and records the requests.
#[derive(Default)]
struct Recorder(Mutex<Vec<Range<u64>>>);

impl ChunkSource for Recorder {
    fn read(&self, file: &Arc<StoredFile>, to: &mut [u8], offset: u64) -> Result<(), Problem> {
        self.0.lock().unwrap().push(offset..offset + to.len() as u64);
        file.read(to, offset)
    }
}

impl Recorder {
    fn bytes(&self) -> u64 {
        self.0.lock().unwrap().iter().map(|range| range.end - range.start).sum()
    }
}

/// Its embedding and LM head have five chunks each.
fn large_config() -> Value {
    json!({
        "model_type": "qwen2", "hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2,
        "num_attention_heads": 4, "num_key_value_heads": 2, "vocab_size": 70_001, "max_position_embeddings": 64,
        "tie_word_embeddings": false
    })
}

fn open(dir: &Path, config: &Value) -> ModelFiles {
    synth_to(dir, config, 1, DType::Bf16).unwrap();
    load::open(dir).unwrap()
}

/// Loads a share, and returns its stream.
fn load_share(files: &ModelFiles, partition: &Partition, rank: usize, recorder: &Arc<Recorder>) -> WeightStream {
    let share = partition.share(rank);
    let weights = &*files.weights;
    let mut stream = WeightStream::new(weights, &share, Some(recorder.clone())).unwrap();
    let mut device = CpuDevice::new(CpuOptions { threads: 1, ..CpuOptions::default() }).unwrap();
    let groups = Some(partition.local_groups(16, KvDtype::F32));
    Transformer::load_from(&mut device, &share, (weights, &mut stream), groups, 8, 1, |_| {}).unwrap();
    stream
}

fn partition(files: &ModelFiles, tensor: usize, pipeline: usize) -> Partition {
    Partition::new(&files.config, &*files.weights, Layout { tensor, pipeline }, &vec![1 << 40; pipeline]).unwrap()
}

/// The hash from the mapped tensors, without a stream.
fn mapped_hash(files: &ModelFiles) -> [u8; 32] {
    let of_param = |param| {
        let inputs = files.weights.repack_inputs(param);
        (!inputs.is_empty()).then(|| inputs.iter().map(|input| fingerprint::digest(&crcs(input.bytes))).collect())
    };
    fingerprint::hash_digests(&files.config, &*files.weights, of_param)
}

fn assert_is_read_once(files: &ModelFiles, name: &str) {
    let recorder = Arc::new(Recorder::default());
    let mut stream = load_share(files, &partition(files, 1, 1), 0, &recorder);
    let checksums = stream.finish().unwrap();
    assert_eq!(stream.hash(&files.config, &*files.weights, vec![checksums]), Ok(mapped_hash(files)), "{name}");
    let mut requests = recorder.0.lock().unwrap().clone();
    requests.sort_by_key(|range| range.start);
    let mut end = 0;
    let mut repeated = 0;
    for request in &requests {
        repeated += end.clamp(request.start, request.end) - request.start;
        end = end.max(request.end);
    }
    // Another layer's tensor of a few bytes can pass for padding.
    assert!(repeated * 1000 < recorder.bytes(), "{name}: {requests:?}");
}

#[test]
fn every_family_is_loaded_and_hashed_with_one_read_of_each_byte() {
    let goldens = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/models");
    let mut families = 0;
    for path in std::fs::read_dir(goldens).unwrap().map(|entry| entry.unwrap().path()) {
        let golden: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        assert_is_read_once(&open(dir.path(), &golden["config"]), &path.display().to_string());
        families += 1;
    }
    assert!(families > 20);
    let dir = tempfile::tempdir().unwrap();
    synth_int4_to(dir.path(), &large_config(), 1).unwrap();
    assert_is_read_once(&load::open(dir.path()).unwrap(), "int4");
}

#[test]
fn a_layers_small_tensors_are_read_in_one_request() {
    let dir = tempfile::tempdir().unwrap();
    let files = open(dir.path(), &large_config());
    let recorder = Arc::new(Recorder::default());
    load_share(&files, &partition(&files, 1, 1), 0, &recorder);
    assert_eq!(recorder.0.lock().unwrap().len(), 5 + 5 + 2 + 1);
    assert_eq!(recorder.bytes(), files.weights.total_bytes());
}

#[test]
fn ranks_read_only_the_chunks_of_their_rows_and_get_the_hash_of_one_device() {
    let dir = tempfile::tempdir().unwrap();
    let files = open(dir.path(), &large_config());
    let partition = partition(&files, 2, 2);
    let weights = &*files.weights;
    let mut shares = Vec::new();
    let mut last = None;
    for rank in 0..4 {
        let recorder = Arc::new(Recorder::default());
        let share = partition.share(rank);
        let mut stream = load_share(&files, &partition, rank, &recorder);
        shares.push(stream.finish().unwrap());
        assert!(recorder.bytes() < weights.total_bytes() * 2 / 5, "{}", recorder.bytes());
        let param = if share.is_first_stage() { Param::Embedding } else { Param::LmHead };
        let rows = share.vocab.start * 256..share.vocab.end * 256;
        assert!(stream.take(param).unwrap()[0][rows.clone()] == weights.get(param).unwrap().bytes[rows]);
        last = Some(stream);
    }
    let hash = |shares| last.as_ref().unwrap().hash(&files.config, weights, shares);
    assert_eq!(hash(shares.clone()), Ok(mapped_hash(&files)));
    assert!(hash(shares[..3].to_vec()).unwrap_err().to_string().contains("different sizes"));
    // Both ranks of a stage read its last norm.
    shares[3].last_mut().unwrap().1[0] ^= 1;
    assert!(hash(shares).unwrap_err().to_string().contains("different weights"));
}

#[test]
fn a_file_that_is_truncated_after_it_was_opened_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let files = open(dir.path(), &large_config());
    std::fs::File::options().write(true).open(dir.path().join("model.safetensors")).unwrap().set_len(9 << 20).unwrap();
    let error = hash_weights(&files.config, &*files.weights).unwrap_err();
    assert!(error.to_string().contains("model.safetensors: the file ends before byte"), "{error}");
}
