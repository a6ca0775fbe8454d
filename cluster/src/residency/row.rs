//! What a [`Residency`] publishes in the ledger.

use std::time::Duration;

use super::{Model, Phase, Residency, Turn};
use crate::control::residency_row::{KnownModel, ResidencyRow, Stage, TurnRow};

/// A row has this many significant bits of the rate. An exact one would change, and be gossiped, at every opportunity for
/// minutes after the last request.
const RATE_BITS: u32 = 4;

impl Residency {
    /// By the model's latest load, unless the progress of this one shows that it takes longer.
    fn end_of_load(&self, model: usize, since: Duration) -> Duration {
        let by_progress = ((self.progressed - since) * 100).checked_div(self.outlook.0.progress.into());
        since + self.models[model].listed.load.max(by_progress.unwrap_or_default())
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
        let (stage, current, until) = match self.phase {
            Phase::Empty => (Stage::Empty, None, now),
            Phase::Loading { model, since } => (Stage::Loading, Some(model), self.end_of_load(model, since)),
            Phase::Serving { model, .. } if self.serving().is_none() => (Stage::Unloading, Some(model), now),
            Phase::Serving { model, until } => (Stage::Serving, Some(model), until),
            Phase::Closing(model) | Phase::Unloading(model) => (Stage::Unloading, Some(model), now),
        };
        let is_working = matches!(self.phase, Phase::Loading { .. } | Phase::Unloading(_));
        let due = if stage == Stage::Loading { until.max(self.progressed) } else { self.progressed };
        let turn = |turn: &Turn| TurnRow {
            model: position(turn.model).expect("only a listed model has a turn"),
            waiting: turn.tickets.len() as u32,
            opening_s: self.slow_opening(now, turn.model).map_or(0, |time| time.as_secs().min(u8::MAX.into()) as u8),
        };
        ResidencyRow {
            models: self.list.iter().map(|index| known((*index, &self.models[*index]))).collect(),
            stage: if self.is_asleep() { Stage::Asleep } else { stage },
            current: current.and_then(position),
            left_ms: ms(until.saturating_sub(now)),
            overdue_ms: if is_working { ms(now.saturating_sub(due)) } else { 0 },
            turns: self.turns.iter().map(turn).collect(),
            is_pinned: self.pinned().is_some(),
            is_needed: self.outlook.0.is_needed,
            is_retiring: self.is_retiring,
            lendable: self.outlook.0.lendable.unwrap_or_default(),
            hourly_requests: current.map_or(0, |model| advertised_rate(self.models[model].rate)),
            occupancy: (self.outlook.0.occupancy * 100.0).round() as u8,
            progress: if stage == Stage::Loading { self.outlook.0.progress } else { 0 },
        }
    }
}

/// Converts requests per second to requests per hour, rounded to [`RATE_BITS`].
fn advertised_rate(rate: f64) -> u32 {
    let hourly = rate * 3600.0;
    let step = f64::from(1u32 << (hourly as u32).max(1).ilog2().saturating_sub(RATE_BITS - 1));
    ((hourly / step).round() * step) as u32
}
