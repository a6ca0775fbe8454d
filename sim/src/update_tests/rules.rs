//! What must hold whatever the faults. An error describes the broken rule.

use std::time::Duration;

use distkv_cluster::updates::Serving;
use distkv_cluster::updates::message::UpdateError;
use distkv_cluster::updates::state::{INITIAL_VERSION, Key, Value};
use distkv_kv::table::BrokenInvariant;

use super::world::{Node, World};

/// A call may wait for a silent member in each of its phases, and for a load that hangs.
const LONGEST_CALL: Duration = Duration::from_secs(120);

fn keys() -> [Key; 2] {
    [Key::Weights, Key::Adapter("a".into())]
}

/// The number of the update that has brought `value`.
fn number(value: &Value) -> u8 {
    match value {
        Value::Weights { path, .. } | Value::Adapter { path, .. } => path.parse().unwrap(),
        _ => 0,
    }
}

impl Node {
    /// The update of `key` with which the node would start a request now.
    fn serves(&self, key: &Key) -> Option<u8> {
        let is_ready = self.replica.has_joined() && !self.replica.pending().contains_key(key);
        is_ready.then(|| number(&self.replica.state().get(key).target().value))
    }
}

impl World {
    pub fn check_node(&mut self, index: usize) -> Result<(), BrokenInvariant> {
        let (node, at) = (&self.nodes[index], format!("at {:?}, node {index}", self.now));
        let (state, desired) = (node.replica.state(), number(&node.replica.state().get(&Key::Weights).target().value));
        if let Serving::Version(version) = &node.serving {
            let named =
                if version == INITIAL_VERSION { (0, node.started_on) } else { (desired, version.parse().unwrap()) };
            if (desired, node.device) != (named.0, Some(named.1)) || desired > 0 && named.1 != desired {
                return Err(BrokenInvariant(format!(
                    "{at} runs weights {:?} as `{version}`, but knows of {desired}",
                    node.device
                )));
            }
        }
        if node.pause != state.pause() {
            return Err(BrokenInvariant(format!(
                "{at} has the pause {:?}, but knows of {:?}",
                node.pause,
                state.pause()
            )));
        }
        if let Some(late) = self.requests.values().find(|request| request.waited > LONGEST_CALL) {
            return Err(BrokenInvariant(format!(
                "at {:?}, update {} has no reply from node {}",
                self.now, late.number, late.node
            )));
        }
        for key in keys().into_iter().filter(|_| self.is_orderly) {
            let node = &mut self.nodes[index];
            let Some(now) = node.serves(&key) else { continue };
            if node.must_know.get(&key).is_some_and(|latest| now < *latest) {
                return Err(BrokenInvariant(format!("{at} is ready with {key:?} {now} after a restart")));
            }
            let later = node.served.intersection(&self.acknowledged).find(|(of, number)| *of == key && *number > now);
            if let Some((_, later)) = later {
                return Err(BrokenInvariant(format!("{at} has returned to {key:?} {now} from {later}")));
            }
            node.served.insert((key, now));
        }
        Ok(())
    }

    pub fn check_reply(&mut self, request: u64, result: Result<String, UpdateError>) -> Result<(), BrokenInvariant> {
        let request = self.requests.remove(&request).expect("a call has one reply");
        let (key, at) = (&request.key, format!("at {:?}, update {}", self.now, request.number));
        match result {
            Err(error) if request.is_calm => {
                return Err(BrokenInvariant(format!("{at} has failed without a fault: {error}")));
            }
            Err(_) => self.outcomes.1 += 1,
            Ok(_) => {
                let is_behind =
                    |node: &Node| keys().contains(key) && node.serves(key).is_some_and(|it| it < request.number);
                if request.is_calm && self.nodes.iter().any(is_behind) {
                    return Err(BrokenInvariant(format!("{at} has succeeded before every node had it")));
                }
                let counter = self.nodes[request.node].replica.state().get(key).confirmed.order.counter;
                if request.is_calm && counter > request.base + 1 {
                    return Err(BrokenInvariant(format!("{at} was made several times")));
                }
                self.outcomes.0 += 1;
                self.acknowledged.insert((request.key, request.number));
            }
        }
        Ok(())
    }

    pub fn check_agreement(&self) -> Result<(), BrokenInvariant> {
        let first = &self.nodes[0];
        if self.nodes.iter().any(|node| node.replica.state() != first.replica.state() || !node.replica.has_joined()) {
            return Err("the nodes disagree in the end".into());
        }
        if let Some((key, _)) = first.replica.state().0.iter().find(|(_, register)| register.trial().is_some()) {
            return Err(BrokenInvariant(format!("a trial of {key:?} never ends")));
        }
        for (key, node) in keys().iter().flat_map(|key| self.nodes.iter().map(move |node| (key, node))) {
            // An adapter is lost if all nodes that have it are killed.
            let adapter = node.replica.state().get(key).target().value.adapter();
            let is_lost = adapter.is_some_and(|id| self.nodes.iter().all(|it| !it.replica.adapters().contains(&id)));
            match node.serves(key) {
                None if is_lost && !self.is_orderly => {}
                None => {
                    return Err(BrokenInvariant(format!(
                        "a node never catches up with {key:?}: {:?}",
                        node.replica.pending()
                    )));
                }
                Some(now) if self.is_orderly && Some(now) < self.latest(key) => {
                    return Err(BrokenInvariant(format!(
                        "the cluster has returned to {key:?} {now} from {:?}",
                        self.latest(key)
                    )));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }
}
