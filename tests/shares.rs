//! Tensor and pipeline parallelism in the model: the ranks' shares, run as threads, give the logits of one device.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};

use distkv_compute::device::cpu::{Buffer, CpuDevice, CpuOptions};
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_compute::device::{LayerKernels, PartOrder, StepInput, Storage};
use distkv_engine::self_test::step::{BLOCK_TOKENS, Step};
use distkv_kv::groups::LocalGroups;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvDtype;
use distkv_kv::step::TokenPart;
use distkv_model::config::{KvScales, Mixer, ModelConfig};
use distkv_model::hook::LocalOnly;
use distkv_model::load::{self, ModelFiles};
use distkv_model::share::{
    Collectives, Division, Layout, Partition, Parts, Share, layouts_that_fit, max_stages, tensor_sizes,
};
use distkv_model::synth::{Scaling, synth_fp8_to, synth_int4_to, synth_to};
use distkv_model::transformer::Transformer;
use distkv_model::weights::{LayerParam as P, Param, WeightSource};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::golden::GoldenModel;

/// The largest difference of a logit, as a fraction of the largest logit, if only the order of summation differs.
const ROUNDING: f32 = 1e-4;
const MAX_ROWS: usize = 64;
/// Tokens of each of the two sequences; beyond the golden models' sliding windows.
const LENGTH: usize = 48;

/// One rank's channels to and from every rank.
struct Channels {
    layout: Layout,
    rank: usize,
    to: Vec<Sender<Vec<f32>>>,
    from: Vec<Receiver<Vec<f32>>>,
    /// A planted bug: parts of this width are not gathered.
    ungathered: Option<usize>,
}

impl Channels {
    fn connect(layout: Layout, ungathered: Option<usize>) -> Vec<Self> {
        let unconnected = |rank| Self { layout, rank, to: Vec::new(), from: Vec::new(), ungathered };
        let mut ranks: Vec<_> = (0..layout.ranks()).map(unconnected).collect();
        for from in 0..ranks.len() {
            for to in 0..ranks.len() {
                let (sender, receiver) = channel();
                ranks[from].to.push(sender);
                ranks[to].from.push(receiver);
            }
        }
        ranks
    }

    fn token_ranks(&self, TokenPart { index, count }: TokenPart) -> Range<usize> {
        self.rank - index as usize..self.rank + (count - index) as usize
    }

    fn send(&self, to: usize, device: &mut CpuDevice, x: &Buffer, rows: usize) {
        let mut values = vec![0.0; rows * x.cols()];
        device.download(x, rows, &mut values).unwrap();
        self.to[to].send(values).unwrap();
    }
}

impl Collectives<CpuDevice> for Channels {
    fn all_reduce(&mut self, device: &mut CpuDevice, x: &mut Buffer, rows: usize, cols: Option<usize>) {
        assert!(cols.is_none_or(|cols| cols == x.cols()));
        let first = self.layout.stage(self.rank) * self.layout.tensor;
        let stage = first..first + self.layout.tensor;
        let mut sum = vec![0.0; rows * x.cols()];
        stage.clone().for_each(|to| self.send(to, device, x, rows));
        for from in &self.from[stage] {
            sum.iter_mut().zip(from.recv().unwrap()).for_each(|(sum, part)| *sum += part);
        }
        device.upload(&sum, rows, x).unwrap();
    }

    fn all_gather(
        &mut self,
        device: &mut CpuDevice,
        Parts { place, cols, own, all, staging }: Parts<'_, CpuDevice>,
        rows: usize,
    ) {
        if self.ungathered == Some(cols) {
            return device.copy_slice(own, rows, place.index as usize * cols, all);
        }
        let ranks = self.token_ranks(place);
        ranks.clone().for_each(|to| self.send(to, device, own, rows));
        let parts: Vec<_> = self.from[ranks].iter().flat_map(|from| from.recv().unwrap()).collect();
        device.upload(&parts, rows, staging).unwrap();
        device.reorder_parts(staging, rows, place.count as usize, PartOrder::ByRow, all);
    }

