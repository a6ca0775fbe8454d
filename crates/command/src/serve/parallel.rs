//! The options for tensor and pipeline parallelism.

use std::time::Duration;

use anyhow::{Result, ensure};
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::parallel::RankParts;
use distkv_engine::parallel::Group;
use distkv_model::share::Layout;
use distkv_schedule::interface::{SharePrompts, SplitSteps};

use super::ServeOptions;

/// Long enough for a step that waits for two creditors to miss their deadlines.
const GPU_STEP_TIMEOUT_MS: u32 = 15_000;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Computing")]
pub struct ParallelOptions {
    /// Ranks that divide each layer (also -tp). Without a launcher, `serve` starts them itself.
    #[arg(long, env = "DISTKV_TENSOR_PARALLEL_SIZE", default_value_t = 1, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=256))]
    pub tensor_parallel_size: u16,
    /// Stages that divide the layers, each of --tensor-parallel-size ranks (also -pp).
    #[arg(long, env = "DISTKV_PIPELINE_PARALLEL_SIZE", default_value_t = 1, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=256))]
    pub pipeline_parallel_size: u16,
    /// Tensor-parallel ranks that would store the same KV head, and divide its tokens instead (also -dcp).
    #[arg(long, env = "DISTKV_DECODE_CONTEXT_PARALLEL_SIZE", default_value_t = 1, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=256))]
    pub decode_context_parallel_size: u16,
    /// Time in milliseconds after which a step of several ranks counts as hung, which ends their instance; 0 for no
    /// limit [default: 15000 on GPUs, 0 on CPUs].
    #[arg(long, env = "DISTKV_STEP_TIMEOUT_MS", value_name = "MS")]
    pub step_timeout_ms: Option<u32>,
}

impl ParallelOptions {
    pub fn layout(&self) -> Layout {
        Layout { tensor: self.tensor_parallel_size.into(), pipeline: self.pipeline_parallel_size.into() }
    }

    pub fn check(&self) -> Result<()> {
        let tensor = self.tensor_parallel_size;
        let size = self.decode_context_parallel_size;
        ensure!(
            tensor.is_multiple_of(size),
            "--decode-context-parallel-size {size} must divide --tensor-parallel-size {tensor}, whose ranks it uses"
        );
        Ok(())
    }

    pub fn has_several_ranks(&self) -> bool {
        self.layout() != Layout::SINGLE
    }
}

pub fn rank_parts(args: &ServeOptions, group: Group) -> RankParts {
    let default = if args.engine.device == DeviceName::Cpu { 0 } else { GPU_STEP_TIMEOUT_MS };
    let ms = args.parallel.step_timeout_ms.unwrap_or(default);
    RankParts { group, kv_tokens: args.kv_tokens, step_timeout: (ms > 0).then(|| Duration::from_millis(ms.into())) }
}

pub fn refuse_unsupported(args: &ServeOptions) -> Result<()> {
    ensure!(!args.no_model, "--no-model takes no tensor- or pipeline-parallel size");
    let has_stages = args.parallel.layout().pipeline > 1;
    ensure!(
        !has_stages || args.engine.share_prompts.is_none_or(|mode| mode == SharePrompts::Off),
        "unsupported: --share-prompts with pipeline parallelism, because only the first stage could wait for other instances"
    );
    ensure!(
        args.engine.split_steps.is_none_or(|mode| mode == SplitSteps::Never),
        "unsupported: --split-steps with tensor or pipeline parallelism, because ranks run each step whole and together"
    );
    Ok(())
}
