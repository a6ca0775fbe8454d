//! Decides what a node asks of which peer, to bring its [`Keeper`] up to date with what they advertise.
//!
//! A node runs one round after another for each of its models, whether that is loaded or not. A peer that does not answer
//! is therefore asked again, and nothing is asked for only once.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distkv_kv::name::AdapterId;
use distkv_kv::rblock::NodeId;
use distkv_schedule::planted::{Bug, planted};

use super::keeper::Keeper;

/// The pause after a round that has got everything.
const PAUSE: Duration = Duration::from_millis(100);
/// The pause after a round that has not.
const PAUSE_AFTER_MISS: Duration = Duration::from_secs(1);
/// The most nodes that a round asks for one state.
const MAX_SOURCES: usize = 3;

/// Each has the node to ask and the update group. The driver puts the answer into the keeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pull {
    State(NodeId, u64),
    Adapter(NodeId, u64, AdapterId),
}

#[derive(Default)]
pub struct Round {
    /// Each state with its group and its digest, and the nodes that have yet to be asked for it.
    states: VecDeque<((u64, u64), Vec<NodeId>)>,
    /// The nodes that have yet to be asked for the adapters of a group.
    holders: VecDeque<(u64, NodeId)>,
    /// What the first of those has been asked for.
    asked: Vec<AdapterId>,
    groups: Vec<u64>,
    has_missed: bool,
}

impl Round {
    /// `advertised` has the peers' copies, each with its group and its digest. Earlier peers are asked first.
    pub fn new(advertised: impl IntoIterator<Item = (NodeId, (u64, u64))>) -> Self {
        let mut sources = BTreeMap::<_, Vec<_>>::new();
        for (node, copy) in advertised.into_iter().filter(|_| !planted(Bug::AskOnce)) {
            let nodes = sources.entry(copy).or_default();
            nodes.extend((nodes.len() < MAX_SOURCES).then_some(node));
        }
        // Nodes with an earlier state still hold the adapters that have not changed since.
        let holders = sources.iter().flat_map(|((group, _), nodes)| nodes.iter().map(|node| (*group, *node))).collect();
        Self {
            holders,
            groups: sources.keys().map(|(group, _)| *group).collect(),
            states: sources.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Asks only for the adapters of `group`.
    pub fn for_adapters(group: u64, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self { holders: nodes.into_iter().map(|node| (group, node)).collect(), ..Self::default() }
    }

    /// `None` once the round is over. Each pull must be [ended](Self::end) before the next.
    pub fn next<A>(&mut self, keeper: &Keeper<A>) -> Option<Pull> {
        while let Some(((group, digest), nodes)) = self.states.front() {
            match nodes.first() {
                _ if !keeper.lacks(*group, *digest) => {}
                Some(node) => return Some(Pull::State(*node, *group)),
                None => self.has_missed = true,
            }
            self.states.pop_front();
        }
        while let Some(&(group, node)) = self.holders.front() {
            if let Some(id) = keeper.missing(group).into_iter().find(|id| !self.asked.contains(id)) {
                return Some(Pull::Adapter(node, group, id));
            }
            self.skip_holder();
        }
        self.has_missed |= self.groups.iter().any(|group| !keeper.missing(*group).is_empty());
        None
    }

    /// A node that `has_answered` may still lack the adapter, or have another state by now.
    pub fn end(&mut self, pull: Pull, has_answered: bool) {
        match (pull, has_answered) {
            (Pull::State(..), true) => drop(self.states.pop_front()),
            (Pull::State(..), false) => drop(self.states.front_mut().map(|(_, nodes)| nodes.remove(0))),
            (Pull::Adapter(.., id), true) => self.asked.push(id),
            (Pull::Adapter(..), false) => self.skip_holder(),
        }
    }

    /// The time from the end of this round to the next.
    pub fn pause(&self) -> Duration {
        if self.has_missed { PAUSE_AFTER_MISS } else { PAUSE }
    }

    fn skip_holder(&mut self) {
        self.holders.pop_front();
        self.asked.clear();
    }
}