    fn reduce_scatter(
        &mut self,
        device: &mut CpuDevice,
        Parts { place, cols, own, all, .. }: Parts<'_, CpuDevice>,
        rows: usize,
    ) {
        let ranks = self.token_ranks(place);
        let mut sum = vec![0.0; rows * cols];
        for (part, to) in ranks.clone().enumerate() {
            device.copy_slice(all, rows, part * cols, own);
            self.send(to, device, own, rows);
        }
        for from in &self.from[ranks] {
            sum.iter_mut().zip(from.recv().unwrap()).for_each(|(sum, part)| *sum += part);
        }
        device.upload(&sum, rows, own).unwrap();
    }

    fn receive_hidden(&mut self, device: &mut CpuDevice, x: &mut Buffer, rows: usize) {
        device.upload(&self.from[self.rank - self.layout.tensor].recv().unwrap(), rows, x).unwrap();
    }

    fn send_hidden(&mut self, device: &mut CpuDevice, x: &Buffer, rows: usize) {
        self.send(self.rank + self.layout.tensor, device, x, rows);
    }
}

/// A chunked prefill of two sequences, with logits for no, all and the last rows, and then decode steps.
fn steps(vocab: usize) -> Vec<Step> {
    let tokens = [7919, 104_729].map(|prime| (1..=LENGTH).map(|i| (i * prime % vocab) as u32).collect());
    let mut steps = vec![
        Step::new(&tokens, &[(0, 0..19), (1, 0..7)], false),
        Step::new(&tokens, &[(0, 19..30), (1, 7..21)], true),
        Step::new(&tokens, &[(0, 30..44), (1, 21..40)], false),
        Step::new(&tokens, &[(0, 44..45), (1, 40..45)], false),
    ];
    steps[0].logit_rows.clear();
    steps.extend((45..LENGTH).map(|at| Step::new(&tokens, &[(0, at..at + 1), (1, at..at + 1)], false)));
    steps
}

