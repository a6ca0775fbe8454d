//! The options that override which GPU features a node uses.

use std::time::Duration;

use distkv_cuda::{Feature, Features, LendingOptions};
use distkv_engine::qualify::{self, DEFAULT_TIME_LIMIT_SECONDS, SOLO_FEATURES};

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Computing")]
pub struct GpuOptions {
    /// When to check the GPU's features at startup. A feature that fails is turned off, or stops the node if the model
    /// or an option needs it.
    #[arg(long, env = "DISTKV_GPU_SELF_TEST", value_enum, default_value_t)]
    gpu_self_test: qualify::Mode,
    /// Time limit in seconds for the check of one GPU feature, after which the check counts as failed.
    #[arg(long, env = "DISTKV_GPU_CHECK_SECONDS", value_name = "SECONDS", default_value_t = DEFAULT_TIME_LIMIT_SECONDS)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..), hide_short_help = true)]
    gpu_check_seconds: u32,
    /// GPU features to leave off, e.g. `graphs,speculation`; `distkv status` shows their names.
    #[arg(long, env = "DISTKV_DISABLE_GPU_FEATURES", value_name = "FEATURES", value_delimiter = ',')]
    #[arg(value_parser = optional_feature, hide_short_help = true)]
    disable_gpu_features: Vec<Feature>,
    /// Use the optional GPU kernels, speculation, a prediction head, shared prefixes and images even where they are
    /// slower or not checked.
    #[arg(long, env = "DISTKV_EXPERIMENTAL_GPU_KERNELS", hide_short_help = true)]
    experimental_gpu_kernels: bool,
    /// While a GPU lends KV memory, its own steps leave this many SMs to its debtors' attention (half as many above
    /// 128 rows) [default: 24 of an H200's 132 if a measurement shows a gain, otherwise 0].
    #[arg(long, env = "DISTKV_RESERVE_SMS", value_name = "N")]
    reserve_sms: Option<usize>,
    /// On a GPU, send KV to creditors layer by layer during a step, and store debtors' KV in the background, even with
    /// `--gpu-self-test off`.
    #[arg(long, env = "DISTKV_OVERLAP_KV_TRANSFERS", hide_short_help = true)]
    overlap_kv_transfers: bool,
}

fn optional_feature(name: &str) -> Result<Feature, String> {
    let feature: Feature = name.parse()?;
    feature.fallback().map(|_| feature).ok_or_else(|| format!("a node cannot run without `{feature}`"))
}

impl GpuOptions {
    pub fn lending(&self) -> LendingOptions {
        LendingOptions { reserved_sms: self.reserve_sms.unwrap_or(0), overlap_transfers: self.overlap_kv_transfers }
    }

    /// A draft model's pool lends nothing.
    pub fn of_draft(&self) -> Self {
        Self { reserve_sms: Some(0), overlap_kv_transfers: false, ..self.clone() }
    }

    /// `choices` has the features that other options turn on or off.
    pub fn request(&self, choices: &[(Feature, Option<bool>)]) -> qualify::FeatureRequest {
        let own = [
            (Feature::ReservedSms, self.reserve_sms.map(|sms| sms > 0)),
            (Feature::OverlappedTransfers, self.overlap_kv_transfers.then_some(true)),
        ];
        let chosen = |on| choices.iter().chain(&own).filter(|choice| choice.1 == Some(on)).map(|it| it.0).collect();
        let preferred = SOLO_FEATURES.with(Feature::SharedPrefixes);
        qualify::FeatureRequest {
            mode: self.gpu_self_test,
            time_limit: Duration::from_secs(self.gpu_check_seconds.into()),
            wanted: (Features::ALL - chosen(false) - self.disable_gpu_features.iter().copied().collect())
                | chosen(true),
            preferred: if self.experimental_gpu_kernels { preferred } else { Features::NONE },
            forced: chosen(true),
        }
    }
}
