//! The parts of an update that can take long, and therefore run on threads of their own.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, channel};

use distkv_cluster::updates::state::Reader;
use distkv_error::Problem;
use distkv_fabric::Error;
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;
use distkv_model::adapter::{Adapter, Targets};

use super::wire::Codec;
use super::worker::{Command, Inbox};
use crate::engine::{self, EngineHandle, Update};
use crate::parallel::reload::Task;
use crate::updates::{Fit, KeptAdapters, Result, UpdateError};

/// What those threads need.
#[derive(Clone)]
pub(super) struct Tasks {
    pub inbox: Inbox,
    pub engine: SyncSender<engine::Command>,
    pub requests: Option<EngineHandle>,
    pub codec: Codec,
    pub fit: Option<Arc<Fit>>,
    pub targets: Option<Arc<Targets>>,
    pub group: u64,
    pub kept: Option<KeptAdapters>,
}

impl Tasks {
    pub fn spawn<T>(
        &self,
        task: impl FnOnce(&Self) -> Result<T> + Send + 'static,
        report: impl Fn(Result<T>) -> Option<Command> + Clone + Send + 'static,
    ) {
        let tasks = self.clone();
        let report_failure = report.clone();
        let run = move || {
            if let Some(command) = report(task(&tasks)) {
                tasks.inbox.send(command);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("update".into()).spawn(run) {
            let failure = report_failure(Err(UpdateError::Unavailable(format!("cannot start a thread: {error}"))));
            if let Some(command) = failure {
                self.inbox.send(command);
            }
        }
    }

    /// A node whose engine has ended is about to exit.
    pub fn tell(&self, update: Update) {
        // A pause applies to every request that has been accepted.
        self.requests.iter().filter(|_| matches!(update, Update::Pause(..))).for_each(EngineHandle::flush);
        _ = self.engine.send(engine::Command::Update(update));
    }

    /// Checks a checkpoint's headers, and prepares the instance's ranks to share its reading. An instance whose engine has ended
    /// gives no verdict: it is about to leave its group, and the update goes on without it.
    pub fn check(&self, path: String) -> Result<Option<Vec<Reader>>> {
        self.fit.as_ref().ok_or(UpdateError::Invalid("--enable-training-api is not set".into()))?.open(path)?;
        let (reply, outcome) = channel();
        self.tell(Update::Reload(Task::Listen, Box::new(move |outcome| _ = reply.send(outcome))));
        Ok(outcome.recv().ok().transpose()?.map(|outcome| outcome.readers))
    }

    pub fn fetch(&self, wanted: AdapterId, holders: Vec<InstanceId>) -> Result<Arc<Adapter>> {
        let targets = self.targets.as_ref().ok_or(UpdateError::Invalid("--enable-lora is not set".into()))?;
        // A new instance may learn of an adapter from its group before its node has passed on the copy.
        let kept = self.kept.as_ref().and_then(|kept| targets.decode(&kept.get(self.group, wanted)?).ok());
        if let Some(adapter) = kept.filter(|adapter| adapter.id() == wanted) {
            return Ok(Arc::new(adapter));
        }
        let mut cause = "no other instance has it".to_string();
        for holder in holders {
            let id = rand::random();
            let (sender, reply) = channel();
            self.inbox.send(Command::Ask(holder, id, wanted, sender));
            let bytes = match reply.recv().unwrap_or(Err(Error::PeerGone)) {
                Err(Error::Oversized { .. }) => {
                    return Err(UpdateError::Invalid("the adapter exceeds --max-lora-rank".into()));
                }
                reply => reply
                    .map_err(|error| Problem(error.to_string()))
                    .and_then(|sealed| self.codec.open_reply(id, &sealed)),
            };
            match bytes {
                Ok(bytes) if bytes.is_empty() => {}
                Ok(bytes) => match targets.decode(&bytes).map_err(|error| UpdateError::Invalid(error.0))? {
                    adapter if adapter.id() == wanted => return Ok(Arc::new(adapter)),
                    _ => cause = format!("instance {holder} has sent another adapter"),
                },
                Err(error) => cause = format!("instance {holder}: {error}"),
            }
        }
        Err(UpdateError::Unavailable(format!("cannot fetch the adapter: {cause}")))
    }
}