/// Calls `forward` for each of the [`steps`], with a new pool.
fn run_steps(share: &Share, groups: LocalGroups, mut forward: impl FnMut(&KvPool, &StepInput<'_>)) {
    let blocks = groups.pool_blocks(2 * LENGTH / BLOCK_TOKENS, 2) as u32;
    let shape = share.config.kv_shape(BLOCK_TOKENS / share.token_part().count as usize, KvDtype::F32);
    let pool = KvPool::new(shape, blocks).unwrap();
    for step in steps(share.config.vocab) {
        let local_groups = &groups.unscheduled(&step.input(), blocks, 0..2);
        forward(&pool, &StepInput { local_groups, ..step.input() });
    }
}

fn cpu() -> CpuDevice {
    CpuDevice::new(CpuOptions { threads: 1, pin: false, max_rows: MAX_ROWS, ..CpuOptions::default() }).unwrap()
}

fn last_logits(model: &mut Transformer<CpuDevice>, device: &mut CpuDevice, len: usize, rows: usize) -> Vec<Vec<f32>> {
    let mut logits = vec![0.0; rows * len];
    model.logits(device, rows, &mut logits).unwrap();
    logits.chunks(len).map(<[f32]>::to_vec).collect()
}

fn logits_of_one_device(config: &ModelConfig, weights: &dyn WeightSource) -> Vec<Vec<f32>> {
    let mut device = cpu();
    let mut rows = Vec::new();
    let mut model = Transformer::load(&mut device, config, weights, MAX_ROWS, MAX_ROWS, |_| {}).unwrap();
    run_steps(
        &Share::whole(config),
        config.layer_groups().local(&config.kv_shape(BLOCK_TOKENS, KvDtype::F32)),
        |pool, step| {
            model.forward(&mut device, pool, step, &mut LocalOnly).unwrap();
            rows.extend(last_logits(&mut model, &mut device, config.vocab, step.logit_rows.len()));
        },
    );
    rows
}

/// The rank's columns of all rows of logits; no rows before the last stage.
fn logits_of_rank(partition: &Partition, weights: &dyn WeightSource, mut channels: Channels) -> Vec<Vec<f32>> {
    let share = partition.share(channels.rank);
    let groups = partition.local_groups(BLOCK_TOKENS / share.token_part().count as usize, KvDtype::F32);
    let mut device = cpu();
    let mut loaded = 0;
    let mut rows = Vec::new();
    let mut model =
        Transformer::load_share(&mut device, &share, weights, groups, MAX_ROWS, MAX_ROWS, |bytes| loaded = bytes)
            .unwrap();
    assert_eq!(loaded, share.weight_bytes(weights));
    run_steps(&share, groups, |pool, step| {
        model.forward_share(&mut device, pool, step, &mut LocalOnly, &mut channels).unwrap();
        if share.is_last_stage() {
            rows.extend(last_logits(&mut model, &mut device, share.vocab.len(), step.logit_rows.len()));
        }
    });
    rows
}

/// The largest difference between the instance's logits and `want`, as a fraction of the largest logit.
fn difference(partition: &Partition, weights: &dyn WeightSource, want: &[Vec<f32>]) -> f32 {
    difference_over(Channels::connect(partition.layout(), None), partition, weights, want)
}

fn difference_over(ranks: Vec<Channels>, partition: &Partition, weights: &dyn WeightSource, want: &[Vec<f32>]) -> f32 {
    let mut got = vec![Vec::new(); want.len()];
    std::thread::scope(|scope| {
        let start = |channels| scope.spawn(move || logits_of_rank(partition, weights, channels));
        for rank in ranks.into_iter().map(start).collect::<Vec<_>>() {
            got.iter_mut().zip(rank.join().unwrap()).for_each(|(row, columns)| row.extend(columns));
        }
    });
    let got = got.concat();
    let want = want.concat();
    assert!(got.len() == want.len() && got.iter().chain(&want).all(|logit| logit.is_finite()));
    let largest = want.iter().fold(0f32, |largest, logit| largest.max(logit.abs()));
    got.iter().zip(&want).map(|(got, want)| (got - want).abs()).fold(0.0, f32::max) / largest
}

fn even(config: &ModelConfig, weights: &dyn WeightSource, (tensor, pipeline): (usize, usize)) -> Partition {
    Partition::new(config, weights, Layout { tensor, pipeline }, &vec![1 << 30; pipeline]).unwrap()
}

fn assert_same_logits(name: &str, config: &ModelConfig, weights: &dyn WeightSource, layouts: &[(usize, usize)]) {
    let want = logits_of_one_device(config, weights);
    for &layout in layouts {
        let partition = even(config, weights, layout);
        let is_exact = (0..layout.0 * layout.1).all(|rank| partition.share(rank).dequantized_matrices(weights) == 0);
        let found = difference(&partition, weights, &want);
        let limit = if is_exact { ROUNDING } else { 5e-3 };
        assert!(found <= limit, "{name} as {}: the logits differ by {found}", partition.layout());
    }
}

/// The `config.json` of a golden model, with `changes`.
fn golden_config(name: &str, changes: Value) -> Value {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/models/{name}.json"));
    let mut config = serde_json::from_slice::<Value>(&std::fs::read(path).unwrap()).unwrap()["config"].take();
    let text = if config.get("text_config").is_some() { &mut config["text_config"] } else { &mut config };
    text.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    config
}

fn written<T>(write: impl FnOnce(&Path) -> T) -> (TempDir, ModelFiles) {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path());
    let files = load::open(dir.path()).unwrap();
    (dir, files)
}

fn golden(name: &str, changes: Value) -> (TempDir, ModelFiles) {
    written(|dir| synth_to(dir, &golden_config(name, changes), 1, DType::F32).unwrap())
}

#[test]
fn the_stage_of_a_prediction_head_has_another_attention_layer() {
    let (_dir, files) = golden(
        "nemotron3",
        json!({"layers_block_type": ["attention", "moe", "attention", "moe", "mamba", "moe"], "num_hidden_layers": 6}),
    );
    let config = files.config.with_head().unwrap();
    let layout = Layout { tensor: 1, pipeline: 2 };
    let partition = Partition::new(&config, &*files.weights, layout, &[1 << 30, 1 << 24]).unwrap();
    assert_eq!(partition.share(1).layers, 1..4);
}

