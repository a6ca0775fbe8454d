//! Nodes that keep several models resident. Each further seat of such a node has a slot of its own, after those of the nodes.

use std::cell::Cell;
use std::time::Duration;

use distkv_cluster::control::residency_row::{Footprint, Kind, Room};
use distkv_cluster::residency::Grant;
use distkv_schedule::interface::SharePrompts;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::config::{Config, Setup};
use super::cost::CostModel;
use super::launches::Launches;
use super::network::Slot;

/// What the nodes that swap can hold.
#[derive(Clone, Debug)]
pub struct Groups {
    pub room: Room,
    /// One for each [name](crate::config::Paths::names).
    pub models: Vec<Resident>,
    /// These nodes do not list the names before this one.
    pub first_listed: usize,
}

#[derive(Clone, Debug)]
pub struct Resident {
    /// Its pool is the floor.
    pub setup: Setup,
    pub kind: Kind,
    pub load: Duration,
}

impl Resident {
    fn floor(&self) -> u64 {
        u64::from(self.setup.cost.blocks) * self.setup.cost.block_bytes() * u64::from(self.kind != Kind::Encoder)
    }

    pub fn footprint(&self) -> Footprint {
        Footprint { bytes: self.setup.cost.weight_bytes + self.floor(), kind: self.kind }
    }

    /// Like the options that a real node derives from a grant.
    pub fn setup_with(&self, grant: Grant, room: Room) -> Setup {
        let mut setup = self.setup.clone();
        let pool = grant.bytes.saturating_sub(self.setup.cost.weight_bytes);
        if self.kind == Kind::Elastic {
            setup.cost = CostModel { blocks: (pool / setup.cost.block_bytes()) as u32, ..setup.cost };
        }
        if setup.lend > 0.0 {
            setup.lend = grant.lend(setup.lend, self.floor(), pool);
        }
        if room.max_resident > 1 {
            setup.schedule.share_prompts = SharePrompts::Off;
        }
        setup
    }
}

/// The device of a node. Its instances run their steps in the order in which they submit them.
#[derive(Default)]
pub struct Device {
    pub free_at: Cell<Duration>,
    /// The latest step, and the number of all.
    pub launches: Cell<Option<Launches>>,
    pub steps: Cell<u64>,
}

impl Device {
    /// Returns the number of steps with this one, which computes until `end`.
    pub fn begin_step(&self, end: Duration, launches: Option<Launches>) -> u64 {
        self.free_at.set(end);
        self.launches.set(launches);
        self.steps.set(self.steps.get() + 1);
        self.steps.get()
    }
}

impl Config {
    /// The most seats of a node that swaps, apart from the node itself.
    fn further_seats(&self) -> usize {
        self.paths.groups.as_ref().map_or(0, |groups| {
            let encoders = groups.models.iter().filter(|model| model.kind == Kind::Encoder).count();
            usize::from(groups.room.max_resident) + encoders - 1
        })
    }

    pub fn slots(&self) -> usize {
        self.instances + self.paths.swapping * self.further_seats()
    }

    /// The slots of the further seats of `node`.
    pub fn further_slots(&self, node: Slot) -> std::ops::Range<Slot> {
        let count = self.further_seats();
        let first = self.instances + node.min(self.paths.swapping) * self.further_seats();
        first..first + if self.paths.swaps(node) { count } else { 0 }
    }

    /// The slots of all seats of `node`, in the order of their numbers.
    pub fn seats_of(&self, node: Slot) -> impl Iterator<Item = Slot> + Clone + use<> {
        [node].into_iter().chain(self.further_slots(node))
    }

    /// The node of a slot, and the number of its seat there.
    pub fn place_of(&self, slot: Slot) -> (Slot, usize) {
        let further = |index: usize| (index / self.further_seats(), 1 + index % self.further_seats());
        slot.checked_sub(self.instances).map_or((slot, 0), further)
    }

    /// The model of this name, if the node of `slot` can keep it resident with others.
    pub fn resident(&self, slot: Slot, name: usize) -> Option<(&Resident, Room)> {
        let groups = self.paths.groups.as_ref().filter(|_| self.paths.swaps(self.place_of(slot).0))?;
        Some((&groups.models[name], groups.room))
    }

    /// Lets the nodes of a [small](Self::small) cluster that swap keep several of up to five models resident. The last may be
    /// an encoder. No pool is smaller than it would be without that.
    pub(crate) fn with_small_groups(mut self) -> Self {
        let rng = &mut ChaCha8Rng::seed_from_u64(self.seed ^ 0x6a09);
        let names = rng.random_range(2..=5);
        let has_encoder = rng.random_bool(0.5);
        let pool = u64::from(self.setup.cost.blocks) * self.setup.cost.block_bytes();
        let model = |name: usize| {
            let cost = CostModel { weight_bytes: rng.random_range(1..2 * pool), ..self.setup.cost.clone() };
            let kind = if rng.random_bool(0.7) { Kind::Elastic } else { Kind::Sized };
            let kind = if has_encoder && name + 1 == names { Kind::Encoder } else { kind };
            Resident { setup: Setup { cost, ..self.setup.clone() }, kind, load: self.paths.load }
        };
        let models = Vec::from_iter((0..names).map(model));
        let bytes = rng.random_range(3 * pool..8 * pool) + models.last().map_or(0, |last| last.setup.cost.weight_bytes);
        let room = Room { max_resident: rng.random_range(1 + u8::from(!has_encoder)..=3), bytes };
        self.paths.names = names;
        self.paths.groups = Some(Groups { room, models, first_listed: 0 });
        self
    }

    /// True if the request is for an encoder.
    pub fn is_encoded(&self, index: usize) -> bool {
        let groups = self.paths.groups.as_ref().filter(|_| self.jobs[index].model == 0);
        groups.is_some_and(|groups| groups.models[self.name_of(index)].kind == Kind::Encoder)
    }
}
