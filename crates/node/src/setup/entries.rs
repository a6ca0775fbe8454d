//! Checks the models that a node is told to know, before it loads any.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use distkv_cluster::control::residency_row::MAX_MODELS;
use distkv_cluster::residency::OPEN_PATIENCE;
use distkv_command::serve::ServeOptions;
use distkv_model::load::ModelFiles;
use distkv_model::share::{Division, Partition};
use distkv_model::vision::ImageLayout;
use distkv_support::error_line;
use distkv_support::log::status_line;

use super::{description, memory, pooling, updates};
use crate::ResidenceModel;
use crate::lifecycle::{ModelEntry, within};

/// The rate at which a model is assumed to load until it has been loaded once, and the further time that this takes.
const ASSUMED_BYTES_PER_SECOND: f64 = 1e9;
const ASSUMED_SETUP: Duration = Duration::from_secs(1);

/// Fails if a model cannot be described. One that the node's ranks cannot divide is left out, unless that leaves none. So
/// is one with a mistake in its options or with files that hang, but only at the start. Later, there are entries from
/// `before`, whose files are not read again.
pub fn check(models: &[ServeOptions], before: &[ModelEntry]) -> Result<Vec<ModelEntry>> {
    ensure!(models.len() <= MAX_MODELS, "a node can know at most {MAX_MODELS} models, but {} were given", models.len());
    ensure!(
        models.len() == 1 || !models[0].updates.is_for_training(),
        "unsupported: --enable-training-api with several models, because a paused model would keep the others \
         from being loaded"
    );
    let mut known = Vec::new();
    let mut names = BTreeSet::new();
    let mut misfit = None;
    for (index, args) in models.iter().enumerate() {
        let described = match before.iter().find(|entry| entry.options.source.model == args.source.model) {
            Some(entry) => Ok(Some((ModelEntry { options: args.clone(), ..entry.clone() }, Ok(())))),
            None => describe_in_time(before.is_empty().then_some(index), args),
        };
        let Some((mut model, fits)) = described.map_err(|error| args.blame(error))? else {
            let path = args.model.path().unwrap_or("".as_ref()).display();
            let seconds = OPEN_PATIENCE.as_secs();
            let error = args.blame(anyhow!("--model {path}: its files have not responded for {seconds} s"));
            if !before.is_empty() || models.len() == 1 {
                return Err(error);
            }
            status_line(format_args!("this node leaves out a model: {}", error_line(&error)));
            misfit = Some(error);
            continue;
        };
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

/// Returns `None` if local files hang. A download has deadlines of its own.
fn describe_in_time(index: Option<usize>, args: &ServeOptions) -> Result<Option<(ModelEntry, Result<()>)>> {
    let own = args.clone();
    let local = move || {
        let is_local = own.model.hub_model()?.or(own.model.hub_assistant()).is_none();
        is_local.then(|| describe(index, &own)).transpose()
    };
    within(OPEN_PATIENCE, local)?.map(|local| local.map_or_else(|| describe(index, args), Ok)).transpose()
}

/// Also returns whether the node can load the model.
fn describe(index: Option<usize>, args: &ServeOptions) -> Result<(ModelEntry, Result<()>)> {
    let model = args.converted_model();
    let (files, assistant) = match model.preview() {
        Err(error) if model.has_assistant() => (model.without_head().preview()?, Err(error)),
        files => (files?, Ok(())),
    };
    let describe = || {
        args.vllm.check(&files, &args.engine)?;
        entry(args, &files, args.tower.preview(&args.model, &files))
    };
    let entry =
        describe().with_context(|| format!("--model {}", args.model.path().unwrap_or(&files.path).display()))?;
    let fits = match assistant.and_then(|()| check_options(args, &files)) {
        Err(error) if index.is_none() => return Err(error),
        checked => checked.and_then(|()| check_layout(args, &files)),
    };
    Ok((ModelEntry { index, ..entry }, fits))
}

/// For the first model of a node. `files` need no weights.
pub fn entry(args: &ServeOptions, files: &ModelFiles, images: Option<ImageLayout>) -> Result<ModelEntry> {
    let sizes = memory::sizes(args, files, images.as_ref())?;
    let own = description::own_model(args, files)?;
    let packed = description::parts(args, files, images)?.pack()?;
    let known = ResidenceModel {
        footprint: sizes.footprint,
        weight_bytes: sizes.weights,
        name: own.names[0].clone(),
        is_always_resident: false,
        load: ASSUMED_SETUP + Duration::from_secs_f64(files.weights.total_bytes() as f64 / ASSUMED_BYTES_PER_SECOND),
    };
    Ok(ModelEntry { index: Some(0), options: args.clone(), own, packed, known, sizes })
}

fn check_layout(args: &ServeOptions, files: &ModelFiles) -> Result<()> {
    args.parallel.check()?;
    if args.parallel.has_several_ranks() {
        let layout = args.parallel.layout();
        distkv_command::serve::refuse_unsupported(args)?;
        let division = Division { token_ranks: args.parallel.decode_context_parallel_size.into(), ..Division::CPU };
        Partition::new(&files.config, &*files.weights, layout, &vec![1; layout.pipeline])?
            .divide(&*files.weights, division)?;
    }
    Ok(())
}

/// What a load would find out, as far as that needs no weights and no download of any.
fn check_options(args: &ServeOptions, files: &ModelFiles) -> Result<()> {
    pooling::check(args, files)?;
    args.engine.check(files)?;
    args.engine.speculation.preview_draft(files)?;
    args.tower.check()?;
    args.vllm.spare(args.engine.device)?;
    updates::check(args, files)
}