#[test]
fn every_family_gives_the_logits_of_one_device() {
    let mut refused = Vec::new();
    for model in GoldenModel::all() {
        let dir = tempfile::tempdir().unwrap();
        let ModelFiles { config, weights, .. } = model.open(dir.path(), DType::F32);
        let sizes = tensor_sizes(&config, &*weights);
        let stages = max_stages(&config);
        let largest = (sizes[sizes.len() - 1], stages);
        let mut layouts = crate::common::variants(&[(2, 2), largest], &[(1, 1), (2, 1), (1, 2), (4, 1)]);
        layouts.retain(|(tensor, pipeline)| sizes.contains(tensor) && *pipeline <= stages);
        assert_same_logits(&model.name, &config, &*weights, &layouts);
        refused.extend((!layouts.contains(&(2, 2))).then_some(model.name));
    }
    // Shared KV, a single group of Mamba-2 heads, and a single attention layer.
    assert_eq!(refused, ["gemma4-e", "granite4-h", "qwen3.5"]);
}

#[test]
fn every_family_gives_the_logits_of_one_device_with_tokens_or_queries_divided() {
    let mut undivided = Vec::new();
    for model in GoldenModel::all() {
        let dir = tempfile::tempdir().unwrap();
        let ModelFiles { config, weights, .. } = model.open(dir.path(), DType::F32);
        let whole = even(&config, &*weights, (*tensor_sizes(&config, &*weights).last().unwrap(), 1));
        // The test's blocks are divided, and do not grow.
        let mut sizes = whole.token_sizes();
        sizes.retain(|size| BLOCK_TOKENS.is_multiple_of(*size) && (*size > 1 || config.divides_latents()));
        let want = logits_of_one_device(&config, &*weights);
        for &token_ranks in &sizes {
            let partition = whole.clone().divide(&*weights, Division { token_ranks, ..Division::CPU }).unwrap();
            assert_ne!(partition.share(0).weight_bytes(&*weights), whole.share(0).weight_bytes(&*weights));
            let found = difference(&partition, &*weights, &want);
            assert!(found <= ROUNDING, "{} with {token_ranks}: the logits differ by {found}", model.name);
        }
        let has_pooled_keys = config.index_shape().is_some() && !config.divides_latents();
        assert!(!has_pooled_keys || sizes.is_empty(), "{}", model.name);
        undivided.extend((sizes.is_empty() && !has_pooled_keys).then_some(model.name));
    }
    assert!(undivided.len() <= 8, "{undivided:?}");
}

#[test]
fn a_gpu_divides_the_queries_of_deepseek_only_where_an_all_gather_takes_less_than_reading_them() {
    let dir = tempfile::tempdir().unwrap();
    let saved = |shape: &str, quantization: Value, division| {
        let mut config = distkv_model::synth::shape(shape).unwrap();
        config["quantization_config"] = quantization;
        std::fs::write(dir.path().join("config.json"), config.to_string()).unwrap();
        let files = load::open_without_weights(dir.path(), &Default::default()).unwrap();
        let weights = &*files.expected_weights().unwrap();
        let whole = even(&files.config, weights, (8, 1));
        let divided = whole.clone().divide(weights, division).unwrap();
        assert_eq!(divided.block_format(), [8], "the blocks of release 0.2.0");
        (whole.share(0).weight_bytes(weights) - divided.share(0).weight_bytes(weights)) / 1_000_000
    };
    let fp8 = json!({"quant_method": "fp8", "weight_block_size": [128, 128]});
    assert_eq!(saved("deepseek-v3", fp8, Division::GPU), 2014);
    assert_eq!([Division::GPU, Division::CPU].map(|it| saved("deepseek-v2-lite", Value::Null, it)), [0, 297]);
}

