//! Turns a model's open files into an instance. This blocks, so it runs on a thread of its own.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use distkv_command::serve::{ServeOptions, rank_parts};
use distkv_engine::node::rank::Rank;
use distkv_engine::node::weights::Loaders;
use distkv_engine::node::{Instance, ModelParts, NodeConfig};
use distkv_engine::parallel::Group;
use distkv_error::Problem;
use distkv_model::load::ModelFiles;
use distkv_support::error_line;

use super::report;
use crate::setup::{self, description, memory, parts, updates};
use crate::{DescriptionParts, LoadProgress, PackedDescription};

/// Nodes that lend memory are still being discovered for this long after a node's first load.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(3);

/// The leader's part of a load.
pub struct Loading {
    pub options: ServeOptions,
    /// Set for an instance that shares its device.
    pub allotment: Option<memory::Allotment>,
    /// The model's index and its served name.
    pub model: (usize, String),
    pub files: ModelFiles,
    /// The description of these files, if it is known.
    pub packed: Option<PackedDescription>,
    pub config: NodeConfig,
    pub rank: Option<Rank>,
    pub loaders: Option<Loaders>,
    /// See [`AgreedLoad::host_tiers`](super::regroup::AgreedLoad::host_tiers).
    pub host_tiers: usize,
    pub progress: Arc<LoadProgress>,
    /// It is the node's first load.
    pub is_first: bool,
}

impl Loading {
    /// Also returns the server's view of the instance. With several ranks, `group` has them.
    pub fn run(mut self, group: Option<Group>) -> Result<(Instance, crate::LoadedModel)> {
        let parts = description::parts(&self.options, &self.files, setup::images(&self.files))?;
        let known = self.packed.take();
        let (instance, packed) = std::thread::scope(|scope| {
            let pack = || known.map_or_else(|| parts.pack(), Ok);
            let packing = std::thread::Builder::new().name("describe".into()).spawn_scoped(scope, pack)?;
            let instance = self.start(group)?;
            anyhow::Ok((instance, packing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))))
        })?;
        match packed.map_err(Into::into).and_then(|packed| self.for_server(&instance, parts, packed)) {
            Ok(served) => Ok((instance, served)),
            Err(error) => {
                instance.abandon();
                Err(error)
            }
        }
    }

    fn start(&mut self, group: Option<Group>) -> Result<Instance> {
        let Self { options, files, config, .. } = self;
        let mut parts = parts::model_parts(options, self.rank.as_ref(), (files, self.host_tiers), config)?;
        self.allotment.iter().try_for_each(|allotment| memory::apply(options, allotment, &mut parts, config))?;
        share_reading(&mut parts, self.loaders.take(), files)?;
        parts.updates.iter_mut().try_for_each(|config| updates::read_modules(options, files, config))?;
        self.progress.set_total(files.weights.total_bytes());
        let mut show = parts.progress;
        let progress = self.progress.clone();
        parts.progress = Box::new(move |bytes| {
            progress.set_loaded(bytes);
            show(bytes);
        });
        Ok(match group {
            Some(group) => Instance::leader(config, parts, rank_parts(options, group))?,
            None => Instance::engine(config, parts)?,
        })
    }

    fn for_server(
        &self,
        instance: &Instance,
        mut parts: DescriptionParts,
        mut packed: PackedDescription,
    ) -> Result<crate::LoadedModel> {
        let (engine, identity) = instance.handle().cloned().zip(instance.identity()).context("it has no engine")?;
        // An engine that cannot run the model's vision tower serves the model without it.
        if parts.images.take_if(|_| instance.vision().is_none()).is_some() {
            packed = parts.pack()?;
        }
        Ok(crate::LoadedModel {
            id: instance.id(),
            model: self.model.0,
            engine,
            identity,
            description: parts.build(),
            packed,
            vision: instance.vision().cloned(),
            updates: instance.updates().map(|it| updates::api(&self.options, it)),
            monitor: report::monitor(instance.into(), Some(&self.model.1)),
            ready: Arc::default(),
            discovers_until: Instant::now() + DISCOVERY_PERIOD * self.is_first.into(),
            activity: Default::default(),
        })
    }
}

/// Lets the ranks of a job that have met as `loaders` divide the reading of the weights.
pub fn share_reading(parts: &mut ModelParts, loaders: Option<Loaders>, files: &ModelFiles) -> Result<()> {
    let loaders = loaders.filter(|_| files.encoder.is_none());
    parts.chunk_source = loaders.map_or(Ok(None), |loaders| loaders.share(files)).context("cannot read the weights")?;
    Ok(())
}

/// Logs why `model` could not be opened or loaded, and returns that for its requests.
pub fn failure(model: &str, error: &anyhow::Error) -> Problem {
    let cause = format!("cannot load `{model}`: {}", error_line(error));
    tracing::error!("{cause}");
    Problem(cause)
}
