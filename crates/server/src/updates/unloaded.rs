//! What a trainer can ask and change while a node is asleep. It needs no instance, only the node's
//! [copy](distkv_cluster::updates::keeper) of the desired state.

use std::time::{Duration, Instant};

use distkv_cluster::control::row::Row;
use distkv_cluster::updates::state::{Key, State, Value};

use super::subject::UpdatedModel;
use crate::error::ApiError;

/// How long a change waits for the instances that are awake.
const PATIENCE: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl UpdatedModel {
    /// True from `/sleep` until the node has woken fully.
    pub fn is_asleep(&self) -> bool {
        self.state.residence.is_asleep()
    }

    /// The rows of the group's instances at other nodes.
    pub fn other_instances<T>(&self, read: impl Fn(&Row) -> T) -> Vec<T> {
        let group = self.state.host.group(self.index);
        let contents = self.state.member.directory.read();
        let is_other = |row: &&Row| row.instance != contents.own;
        let is_member = |row: &&Row| row.profile.updates.as_ref().is_some_and(|it| Some(it.id) == group);
        contents.ledger.rows().filter(is_other).filter(is_member).map(read).collect()
    }

    /// Changes an entry that no instance can fail to apply. Returns when all that are awake have applied it.
    pub async fn set_while_asleep(&self, key: Key, value: impl FnOnce(&State) -> Value) -> Result<(), ApiError> {
        let state = &self.state;
        let _admitted = self.state.admit()?;
        let started = Instant::now();
        let group =
            state.host.group(self.index).ok_or_else(|| ApiError::not_ready("the model has never been loaded"))?;
        self.keeping().ask_all(group, true).await;
        let value = value(&state.host.desired(self.index));
        let own = state.member.directory.read().own;
        state.host.receive(self.index, |keeper| keeper.set(group, own, key, value));
        loop {
            let digest = state.host.with_keeper(self.index, |keeper| keeper.get(group).map(|kept| kept.state.digest()));
            let has_applied =
                |row: &Row| row.updates.is_some_and(|it| it.is_applied && digest.is_none_or(|own| own == it.known));
            if self.other_instances(has_applied).into_iter().all(|has_applied| has_applied) {
                return Ok(());
            }
            if started.elapsed() > PATIENCE {
                return Err(ApiError::not_ready("an instance that is awake has not applied the change yet"));
            }
            state.unless_cut_off(tokio::time::sleep(POLL_INTERVAL)).await?;
        }
    }
}