/// Proves that the sparse golden models are sensitive to the selection, at the tolerance of the tests of goldens.
#[test]
fn dense_attention_and_each_holders_own_best_keys_give_other_logits() {
    for name in ["deepseek-v3.2", "glm5", "glm5-next"] {
        let (_dir, ModelFiles { config, weights, .. }) = golden(name, json!({}));
        let want = logits_of_one_device(&config, &*weights);
        let index = config.index_shape().unwrap();
        assert!(4 * index.top_k * index.pooling <= LENGTH);
        let (_dir, dense) = golden(name, json!({"index_topk": LENGTH}));
        let all_keys = difference(&even(&dense.config, &*weights, (1, 1)), &*weights, &want);
        // Each of two ranks holds half of the tokens, and does not learn of the other's selection.
        let halves = even(&config, &*weights, (2, 1));
        let isolated = Channels::connect(halves.layout(), Some(2 * index.top_k));
        let own_best = difference_over(isolated, &halves, &*weights, &want);
        assert!(all_keys > 0.02 && own_best > 0.02, "{name}: {all_keys} and {own_best}");
    }
}

#[test]
fn float_fp8_and_int4_checkpoints_give_the_logits_of_one_device() {
    let layouts = [(2, 2), (4, 1)];
    // Several FP8 scale blocks in each dimension, which a size of 4 splits.
    let wide = json!({"hidden_size": 192, "intermediate_size": 416, "head_dim": 64, "num_hidden_layers": 2});
    for (name, changes) in
        [("llama-biases", wide), ("phi4", json!({})), ("deepseek-v3", json!({})), ("qwen3-next", json!({}))]
    {
        let config = golden_config(name, changes);
        let check = |format: &str, (_dir, files): (TempDir, ModelFiles)| {
            assert_same_logits(&format!("{name} in {format}"), &files.config, &*files.weights, &layouts);
        };
        for dtype in [DType::Bf16, DType::F16] {
            check(&dtype.to_string(), written(|dir| synth_to(dir, &config, 1, dtype).unwrap()));
        }
        for scaling in [Scaling::Tensor, Scaling::Channel, Scaling::Block] {
            // The fused projections of this small Phi begin inside a scale block.
            if name != "phi4" || !matches!(scaling, Scaling::Block) {
                check(&format!("FP8 by {scaling:?}"), written(|dir| synth_fp8_to(dir, &config, 1, scaling).unwrap()));
            }
        }
        check("INT4", written(|dir| synth_int4_to(dir, &config, 1).unwrap()));
    }
}

/// A model in which some matrices are replaced by quantized ones.
struct Replaced<'a> {
    model: &'a dyn WeightSource,
    dtype: DType,
    matrices: HashMap<Param, Vec<u8>>,
}

impl WeightSource for Replaced<'_> {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        let tensor = self.model.get(param)?;
        let replace = |bytes| RawTensor { dtype: self.dtype, bytes, stored: None, ..tensor };
        Some(self.matrices.get(&param).map(Vec::as_slice).map_or(tensor, replace))
    }

    fn total_bytes(&self) -> u64 {
        self.model.total_bytes()
    }
}

#[test]
fn gguf_block_types_give_the_logits_of_one_device() {
    use DType::*;
    let text = std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/gguf.json")).unwrap();
    let samples: BTreeMap<String, BTreeMap<String, String>> = serde_json::from_slice(&text).unwrap();
    let sizes = json!({"hidden_size": 256, "intermediate_size": 768, "head_dim": 128, "num_hidden_layers": 1});
    let (_dir, ModelFiles { config, weights, .. }) = golden("llama-head-dim", sizes);
    for dtype in [Q4_0, Q5_1, Q8_0, Q2K, Q3K, Q4K, Q5K, Q6K, Iq4Nl, Iq4Xs, Tq1_0, Iq1M, Iq2Xs, Iq3S] {
        let hex = &samples[&dtype.to_string().to_uppercase()]["bytes"];
        let sample: Vec<_> =
            (0..hex.len()).step_by(2).map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap()).collect();
        let blocks: Vec<_> = sample.chunks(dtype.block_bytes()).collect();
        let mut random = 1u64;
        let mut quantized = |param| {
            let RawTensor { rows, cols, .. } = weights.get(param).unwrap();
            let block = |_| {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                blocks[(random >> 33) as usize % blocks.len()]
            };
            (param, (0..rows * cols / dtype.block_len()).flat_map(block).copied().collect())
        };
        let mut matrices = HashMap::from([P::O, P::Up, P::Down].map(|param| quantized(Param::Layer(0, param))));
        matrices.extend([quantized(Param::LmHead)]);
        let weights = Replaced { model: &*weights, dtype, matrices };
        assert_same_logits(&dtype.to_string(), &config, &weights, &[(2, 1), (4, 1)]);
        // Two ranks divide the MLP unevenly, at a block boundary. Four split the large blocks of O and Down.
        let dequantized = |tensor| even(&config, &weights, (tensor, 1)).share(1).dequantized_matrices(&weights);
        assert_eq!([dequantized(2), dequantized(4)], [0, if dtype.block_len() == 256 { 2 } else { 0 }], "{dtype}");
    }
}

