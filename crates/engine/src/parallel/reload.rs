//! Replaces the weights on a rank's device. The ranks of an instance execute each [`Task`] together, between steps.

use std::sync::Arc;

use distkv_cluster::updates::Load;
use distkv_cluster::updates::state::{Hash, Reader};
use distkv_compute::device::Device;
use distkv_model::load::ModelFiles;
use distkv_model::stream::{ChunkSource, WeightStream};
use distkv_model::transformer::Transformer;
use distkv_model::weights::WeightSource;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Ending, Group};
use crate::updates::{Fit, Result, UpdateError};
use crate::watchdog::watching;

/// Prepares a rank to divide the reading of a checkpoint with others, and says where they reach it.
pub type Listen = Box<dyn Fn() -> Result<(Reader, ShareReads)> + Send>;
/// Begins that with these ranks. Returns `None` if the rank reads everything itself.
pub type ShareReads = Box<dyn FnOnce(&[Reader], &ModelFiles) -> Option<Arc<dyn ChunkSource>> + Send>;
/// Weights, and their hash. Their files stay open, so they can be loaded again even if they have been deleted.
type Weights = (Arc<dyn WeightSource>, Hash);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Task {
    /// Prepares to divide the reading of the next checkpoint.
    Listen,
    /// After a failure, no step may run until another load has succeeded.
    Load(Load),
    /// Makes the loaded weights the ones to return to.
    Keep,
}

#[derive(Debug, Default)]
pub struct Outcome {
    /// After `Listen`, the instance's ranks.
    pub readers: Vec<Reader>,
    /// After `Load`, the hash of the weights.
    pub hash: Hash,
}

pub struct Reloader {
    pub fit: Arc<Fit>,
    listen: Listen,
    listening: Option<(Reader, ShareReads)>,
    initial_hash: Hash,
    kept: Weights,
    /// `None` after a load has failed halfway.
    loaded: Option<Weights>,
}

impl Reloader {
    /// `kept` are the weights on the device.
    pub fn new(listen: Listen, fit: Arc<Fit>, kept: Weights) -> Self {
        Self { fit, listen, listening: None, initial_hash: kept.1, loaded: Some(kept.clone()), kept }
    }

    /// See [`Variant::weights`](distkv_kv::name::Variant::weights).
    pub fn variant(&self) -> Option<Hash> {
        self.loaded.as_ref().map(|(_, hash)| *hash).filter(|hash| *hash != self.initial_hash)
    }

    /// All ranks get the same result. No step may be in flight.
    pub fn execute<D: Device>(
        &mut self,
        task: Task,
        device: &mut D,
        model: &mut Transformer<D>,
        group: Option<&Group>,
    ) -> std::result::Result<Result<Outcome>, Ending> {
        let mut outcome = Outcome::default();
        let result = match task {
            Task::Listen => {
                let listening = self.listening.take().map_or_else(&self.listen, Ok);
                let reader = listening.map(|it| self.listening.insert(it).0.clone());
                combine(group, reader, Ok)?.map(|readers| outcome.readers = readers)
            }
            Task::Load(load) => self.load(load, device, model, group)?.map(|hash| outcome.hash = hash),
            Task::Keep => {
                self.kept = self.loaded.clone().unwrap_or_else(|| self.kept.clone());
                Ok(())
            }
        };
        Ok(result.map(|()| outcome))
    }

    fn load<D: Device>(
        &mut self,
        Load { path, readers, hash: expected }: Load,
        device: &mut D,
        model: &mut Transformer<D>,
        group: Option<&Group>,
    ) -> std::result::Result<Result<Hash>, Ending> {
        let _watched = watching("loading the weights");
        let is_expected = |weights: &Weights| Some(weights.1) == expected;
        if is_expected(&self.kept) && !self.loaded.as_ref().is_some_and(is_expected) {
            self.loaded =
                load_into(device, model, &*self.kept.0, None, group)?.ok().map(|it| (self.kept.0.clone(), it));
        }
        if let Some((_, hash)) = self.loaded.as_ref().filter(|it| is_expected(it)) {
            return Ok(Ok(*hash));
        }
        let files = self.fit.open(path);
        let files = match combine(group, files.as_ref().map(drop).map_err(Clone::clone), Ok)?.and(files) {
            Ok(files) => files,
            Err(error) => return Ok(Err(error)),
        };
        let chunks = self.listening.take_if(|_| !readers.is_empty()).and_then(|(_, share)| share(&readers, &files));
        let hash = load_into(device, model, &*files.weights, chunks, group)?;
        self.loaded = hash.clone().ok().map(|hash| (files.weights, hash));
        let changed = || UpdateError::Failed("the files have changed since".into());
        Ok(hash.and_then(|hash| if expected.is_none_or(|it| it == hash) { Ok(hash) } else { Err(changed()) }))
    }
}

/// Returns the hash of the weights.
fn load_into<D: Device>(
    device: &mut D,
    model: &mut Transformer<D>,
    source: &dyn WeightSource,
    chunks: Option<Arc<dyn ChunkSource>>,
    group: Option<&Group>,
) -> std::result::Result<Result<Hash>, Ending> {
    let mut stream = WeightStream::new(source, model.share(), chunks);
    let checksums = stream.as_mut().map_err(|problem| problem.clone()).and_then(|stream| {
        model.reload(device, (source, stream)).map_err(|error| error.to_string())?;
        stream.finish()
    });
    let hash = |all| {
        stream
            .and_then(|stream| stream.hash(model.share().model(), source, all))
            .map_err(|error| UpdateError::Failed(error.0))
    };
    combine(group, checksums.map_err(|error| UpdateError::Failed(error.0)), hash)
}

/// What `decide` makes of the results of all ranks, or the first error of any.
fn combine<T, U>(
    group: Option<&Group>,
    own: Result<T>,
    decide: impl FnOnce(Vec<T>) -> Result<U>,
) -> std::result::Result<Result<U>, Ending>
where
    T: Serialize + DeserializeOwned,
    U: Serialize + DeserializeOwned,
{
    let decide = |all: Vec<Result<T>>| all.into_iter().collect::<Result<_>>().and_then(decide);
    match group {
        Some(group) => group.agree(own, |all| Ok(decide(all))),
        None => Ok(decide(vec![own])),
    }
}
