//! Checks the models that a node is told to know, before it loads any.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use distkv_cluster::control::residency_row::MAX_MODELS;
use distkv_model::load::ModelFiles;
use distkv_model::share::Partition;
use distkv_server::{KnownModel, OwnModel, Packed};
use distkv_support::error_line;
use distkv_support::log::status_line;

use super::{Args, description, instance, updates};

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
#[derive(Clone)]
pub struct Entry {
    /// Its index among the models that the node has started with, if it is one of them.
    pub index: Option<usize>,
    pub args: Args,
    pub own: OwnModel,
    pub packed: Packed,
    pub known: KnownModel,
}

impl Entry {
    /// True if an instance of one is an instance of the other.
    pub fn is_like(&self, other: &Self) -> bool {
        self.args.source.model == other.args.source.model
    }
}

/// The models that the node may load at present. There is at least one.
pub struct Catalog(Mutex<Arc<[Entry]>>);

impl Catalog {
    pub fn new(entries: Vec<Entry>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(entries.into())))
    }

    pub fn entries(&self) -> Arc<[Entry]> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn replace(&self, entries: Vec<Entry>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = entries.into();
    }
}

/// Fails if a model cannot be described. One that the node's ranks cannot divide is left out, unless that leaves none. So
/// is one with a mistake in its options, but only at the start. Later, there are entries from `before`, whose files are not
/// read again.
pub fn check(models: &[Args], before: &[Entry]) -> Result<Vec<Entry>> {
    ensure!(models.len() <= MAX_MODELS, "a node can know at most {MAX_MODELS} models, but {} were given", models.len());
    ensure!(
        models.len() == 1 || !models[0].updates.is_for_training(),
        "unsupported: --enable-training-api with several models, because a paused model would keep the others \
         from being loaded"
    );
    let (mut known, mut names, mut misfit) = (Vec::new(), BTreeSet::new(), None);
    for (index, args) in models.iter().enumerate() {
        let described = match before.iter().find(|entry| entry.args.source.model == args.source.model) {
            Some(entry) => Ok((Entry { args: args.clone(), ..entry.clone() }, Ok(()))),
            None => describe(before.is_empty().then_some(index), args),
        };
        let (mut model, fits) = described.map_err(|error| args.blame(error))?;
        model.known.is_always_resident = model.own.names.iter().any(|it| args.residency.always_resident.contains(it));
        for name in model.own.names.iter().chain(model.own.adapters.iter().map(|(name, _)| name)) {
            ensure!(
                names.insert(name.clone()),
                "two models are named `{name}`; give each a `served-model-name` in --config"
            );
        }
        match fits.map_err(|error| args.blame(error)) {
            Ok(()) => known.push(model),
            Err(error) if models.len() == 1 => return Err(error),
            Err(error) => {
                status_line(format_args!("this node does not serve `{}`: {}", model.known.name, error_line(&error)));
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

/// Also returns whether the node can load the model.
fn describe(index: Option<usize>, args: &Args) -> Result<(Entry, Result<()>)> {
    let files = args.model.preview()?;
    let own = description::own_model(args, &files)?;
    let pack = || {
        args.vllm.check(&files, &args.engine)?;
        anyhow::Ok(description::parts(args, &files, args.tower.preview(&args.model, &files))?.pack()?)
    };
    let packed = pack().with_context(|| format!("--model {}", own.root))?;
    let known = KnownModel {
        name: own.names[0].clone(),
        is_always_resident: false,
        load: ASSUMED_SETUP + Duration::from_secs_f64(files.weights.total_bytes() as f64 / ASSUMED_BYTES_PER_SECOND),
    };
    let fits = match check_options(args, &files) {
        Err(error) if index.is_none() => return Err(error),
        checked => checked.and_then(|()| check_layout(args, &files)),
    };
    Ok((Entry { index, args: args.clone(), own, packed, known }, fits))
}

fn check_layout(args: &Args, files: &ModelFiles) -> Result<()> {
    if args.parallel.has_several_ranks() {
        let layout = args.parallel.layout();
        instance::refuse_unsupported(args)?;
        Partition::new(&files.config, &*files.weights, layout, &vec![1; layout.pipeline])?;
    }
    Ok(())
}

/// What a load would find out, as far as that needs no weights and no download of any.
fn check_options(args: &Args, files: &ModelFiles) -> Result<()> {
    args.engine.check(&files.config)?;
    args.engine.speculation.check_draft(files)?;
    args.tower.check()?;
    args.vllm.spare(args.engine.device)?;
    updates::check(args, files)
}

/// Warns if always-resident models would take all of a job's `nodes`, so that some other model cannot be loaded.
pub fn check_room(known: &[KnownModel], nodes: usize) {
    let (resident, others): (Vec<_>, Vec<_>) = known.iter().partition(|model| model.is_always_resident);
    let homeless = resident.iter().skip(nodes).chain(others.iter().filter(|_| resident.len() >= nodes));
    let names = Vec::from_iter(homeless.map(|model| model.name.as_str())).join("`, `");
    if !names.is_empty() {
        status_line(format_args!(
            "--always-resident leaves no node for `{names}`: the cluster has {nodes}, and needs {} for all its models",
            resident.len() + usize::from(!others.is_empty())
        ));
    }
}

/// The model that instance number `instance` of a job starts with. The always-resident ones come first.
pub fn first(known: &[KnownModel], instance: usize) -> usize {
    let mut order = Vec::from_iter(0..known.len());
    order.sort_by_key(|index| !known[*index].is_always_resident);
    order[instance % order.len()]
}
