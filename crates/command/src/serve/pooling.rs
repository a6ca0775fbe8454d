//! The options for embedding models and classifiers.

use clap::ValueEnum;
use distkv_model::load::{Conversion, Convert, PoolerConfig, Task};

use super::ServeOptions;
use crate::args::model::ModelArg;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Embeddings and scores")]
pub struct PoolingOptions {
    /// Whether the model generates text (`generate`), or computes embeddings or scores (`pooling`). With `auto`, its
    /// files decide.
    #[arg(long, env = "DISTKV_RUNNER", value_enum, default_value_t, hide_short_help = true)]
    pub runner: RunnerType,
    /// Serve the model as an embedding model (`embed`) or as a classifier (`classify`), whatever it was saved as.
    /// `none` converts nothing.
    #[arg(long, env = "DISTKV_CONVERT", value_enum, default_value_t, hide_short_help = true)]
    pub convert: ConvertArg,
    /// Changes to how embeddings and scores are computed, e.g. '{"pooling_type": "CLS", "use_activation": false}'.
    #[arg(long, env = "DISTKV_POOLER_CONFIG", value_name = "JSON", hide_short_help = true)]
    pub pooler_config: Option<PoolerConfig>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum RunnerType {
    #[default]
    Auto,
    Generate,
    Pooling,
}

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum ConvertArg {
    #[default]
    Auto,
    None,
    Embed,
    Classify,
}

impl ServeOptions {
    /// The model, as `--runner`, `--convert` and `--pooler-config` change it.
    pub fn converted_model(&self) -> ModelArg {
        let PoolingOptions { runner, convert, pooler_config } = self.pooling;
        let convert = match convert {
            ConvertArg::Auto => Convert::Auto,
            ConvertArg::None => Convert::None,
            ConvertArg::Embed => Convert::To(Task::Embed),
            ConvertArg::Classify => Convert::To(Task::Classify),
        };
        let pools = (runner != RunnerType::Auto).then_some(runner == RunnerType::Pooling);
        let model = self.model.converted(Conversion { pools, convert, pooler: pooler_config.unwrap_or_default() });
        if self.head_excluded_by().is_some() { model.without_head() } else { model }
    }

    /// The option that leaves no use for a prediction head, if there is one.
    pub fn head_excluded_by(&self) -> Option<&'static str> {
        let converts = matches!(self.pooling.convert, ConvertArg::Embed | ConvertArg::Classify);
        let pools = (self.pooling.runner == RunnerType::Pooling).then_some("--runner pooling");
        pools.or(converts.then_some("--convert")).or(self.engine.speculation.head_excluded_by())
    }
}
