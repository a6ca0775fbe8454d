//! What a [`Residency`] publishes in the ledger.

use std::time::Duration;

use distkv_kv::rblock::NodeId;

use super::{Model, ModelQueue, Phase, Residency, Resident};
use crate::control::residency_row::{GroupRow, KnownModel, ResidencyRow, ResidentRow, Room, SeatRow, Stage, TurnRow};

/// A row has this many significant bits of the rate. An exact one would change, and be gossiped, at every opportunity for
/// minutes after the last request.
const RATE_BITS: u32 = 4;

impl Residency {
    /// By the model's latest load, unless the progress of this one shows that it takes longer.
    fn end_of_load(&self, model: usize, since: Duration) -> Duration {
        self.readings.earliest_end().unwrap_or_default().max(since + self.models[model].listed.load)
    }

    pub fn row(&self, now: Duration) -> ResidencyRow {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let position = |model: usize| self.list.iter().position(|listed| *listed == model).map(|at| at as u8);
        let known = |(index, model): (usize, &Model)| KnownModel {
            id: model.listed.id,
            load_ms: ms(model.listed.load),
            has_failed: model.failure.as_ref().is_some_and(|(until, _)| now < *until)
                || self.is_unresponsive(now, index),
        };
        let resident = |resident: &Resident| {
            let (stage, until) = match resident.phase {
                Phase::Loading { since } => (Stage::Loading, self.end_of_load(resident.model, since)),
                Phase::Serving { until } if resident.is_serving() => (Stage::Serving, until),
                _ => (Stage::Unloading, now),
            };
            Some(ResidentRow {
                model: position(resident.model)?,
                stage,
                // A seat that has not been seen yet has no instance either.
                seat: self.seats.get(resident.seat).map_or(Some(NodeId(0)), |seat| seat.member),
                bytes: resident.bytes,
                left_ms: ms(until.saturating_sub(now)),
                is_pinned: self.is_pinned(resident),
                is_needed: resident.is_needed,
                is_retiring: resident.is_retiring,
                hourly_requests: advertised_rate(self.models[resident.model].rate),
                occupancy: (resident.occupancy * 100.0).round() as u8,
            })
        };
        let due = match self.loading() {
            Some((model, since)) => self.end_of_load(model, since),
            None if self.residents.iter().any(|resident| resident.phase == Phase::Unloading) => {
                self.readings.advanced_at()
            }
            None => now,
        };
        let footprints = self.listed().map(|listed| listed.footprint).collect();
        let turn = |turn: &ModelQueue| TurnRow {
            model: position(turn.model).expect("only a listed model has a turn"),
            waiting: turn.tickets.len() as u32,
            opening_s: self.slow_opening(now, turn.model).map_or(0, |time| time.as_secs().min(u8::MAX.into()) as u8),
        };
        ResidencyRow {
            models: self.list.iter().map(|index| known((*index, &self.models[*index]))).collect(),
            group: (self.room != Room::FOR_ONE && self.can_hold_several())
                .then_some(GroupRow { room: self.room, footprints }),
            is_asleep: self.is_asleep(),
            residents: self.residents.iter().filter_map(resident).collect(),
            overdue_ms: ms(now.saturating_sub(due)),
            turns: self.turns.iter().map(turn).collect(),
            progress: if self.loading().is_some() { self.readings.percent() } else { 0 },
        }
    }

    /// The resident that a request for `model` waits for, with its stage and whether it is retiring.
    pub fn ahead_of(&self, model: usize) -> Option<(Stage, bool, usize)> {
        let change = self.group().change_for(model).unwrap_or_default();
        let working = self.residents.iter().find(|resident| !matches!(resident.phase, Phase::Serving { .. }));
        let resident = working.or_else(|| self.resident(change.unloaded().next()?))?;
        let stage = match resident.phase {
            Phase::Loading { .. } => Stage::Loading,
            _ if resident.is_serving() => Stage::Serving,
            _ => Stage::Unloading,
        };
        Some((stage, resident.is_retiring, resident.model))
    }

    /// What the seat with this number adds to its own row.
    pub fn seat_row(&self, seat: usize) -> SeatRow {
        SeatRow {
            is_retiring: self.residents.iter().any(|resident| resident.seat == seat && resident.is_retiring),
            lendable: self.seats.get(seat).map(|seat| seat.lendable).unwrap_or_default(),
        }
    }
}

/// Converts requests per second to requests per hour, rounded to [`RATE_BITS`].
fn advertised_rate(rate: f64) -> u32 {
    let hourly = rate * 3600.0;
    let step = f64::from(1u32 << (hourly as u32).max(1).ilog2().saturating_sub(RATE_BITS - 1));
    ((hourly / step).round() * step) as u32
}