#[test]
fn kv_scales_tiled_value_heads_and_kept_windows_are_divided() {
    for name in ["llama-biases", "qwen3"] {
        let (_dir, ModelFiles { mut config, weights, .. }) = golden(name, json!({}));
        config.kv_scales = [0.25, 1.0, 8.0].map(|key| KvScales { key, value: 2.0 / key }).to_vec();
        assert_same_logits(name, &config, &*weights, &[(2, 2)]);
    }
    let (_dir, ModelFiles { mut config, weights, .. }) = golden("qwen3.5-moe", json!({}));
    for mixer in &mut config.mixers {
        if let Mixer::Recurrent(shape) = mixer {
            shape.tiled_heads = true;
        }
    }
    assert_same_logits("GGUF's order of value heads", &config, &*weights, &[(2, 2), (4, 1)]);
    let (_dir, ModelFiles { mut config, weights, .. }) = golden("gemma4-moe", json!({}));
    config.extras.keeps_all_kv = true;
    assert_same_logits("kept windows", &config, &*weights, &[(2, 2), (4, 3)]);
}

fn stage_layers(partition: &Partition) -> Vec<Range<usize>> {
    let Layout { tensor, pipeline } = partition.layout();
    (0..pipeline).map(|stage| partition.share(stage * tensor).layers).collect()
}

#[test]
fn layers_are_divided_by_memory() {
    let divide = |files: &ModelFiles, memory: &[u64]| {
        Partition::new(&files.config, &*files.weights, Layout { tensor: 2, pipeline: memory.len() }, memory).unwrap()
    };
    let (_dir, files) = golden("llama2-mha", json!({"num_hidden_layers": 12, "vocab_size": 32}));
    assert_eq!(stage_layers(&divide(&files, &[8, 8])), [0..6, 6..12]);
    assert_eq!(stage_layers(&divide(&files, &[24, 8])), [0..9, 9..12]);
    assert_eq!(stage_layers(&divide(&files, &[0, 8, 8])), [0..1, 1..7, 7..12]);
    // The embedding and the LM head are each as large as three layers.
    let (_dir, files) = golden("llama2-mha", json!({"num_hidden_layers": 12, "vocab_size": 1632}));
    assert_eq!(stage_layers(&divide(&files, &[8, 8, 8])), [0..3, 3..9, 9..12]);
    // With room to spare, the stage with the most layers would limit the context.
    assert_eq!(stage_layers(&divide(&files, &[1 << 30; 3])), [0..4, 4..8, 8..12]);
    assert_eq!(stage_layers(&divide(&files, &[1 << 31, 1 << 30])), [0..8, 8..12]);
}

#[test]
fn stages_that_need_different_local_groups_run_the_same_steps() {
    let linear = "linear_attention";
    let full = "full_attention";
    let hybrid = json!({"num_hidden_layers": 6, "layer_types": [full, linear, full, linear, linear, full]});
    for (name, changes) in [("qwen3.5", hybrid), ("gemma3", json!({}))] {
        let (_dir, ModelFiles { config, weights, .. }) = golden(name, changes);
        let want = logits_of_one_device(&config, &*weights);
        for memory in [[1, 100], [100, 1]] {
            let partition = Partition::new(&config, &*weights, Layout { tensor: 2, pipeline: 2 }, &memory).unwrap();
            let needs = |Share { config, .. }| {
                config.layer_groups().local(&config.kv_shape(BLOCK_TOKENS, KvDtype::F32)).count()
            };
            let [first, last] = [0, 2].map(|rank| needs(partition.share(rank)));
            assert_ne!(first, last, "{name}");
            assert_eq!(partition.local_groups(BLOCK_TOKENS, KvDtype::F32).count(), first.max(last), "{name}");
            assert!(difference(&partition, &*weights, &want) <= ROUNDING, "{name} with {memory:?}");
        }
    }
}

