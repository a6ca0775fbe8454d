//! The options of a node with several models.

use distkv_cluster::control::residency_row::MAX_SEATS;

/// Leaves seats for encoders.
const MAX_RESIDENT: i64 = MAX_SEATS as i64 - 4;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Several models")]
pub struct ResidencyOptions {
    /// Models of which the cluster always keeps one instance loaded, by their served names.
    #[arg(long, env = "DISTKV_ALWAYS_RESIDENT", value_name = "NAME", value_delimiter = ',')]
    #[arg(conflicts_with = "no_model")]
    pub always_resident: Vec<String>,
    /// Most models with a KV cache that stay on the device together, if they fit. Encoders do not count.
    ///
    /// The highest value is 12. On a GPU, a creditor that stops replying holds up all resident models until
    /// --exchange-deadline-ms.
    #[arg(long, env = "DISTKV_MAX_RESIDENT", value_name = "N", default_value_t = 1, conflicts_with = "no_model")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=MAX_RESIDENT))]
    pub max_resident: u8,
    /// Add the routes /sleep and /wake_up, which free the device and load the model again.
    #[arg(long, env = "DISTKV_ENABLE_SLEEP_MODE", conflicts_with = "no_model")]
    pub enable_sleep_mode: bool,
}
