//! The invariants of a [`Residency`].

use std::collections::BTreeSet;

use distkv_error::Problem;

use super::{Files, Phase, Residency, Resident};
use crate::control::residency_row::Kind;

impl Residency {
    /// Checks what must hold between two inputs.
    pub fn check(&self) -> Result<(), Problem> {
        let ensure = |holds: bool, broken: &str| if holds { Ok(()) } else { Err(Problem::from(broken)) };
        let mut models = BTreeSet::new();
        let mut tickets = BTreeSet::from_iter(self.admitted.keys().copied());
        for turn in &self.turns {
            ensure(models.insert(turn.model), "a model has two turns")?;
            ensure(self.list.contains(&turn.model), "a model that is not listed has a turn")?;
            ensure(turn.is_firm || !turn.tickets.is_empty(), "a turn has outlasted its requests")?;
            ensure(turn.tickets.keys().all(|ticket| tickets.insert(*ticket)), "a request has two places")?;
            ensure(!self.admits(turn.model), "a model that takes requests has a turn")?;
        }
        let is_closed = self.is_draining || self.is_asleep() && !self.is_half_awake;
        ensure(self.turns.is_empty() || !is_closed, "a node that sleeps or drains has a turn")?;
        ensure(self.is_asleep() || !self.is_half_awake, "a node is half awake without having slept")?;
        let has_instance = |it: &Resident| matches!(it.phase, Phase::Serving { .. } | Phase::Closing);
        let is_resident = |model: &usize| self.resident(*model).is_some_and(has_instance);
        ensure(self.admitted.values().all(is_resident), "a request is admitted to a model that is not resident")?;
        let mut models = BTreeSet::new();
        let mut seats = BTreeSet::new();
        ensure(self.residents.iter().all(|it| models.insert(it.model)), "a model is resident twice")?;
        ensure(self.residents.iter().all(|it| seats.insert(it.seat)), "two models have one seat")?;
        ensure(
            self.residents.iter().filter(|it| !has_instance(it)).count() <= 1,
            "the device does two things at once",
        )?;
        let bytes: u64 = self.residents.iter().map(|resident| resident.bytes).sum();
        ensure(bytes <= self.room.bytes, "the residents hold more bytes than the device has")?;
        let with_kv = self.on_device().filter(|model| self.models[*model].listed.footprint.kind != Kind::Encoder);
        let with_kv = with_kv.filter(|model| self.resident(*model).is_some_and(|it| it.outdated.is_none()));
        ensure(with_kv.count() <= self.room.max_resident.into(), "too many models are resident")?;
        ensure(self.loading().is_none_or(|(model, _)| self.models[model].files == Files::Open), "a load has no files")
    }
}
