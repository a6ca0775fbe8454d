//! Decides what a node does with its device next: which residents it closes and unloads, and which model it loads.

use std::time::Duration;

use super::group::{Change, Group, Member};
use super::readings::Readings;
use super::{Files, Grant, LOAN_PATIENCE, ModelQueue, Phase, Refusal, Residency, ResidencyAction, Resident};

impl Residency {
    /// The residents that are not on their way out.
    pub(super) fn group(&self) -> Group {
        let member = |resident: &Resident| Member {
            model: resident.model,
            bytes: resident.bytes,
            is_pinned: self.is_pinned(resident),
            is_needed: resident.is_needed,
            rate: self.models[resident.model].rate,
        };
        let mut group = self.empty_group.clone();
        group.members.extend(self.residents.iter().filter(|resident| !resident.is_leaving()).map(member));
        group
    }

    pub(super) fn is_standing(&self, model: usize) -> bool {
        self.empty_group.is_standing(model)
    }

    /// The position of the turn that is next, with the state of its model's files.
    fn next_turn(&self, now: Duration) -> Option<(usize, Files)> {
        let position = self.turns.iter().position(|turn| self.slow_opening(now, turn.model).is_none())?;
        Some((position, self.models[self.turns[position].model].files))
    }

    /// Commits the node to a turn. A client that gives up now finds its model when it tries again.
    fn commit(&mut self, position: usize) {
        let turn = self.turns.remove(position).expect("the turn exists");
        self.turns.push_front(ModelQueue { is_firm: true, ..turn });
    }

    pub(super) fn advance(&mut self, now: Duration) {
        if self.is_draining {
            return;
        }
        for index in 0..self.residents.len() {
            self.admit_waiting(self.residents[index].model);
            self.residents[index].is_retiring = false;
        }
        for model in Vec::from_iter(self.turns.iter().map(|turn| turn.model)) {
            if let Some(pinned) = self.pinned_against(model) {
                self.refuse(|other| other == model, &Refusal::Pinned(pinned));
            }
        }
        let awaited = self.make_room(now);
        for index in 0..self.residents.len() {
            if !awaited.contains(&self.residents[index].model) {
                self.close_if_obsolete(now, index);
            }
        }
        if self.residents.iter().all(|resident| matches!(resident.phase, Phase::Serving { .. } | Phase::Closing)) {
            self.unload_or_load(now);
        }
        self.open_and_discard(now);
    }

    /// Closes the residents that are in the way of the next turn, once it is due. Returns those for whose loans it waits.
    fn make_room(&mut self, now: Duration) -> Vec<usize> {
        let Some((position, Files::Open)) = self.next_turn(now).filter(|_| self.loading().is_none()) else {
            return Vec::new();
        };
        let ModelQueue { model, since, .. } = self.turns[position];
        let change = self.group().change_for(model).unwrap_or_default();
        let leaving = Vec::from_iter(change.unloaded().filter_map(|model| self.position_of(model)));
        let stay = |index: &usize| match self.residents[*index] {
            // One that has to go anyway is not declined for its loans.
            Resident { phase: Phase::Serving { until }, outdated: None, .. } => until,
            _ => Duration::MAX,
        };
        let Some(until) = leaving.iter().map(stay).max().filter(|until| now >= *until) else { return Vec::new() };
        if self.strands_loans(&change) {
            let waits = now < since.max(until) + LOAN_PATIENCE;
            leaving.iter().for_each(|index| self.residents[*index].is_retiring = waits);
            if !waits {
                let group = self.group();
                let is_blocked = |model: &usize| group.change_for(*model).is_ok_and(|it| self.strands_loans(&it));
                let blocked = Vec::from_iter(self.turns.iter().map(|turn| turn.model).filter(is_blocked));
                self.refuse(|model| blocked.contains(&model), &Refusal::Needed);
            }
            return change.unloaded().collect();
        }
        leaving.into_iter().for_each(|index| self.close(index));
        // The residents that only shrink come back right after the newcomer.
        for model in change.shrunk.iter().rev().chain([&model]) {
            self.turn(now, *model);
            self.commit(self.turns.iter().position(|turn| turn.model == *model).expect("it has a turn"));
        }
        Vec::new()
    }

    /// True if the residents that `change` unloads have lent memory that fits nowhere else. Several cannot count on each other.
    fn strands_loans(&self, change: &Change) -> bool {
        let are_several = change.unloaded().count() > 1;
        let mut leaving = change.unloaded().filter_map(|model| self.resident(model));
        leaving.any(|it| if are_several { it.is_needed_with_neighbors } else { it.is_needed })
    }