#[test]
fn a_refused_size_says_why_and_lists_those_that_work() {
    for (name, changes, (tensor, pipeline), reason, sizes) in [
        ("qwen3", json!({}), (3, 1), "it does not divide the model's 4 attention heads", "1, 2, 4"),
        ("qwen3", json!({}), (0, 1), "a stage needs at least one rank", "1, 2, 4"),
        (
            "qwen2-window",
            json!({}),
            (3, 1),
            "it is neither a divisor nor a multiple of the model's 2 KV heads",
            "1, 2, 6",
        ),
        ("gpt-oss", json!({}), (8, 1), "the model has only 6 experts", "1, 2, 4"),
        (
            "qwen3.5",
            json!({"linear_num_key_heads": 2}),
            (4, 1),
            "it does not divide the model's 2 delta net key heads",
            "1, 2",
        ),
        ("granite4-h", json!({}), (2, 1), "it does not divide the model's 1 Mamba groups", "1"),
        ("qwen3", json!({}), (1, 0), "an instance needs at least one stage", "1 to 3"),
        ("qwen3-next", json!({}), (1, 3), "each stage needs an attention layer, and the model has 2", "1 to 2"),
        ("gemma4-e", json!({}), (1, 2), "the model's last layers share the KV of earlier layers", "1"),
        ("gemma4-e", json!({"num_kv_shared_layers": 0}), (1, 2), "the model has per-layer input embeddings", "1"),
    ] {
        let (_dir, files) = golden(name, changes);
        let layout = Layout { tensor, pipeline };
        let error = Partition::new(&files.config, &*files.weights, layout, &vec![1; pipeline]).unwrap_err();
        let (kind, size) = if tensor == 1 { ("pipeline", pipeline) } else { ("tensor", tensor) };
        let want = format!("unsupported: {kind}-parallel size {size}, because {reason}; sizes that work: {sizes}");
        assert_eq!(error.to_string(), want);
    }
}

#[test]
fn a_share_counts_only_its_own_weights() {
    let (_dir, ModelFiles { config, weights, .. }) = golden("mixtral", json!({}));
    let whole = even(&config, &*weights, (1, 1)).share(0);
    assert_eq!(whole.config, config);
    assert_eq!(whole.weight_bytes(&*weights), weights.total_bytes());

    let partition = even(&config, &*weights, (2, 2));
    let shares = [0, 1, 2, 3].map(|rank| partition.share(rank));
    let bytes = shares.iter().map(|share| share.weight_bytes(&*weights)).sum::<u64>();
    assert!((1.0..1.01).contains(&(bytes as f64 / weights.total_bytes() as f64)), "only norms and routers repeat");

    let fit = |fraction: f64, max_tensor| {
        let bytes = (weights.total_bytes() as f64 * fraction) as u64;
        layouts_that_fit(&config, &*weights, (bytes, false), max_tensor)
            .iter()
            .map(Layout::to_string)
            .collect::<Vec<_>>()
    };
    assert_eq!(fit(1.0, 2), ["1 × 1", "2 × 1"]);
    assert_eq!(fit(0.45, 4), ["1 × 3", "4 × 1", "2 × 2"]);
    assert!(fit(0.01, 4).is_empty());
}

#[test]
fn a_table_of_n_grams_takes_no_memory_of_a_gpu() {
    let (_dir, ModelFiles { config, weights, .. }) = golden("qwen4-exp", json!({"ngram_vocab_size_base": 20_000}));
    let fewest = |is_gpu| layouts_that_fit(&config, &*weights, (weights.total_bytes() / 3, is_gpu), 4)[0];
    assert!(fewest(true) == Layout::SINGLE && fewest(false).ranks() >= 4);
}
