//! A node's copy of a model's desired [state](super::state), which outlasts the model's instances.
//!
//! Every node that knows a model has a [`Keeper`] for it, and advertises the digests of its copies. It merges the copies
//! of its peers until it has seen all that they advertise, and it holds the adapters that the result names. A change thus
//! survives as long as any of these nodes does, whether the model is loaded there or not.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;

use super::state::{Entry, Key, Order, Register, State, Value};

/// A name has several update groups only if nodes have different weights under it.
pub const MAX_GROUPS: usize = 8;
/// How many digests of merged states are remembered. A peer that stays behind is then not asked again and again.
const MAX_MERGED: usize = 64;

/// The state of one update group. `A` is the content of an adapter.
#[derive(Clone)]
pub struct Kept<A> {
    pub state: Arc<State>,
    pub adapters: BTreeMap<AdapterId, A>,
    digest: u64,
    /// The latest is last.
    merged: VecDeque<u64>,
}

/// The group that has changed last is last.
pub struct Keeper<A>(Vec<(u64, Kept<A>)>);

impl<A> Default for Keeper<A> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<A> Keeper<A> {
    pub fn get(&self, group: u64) -> Option<&Kept<A>> {
        self.0.iter().find(|(other, _)| *other == group).map(|(_, kept)| kept)
    }

    fn get_mut(&mut self, group: u64) -> Option<&mut Kept<A>> {
        self.0.iter_mut().find(|(other, _)| *other == group).map(|(_, kept)| kept)
    }

    /// The copy that has changed last.
    pub fn latest(&self) -> Option<&Kept<A>> {
        self.0.last().map(|(_, kept)| kept)
    }

    /// What the node advertises: each group with the digest of its state, in the same order at all nodes.
    pub fn digests(&self) -> Vec<(u64, u64)> {
        Vec::from_iter(BTreeMap::from_iter(self.0.iter().map(|(group, kept)| (*group, kept.digest))))
    }

    /// True if a peer's state with this `digest` may have something new.
    pub fn lacks(&self, group: u64, digest: u64) -> bool {
        self.get(group).is_none_or(|kept| kept.digest != digest && !kept.merged.contains(&digest))
    }

    /// Returns true if the copy has changed.
    pub fn merge(&mut self, group: u64, state: &State) -> bool {
        if state.0.is_empty() {
            return false;
        }
        if self.get(group).is_none() {
            self.0.push((
                group,
                Kept {
                    state: Default::default(),
                    adapters: Default::default(),
                    digest: Default::default(),
                    merged: Default::default(),
                },
            ));
            self.0.drain(..self.0.len().saturating_sub(MAX_GROUPS));
        }
        let kept = self.get_mut(group).expect("the group has a copy");
        kept.merged.extend(Some(state.digest()).filter(|digest| !kept.merged.contains(digest)));
        kept.merged.drain(..kept.merged.len().saturating_sub(MAX_MERGED));
        let mut merged = State::clone(&kept.state);
        if merged.merge(state.clone()).is_empty() {
            return false;
        }
        kept.digest = merged.digest();
        kept.state = merged.into();
        let wanted = BTreeSet::from_iter(kept.state.adapter_ids());
        kept.adapters.retain(|id, _| wanted.contains(id));
        self.0.sort_by_key(|(other, _)| *other == group);
        true
    }

    /// Confirms a change without a trial, for a node that has no instance to propose it. Returns true if it is one.
    pub fn set(&mut self, group: u64, own: InstanceId, key: Key, value: Value) -> bool {
        let state = self.get(group).map(|kept| kept.state.clone()).unwrap_or_default();
        let known = state.get(&key).target();
        let order = Order { counter: known.order.counter.saturating_add(1), proposer: Some(own), ..Order::default() };
        let register = Register { confirmed: Entry { order, age: known.age, value }, attempt: None };
        register.confirmed.value != known.value && self.merge(group, &State([(key, register)].into()))
    }

    /// The adapters that the group's state names, and that the node does not hold.
    pub fn missing(&self, group: u64) -> Vec<AdapterId> {
        let Some(kept) = self.get(group) else { return Vec::new() };
        BTreeSet::from_iter(kept.state.adapter_ids()).into_iter().filter(|id| !kept.adapters.contains_key(id)).collect()
    }

    /// Stores each of the `adapters` that the group's state lists, replacing any earlier content.
    pub fn hold(&mut self, group: u64, adapters: impl IntoIterator<Item = (AdapterId, A)>) {
        let Some(kept) = self.get_mut(group) else { return };
        let wanted = BTreeSet::from_iter(kept.state.adapter_ids());
        kept.adapters.extend(adapters.into_iter().filter(|(id, _)| wanted.contains(id)));
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const GROUP: u64 = 5;

    /// The change with this `counter` loads the adapter of that number under `name`.
    fn change(name: u8, counter: u8) -> State {
        let value = Value::Adapter { id: AdapterId([counter; 32]), path: String::new(), loaded_at: 0 };
        let confirmed = Entry { order: Order { counter: counter.into(), ..Order::default() }, age: 0, value };
        State([(Key::Adapter(name.to_string()), Register { confirmed, attempt: None })].into())
    }

    /// Returns true if node `to` has had to ask.
    fn pull(nodes: &mut [Keeper<()>], from: usize, to: usize) -> bool {
        let Some(theirs) = nodes[from].get(GROUP).cloned() else { return false };
        let asks = nodes[to].lacks(GROUP, theirs.digest);
        if asks {
            nodes[to].merge(GROUP, &theirs.state);
        }
        nodes[to].hold(GROUP, theirs.adapters);
        asks
    }

    proptest! {
        #[test]
        fn the_latest_adapters_survive_rolling_restarts(steps in vec((0..3u8, 0..3usize, 0..3usize), 1..100)) {
            let (mut nodes, mut latest) = ([(); 3].map(|()| Keeper::default()), BTreeMap::new());
            for ((kind, a, b), counter) in steps.into_iter().zip(1..) {
                match kind {
                    0 => {
                        nodes[a].merge(GROUP, &change(b as u8, counter));
                        nodes[a].hold(GROUP, [(AdapterId([counter; 32]), ())]);
                        latest.insert(b, AdapterId([counter; 32]));
                    }
                    1 => _ = pull(&mut nodes, a, b),
                    _ => {
                        pull(&mut nodes, a, (a + 1) % 3);
                        nodes[a] = Keeper::default();
                    }
                }
            }
            let mut round = || (0..9).filter(|pair| pull(&mut nodes, pair / 3, pair % 3)).count();
            prop_assert_eq!([round(), round(), round()][2], 0);
            for node in &nodes {
                let held = BTreeSet::from_iter(node.get(GROUP).into_iter().flat_map(|kept| kept.adapters.keys()));
                prop_assert_eq!(held, BTreeSet::from_iter(latest.values()));
                prop_assert!(node.missing(GROUP).is_empty());
            }
        }
    }

    #[test]
    fn a_peer_that_stays_behind_is_asked_once_and_the_groups_are_bounded() {
        let mut keeper = Keeper::<()>::default();
        let old = change(0, 1);
        assert!(keeper.merge(GROUP, &change(0, 2)) && keeper.lacks(GROUP, old.digest()));
        assert!(!keeper.merge(GROUP, &old) && !keeper.lacks(GROUP, old.digest()));
        (10..30).for_each(|group| assert!(keeper.merge(group, &old)));
        assert_eq!(keeper.digests().len(), MAX_GROUPS);
    }
}
