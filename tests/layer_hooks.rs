//! A layer leaves the pool alone until its hook has been called. In cooperative prefill, its state arrives only then.

use distkv_compute::device::cpu::{Buffer, CpuDevice, CpuOptions};
use distkv_compute::device::tensor::DType;
use distkv_compute::device::{self, LaneRows, StepInput};
use distkv_engine::self_test::step::{BLOCK_TOKENS, Step};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvDtype;
use distkv_model::hook::LayerHook;
use distkv_model::load::ModelFiles;
use distkv_model::transformer::Transformer;

use crate::common::golden::GoldenModel;

const ROWS: usize = 20;

/// Compares the pool at the start of a layer with the pool after the preceding attention, or before the step.
struct Watcher<'a> {
    pool: &'a KvPool,
    before: Option<Vec<u8>>,
    compared: Vec<usize>,
}

impl Watcher<'_> {
    fn contents(&self) -> Option<Vec<u8>> {
        let mut bytes = vec![0; self.pool.memory().len()];
        self.pool.memory().read(0, &mut bytes).unwrap();
        Some(bytes)
    }
}

impl LayerHook<CpuDevice> for Watcher<'_> {
    fn begin(&mut self, _: &mut CpuDevice) -> device::Result<Vec<LaneRows<'_>>> {
        self.before = self.contents();
        Ok(Vec::new())
    }

    fn layer_begins(&mut self, index: usize) {
        if let Some(before) = self.before.take() {
            assert!(Some(before) == self.contents(), "layer {index} has written to the pool before it began");
            self.compared.push(index);
        }
    }

    fn keys_selected(&mut self, _: &mut CpuDevice, _: &Buffer, _: usize) {}

    fn queries_ready(&mut self, _: usize, _: &mut CpuDevice, _: &Buffer) {}

    fn local_done(&mut self, _: usize, _: &mut CpuDevice, _: &mut Buffer, _: &mut Buffer) {
        self.before = self.contents();
    }

    fn launched(&mut self, _: bool) {}
}

#[test]
fn n_grams_use_their_state_only_after_their_layer_has_begun() {
    let model = GoldenModel::named("qwen4-exp");
    let dir = tempfile::tempdir().unwrap();
    let ModelFiles { config, weights, .. } = model.open(dir.path(), DType::F32);
    let options = CpuOptions { threads: 1, pin: false, max_rows: ROWS, ..CpuOptions::default() };
    let mut device = CpuDevice::new(options).unwrap();
    let mut transformer = Transformer::load(&mut device, &config, &*weights, ROWS, ROWS, |_| {}).unwrap();
    let shape = config.kv_shape(BLOCK_TOKENS, KvDtype::F32);
    let groups = config.layer_groups().local(&shape);
    let blocks = groups.pool_blocks(shape.blocks_for(ROWS), 1) as u32;
    let pool = KvPool::new(shape, blocks).unwrap();
    let step = Step::new(&[model.prompt, Vec::new()], &[(0, 0..ROWS)], false);
    let local_groups = &groups.unscheduled(&step.input(), blocks, 0..1);
    let mut watcher = Watcher { pool: &pool, before: None, compared: Vec::new() };
    transformer.forward(&mut device, &pool, &StepInput { local_groups, ..step.input() }, &mut watcher).unwrap();
    assert_eq!(watcher.compared, Vec::from_iter((0..config.layers).filter(|layer| config.ngrams(*layer).is_some())));
}
