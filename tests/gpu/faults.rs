//! Planted faults, which prove that the limits of the layer-by-layer check are tight enough. Each fault changes what
//! the GPU is given, so that its kernels compute what a kernel with that bug would.

use std::ops::Range;

use distkv_compute::device::cpu::Math;
use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::tensor::{DType, RawTensor, Scales};
use distkv_engine::self_test::exchange::Creditor;
use distkv_engine::self_test::step::{BLOCK_TOKENS, Step};
use distkv_model::config::ModelConfig;
use distkv_model::synth::Scaling;
use distkv_model::weights::{LayerParam, Param, RepackInput, WeightSource};

use crate::Settings;
use crate::cases::named;
use crate::layers::{LayerCheck, SMALL_PREFILL};
use crate::models::{Format, Model};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The step's first row is rotated for the position before its own.
    RopePosition,
    /// Sequences of four or more rBlocks do not attend to their second one.
    SkippedBlock,
    /// In the first layer, the partial of one of two creditors is not merged.
    DroppedPartial,
    /// Two of the eight experts have each other's weights.
    SwappedExperts,
    /// The softmax scale is too large by [`SCALE_ERROR`].
    SoftmaxScale,
    /// One matrix, or its FP8 scales, is too large by [`SCALE_ERROR`].
    WeightScale,
}

const FAULTS: [Fault; 6] = [
    Fault::RopePosition,
    Fault::SkippedBlock,
    Fault::DroppedPartial,
    Fault::SwappedExperts,
    Fault::SoftmaxScale,
    Fault::WeightScale,
];
const SCALE_ERROR: f32 = 1.1;
const SCALED_MATRIX: Param = Param::Layer(0, LayerParam::O);

impl Fault {
    pub fn plant_in_config(self, config: &mut ModelConfig) {
        if self == Self::SoftmaxScale {
            config.attention.scale *= SCALE_ERROR;
        }
    }

    pub fn plant_in_step(self, step: &mut Step) {
        match self {
            Self::RopePosition => step.slots[0].position -= 1,
            Self::SkippedBlock => {
                *step = step.with_runs(|seq, run| seq.runs < 4 || run.position != BLOCK_TOKENS as u32)
            }
            _ => {}
        }
    }

    pub fn plant_in_creditors(self, creditors: &mut [Creditor]) {
        if self == Self::DroppedPartial {
            creditors[1].dropped_layer = Some(0);
        }
    }
}

/// A model's weights with a fault planted, if the fault is one of the weights.
pub struct FaultyWeights<'a> {
    weights: &'a dyn WeightSource,
    fault: Option<Fault>,
    /// The wrong FP8 scales of [`SCALED_MATRIX`], if it has scales.
    scales: Option<Vec<f32>>,
}

impl<'a> FaultyWeights<'a> {
    pub fn new(weights: &'a dyn WeightSource, fault: Option<Fault>) -> Self {
        let scales = weights.get(SCALED_MATRIX).and_then(|matrix| matrix.scales);
        let scales = scales.map(|scales| scales.values.iter().map(|scale| scale * SCALE_ERROR).collect());
        Self { weights, fault, scales }
    }

    fn is_scaled(&self, param: Param) -> bool {
        self.fault == Some(Fault::WeightScale) && param == SCALED_MATRIX
    }

    /// The parameter that is loaded in place of `param`.
    fn source_of(&self, param: Param) -> Param {
        use LayerParam::{ExpertDown, ExpertGate, ExpertUp};
        match param {
            _ if self.fault != Some(Fault::SwappedExperts) => param,
            Param::Layer(layer, ExpertGate(expert @ 0..2)) => Param::Layer(layer, ExpertGate(1 - expert)),
            Param::Layer(layer, ExpertUp(expert @ 0..2)) => Param::Layer(layer, ExpertUp(1 - expert)),
            Param::Layer(layer, ExpertDown(expert @ 0..2)) => Param::Layer(layer, ExpertDown(1 - expert)),
            _ => param,
        }
    }
}

impl WeightSource for FaultyWeights<'_> {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        let mut tensor = self.weights.get(self.source_of(param))?;
        if self.is_scaled(param) {
            tensor.scales = tensor.scales.zip(self.scales.as_ref()).map(|(scales, values)| Scales { values, ..scales });
        }
        Some(tensor)
    }

    fn repack_inputs(&self, param: Param) -> Vec<RepackInput<'_>> {
        self.weights.repack_inputs(self.source_of(param))
    }

    fn repack(&self, param: Param, inputs: &[&[u8]], rows: Range<usize>) -> Option<(DType, Vec<u8>)> {
        if !self.is_scaled(param) || self.scales.is_some() {
            return self.weights.repack(self.source_of(param), inputs, rows);
        }
        let tensor = self.weights.get(param)?;
        let values = &dequantize(&tensor)[rows.start * tensor.cols..rows.end * tensor.cols];
        Some((DType::F32, values.iter().flat_map(|value| (value * SCALE_ERROR).to_le_bytes()).collect()))
    }

    fn total_bytes(&self) -> u64 {
        self.weights.total_bytes()
    }
}

/// In bf16, with an FP8 KV cache and with FP8 weights, the clean run passes and every planted fault fails.
pub fn faults(settings: &Settings) -> Result<String, String> {
    let model = Model::fused();
    let mut smallest_margin = f64::INFINITY;
    let mut problems = Vec::new();
    for format in [Format::BF16, Format::FP8_KV, Format::fp8_weights(Scaling::Block, Math::Fast)] {
        let checkpoint = model.write(format)?;
        let check = LayerCheck::new(&checkpoint.files, format, SMALL_PREFILL)?;
        println!("    {}", named(&model.name, || check.run(settings)?.verdict())?);
        // The shortened run must pass without a fault, or it would fail with any.
        check.run_last_step(settings, None)?.verdict()?;
        for fault in FAULTS {
            let report = check.run_last_step(settings, Some(fault))?;
            let (stage, error, limit) = report.worst();
            println!("        {:<15} {stage:?} {error:.3}, {:.1} times the limit", format!("{fault:?}"), error / limit);
            smallest_margin = smallest_margin.min(error / limit);
            // NaN would fail at any limit, and so proves nothing.
            if report.passes() || error.is_infinite() {
                problems.push(format!("{fault:?} gave an error of {error} with {format}; the limit is {limit}"));
            }
        }
    }
    if !problems.is_empty() {
        return Err(problems.join("; "));
    }
    Ok(format!("every planted fault exceeds a limit, by a factor of {smallest_margin:.1} or more"))
}
