//! Checks the models that a node is told to know, before it loads any.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use distkv_cluster::control::residency_row::MAX_MODELS;
use distkv_model::share::Partition;
use distkv_server::{KnownModel, OwnModel, Packed};
use distkv_support::log::status_line;

use super::{Args, description};

/// The rate at which a model is assumed to load until it has been loaded once, and the further time that this takes.
const ASSUMED_BYTES_PER_SECOND: f64 = 1e9;
const ASSUMED_SETUP: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Several models")]
pub struct ResidencyOptions {
    /// Models of which the cluster always keeps one instance loaded, by their served names.
    #[arg(long, env = "DISTKV_ALWAYS_RESIDENT", value_name = "NAME", value_delimiter = ',')]
    #[arg(conflicts_with = "no_model")]
    pub always_resident: Vec<String>,
    /// Add the routes /sleep and /wake_up, which free the device and load the model again.
    #[arg(long, env = "DISTKV_ENABLE_SLEEP_MODE", conflicts_with = "no_model")]
    pub enable_sleep_mode: bool,
}

/// A model that the node may load.
pub struct Entry {
    /// Its index among the models of the command line.
    pub index: usize,
    pub own: OwnModel,
    pub packed: Packed,
    pub known: KnownModel,
}

/// A model that the node's ranks cannot divide is left out, unless no other fits.
pub fn check(models: &[Args]) -> Result<Vec<Entry>> {
    ensure!(models.len() <= MAX_MODELS, "a node can know at most {MAX_MODELS} models, but {} were given", models.len());
    ensure!(
        models.len() == 1 || !models[0].updates.is_for_training(),
        "unsupported: --enable-training-api with several models, because a paused model would keep the others \
         from being loaded"
    );
    let (mut known, mut names, mut misfit) = (Vec::new(), BTreeSet::new(), None);
    for (index, args) in models.iter().enumerate() {
        let (model, fits) = describe(index, args)?;
        for name in model.own.names.iter().chain(model.own.adapters.iter().map(|(name, _)| name)) {
            ensure!(
                names.insert(name.clone()),
                "two models are named `{name}`; give each a `served-model-name` in --config"
            );
        }
        match fits {
            Ok(()) => known.push(model),
            Err(error) if models.len() == 1 => return Err(error),
            Err(error) => {
                status_line(format_args!("this node does not serve `{}`: {error}", model.known.name));
                misfit = Some(error);
            }
        }
    }
    if let Some(name) = models[0].residency.always_resident.iter().find(|name| !names.contains(*name)) {
        let names = Vec::from_iter(names).join("`, `");
        return Err(anyhow!("--always-resident {name}: the models are named `{names}`"));
    }
    misfit.filter(|_| known.is_empty()).map_or(Ok(known), Err)
}

/// Also returns whether the node's ranks can divide the model.
fn describe(index: usize, args: &Args) -> Result<(Entry, Result<()>)> {
    let (files, layout) = (args.model.preview()?, args.parallel.layout());
    let own = description::own_model(args, &files)?;
    let pack = || {
        args.vllm.check(&files, &args.engine)?;
        anyhow::Ok(description::parts(args, &files, args.tower.preview(&args.model, &files))?.pack()?)
    };
    let (packed, stages) = (pack().with_context(|| format!("--model {}", own.root))?, vec![1; layout.pipeline]);
    let fits =
        args.parallel.has_several_ranks().then(|| Partition::new(&files.config, &*files.weights, layout, &stages));
    let known = KnownModel {
        name: own.names[0].clone(),
        is_always_resident: own.names.iter().any(|name| args.residency.always_resident.contains(name)),
        load: ASSUMED_SETUP + Duration::from_secs_f64(files.weights.total_bytes() as f64 / ASSUMED_BYTES_PER_SECOND),
    };
    Ok((Entry { index, own, packed, known }, fits.transpose().map(drop).map_err(Into::into)))
}

/// The model that instance number `instance` of a job starts with. The always-resident ones come first.
pub fn first(known: &[KnownModel], instance: usize) -> usize {
    let mut order = Vec::from_iter(0..known.len());
    order.sort_by_key(|index| !known[*index].is_always_resident);
    order[instance % order.len()]
}