    /// Closes a resident whose entry in the list has changed, or that has the wrong memory for the node's state of sleep.
    fn close_if_obsolete(&mut self, now: Duration, index: usize) {
        let Resident { phase: Phase::Serving { .. }, has_only_weights, outdated, is_needed_with_neighbors, .. } =
            self.residents[index]
        else {
            return;
        };
        if has_only_weights && self.is_half_awake && outdated.is_none() && !self.is_in_the_way(index) {
            return;
        }
        match self.asleep.or(outdated.map(|since| since + LOAN_PATIENCE)) {
            Some(until) if is_needed_with_neighbors && now < until => self.residents[index].is_retiring = true,
            None if !has_only_weights => {}
            _ => self.close(index),
        }
    }

    fn is_in_the_way(&self, index: usize) -> bool {
        let group = self.group();
        let model = self.residents[index].model;
        let changes = self.turns.iter().filter_map(|turn| group.change_for(turn.model).ok());
        changes.into_iter().any(|change| change.unloaded().any(|other| other == model))
    }

    fn close(&mut self, index: usize) {
        self.residents[index].phase = Phase::Closing;
        self.outputs.push_back(ResidencyAction::Close(self.residents[index].model));
    }

    /// The device does one of these at a time, and no load begins before the bytes that it gets are free.
    fn unload_or_load(&mut self, now: Duration) {
        let is_done = |it: &&mut Resident| it.is_leaving() && self.admitted.values().all(|model| *model != it.model);
        if let Some(resident) = self.residents.iter_mut().find(is_done) {
            resident.phase = Phase::Unloading;
            self.readings = Readings::start(now);
            return self.outputs.push_back(ResidencyAction::Unload(resident.model));
        }
        let Some((next, files)) = self.next_turn(now).filter(|_| !self.residents.iter().any(Resident::is_leaving))
        else {
            return;
        };
        let group = self.group();
        let can_load = |turn: &ModelQueue| {
            self.models[turn.model].files == Files::Open && group.change_for(turn.model).is_ok_and(|it| it.is_empty())
        };
        // An encoder whose bytes are reserved need not wait for the stay of another model.
        let passing = || self.turns.iter().position(|turn| self.is_standing(turn.model) && can_load(turn));
        let position =
            if can_load(&self.turns[next]) { Some(next) } else { passing().filter(|_| files == Files::Open) };
        if let Some(position) = position {
            self.load(now, position);
        }
    }

    fn load(&mut self, now: Duration, position: usize) {
        self.commit(position);
        let model = self.turns[0].model;
        let mut group = self.group();
        let next = self.turns.iter().filter(|turn| turn.is_firm || self.slow_opening(now, turn.model).is_none());
        let (bytes, partners) = group.divide(model, next.map(|turn| turn.model));
        // Their bytes would otherwise stay unused.
        self.turns.iter_mut().for_each(|turn| turn.is_firm |= partners.contains(&turn.model));
        let neighbors = group.counted().count() + partners.len();
        group.add(model, bytes);
        // The node's own row describes a model with KV, if the list has any.
        let first = usize::from(self.is_standing(model) && self.list.iter().any(|other| !self.is_standing(*other)));
        let seat = (first..).find(|seat| self.residents.iter().all(|it| it.seat != *seat)).expect("seats are numbered");
        let has_only_weights = self.is_half_awake;
        let unclaimed = group.unclaimed().max(0) as u64;
        self.residents.push(Resident {
            model,
            seat,
            bytes,
            phase: Phase::Loading { since: now },
            has_only_weights,
            outdated: self.models[model].has_changed.then_some(now),
            is_retiring: false,
            is_pinned: false,
            is_needed: false,
            is_needed_with_neighbors: false,
            occupancy: 0.0,
        });
        self.readings = Readings::start(now);
        let grant = Grant { seat, bytes, unclaimed, neighbors, has_only_weights };
        self.outputs.push_back(ResidencyAction::Load(model, grant));
    }

    fn open_and_discard(&mut self, now: Duration) {
        let next = self.next_turn(now).map(|(position, _)| self.turns[position].model);
        for model in self.turns.iter().map(|turn| turn.model) {
            if self.models[model].files == Files::Closed && (Some(model) == next || self.empty_group.is_standing(model))
            {
                self.models[model].files = Files::Opening { since: now, progressed: now, downloaded: 0 };
                self.models[model].has_changed = false;
                self.outputs.push_back(ResidencyAction::Open(model));
            }
        }
        let loading = self.loading().map(|(model, _)| model);
        for (index, model) in self.models.iter_mut().enumerate().filter(|(_, model)| model.files == Files::Open) {
            if loading != Some(index) && self.turns.iter().all(|turn| turn.model != index) {
                model.files = Files::Closed;
                self.outputs.push_back(ResidencyAction::Discard(index));
            }
        }
    }
}
