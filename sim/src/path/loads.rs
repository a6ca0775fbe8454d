//! The loads of a simulated node that swaps. The real [`Residency`] decides, and a load only takes time: the node's models
//! are the toy model under several names, and share one instance.

use std::time::Duration;

use distkv_cluster::control::residency_row::ResidencyRow;
use distkv_cluster::dispatch::message::Refusal;
use distkv_cluster::policy::routing::Load;
use distkv_cluster::residency::price::Pressure;
use distkv_cluster::residency::{self, Input, Listed, LoadFailed, Outlook, Residency, ResidencyAction};

use super::view::model_id;
use crate::config::Config;
use crate::network::Slot;

const TICK: Duration = Duration::from_millis(100);

/// What becomes of the loads that would end during a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadFault {
    Fail,
    /// They end with the fault. So does the opening of every other model's files.
    Hang,
}

pub(super) enum Decision {
    Admit,
    Refuse(Refusal),
}

#[derive(Clone, Copy)]
enum Work {
    /// Until the engine's requests have ended.
    Unloading,
    Loading {
        end: Duration,
    },
}

pub(super) struct Loads {
    residency: Residency,
    load: Duration,
    work: Option<Work>,
    /// The models whose files do not respond, each with the end of that.
    openings: Vec<(Duration, usize)>,
    /// With its end.
    pub fault: Option<(Duration, LoadFault)>,
    pub next_tick: Duration,
}

impl Loads {
    pub fn new(now: Duration, config: &Config, slot: Slot) -> Self {
        let (paths, load) = (&config.paths, config.paths.load);
        let listed = (0..paths.names).map(|name| Listed { id: model_id(0, name), load, is_always_resident: false });
        let mut residency = Residency::new(listed, paths.max_waiting);
        residency.handle(now, Input::Preload(slot % paths.names));
        Self { residency, load, work: None, openings: Vec::new(), fault: None, next_tick: now }
    }

    pub fn row(&self, now: Duration) -> ResidencyRow {
        self.residency.row(now)
    }

    pub fn longest_wait(&self, now: Duration) -> Option<Duration> {
        self.residency.waiting().map(|(.., since)| now - since).max()
    }

    /// Returns false if the request has to wait for its [decision](Self::poll).
    pub fn request(&mut self, now: Duration, ticket: u64, request: residency::Request) -> bool {
        self.residency.handle(now, Input::Request(ticket, request));
        self.residency.waiting().all(|(waiting, ..)| waiting != ticket)
    }

    pub fn release(&mut self, now: Duration, ticket: u64) {
        self.residency.handle(now, Input::Release(ticket));
    }

    pub fn tick(&mut self, now: Duration, load: Load, has_requests: bool) {
        self.next_tick = now + TICK;
        let fault = self.fault.filter(|(until, _)| now < *until).map(|(_, fault)| fault);
        let ended = match (self.work, fault) {
            (Some(Work::Unloading), _) if !has_requests => Some(Input::Unloaded(Duration::ZERO)),
            (Some(Work::Loading { end }), None) if end <= now => Some(Input::Loaded(Ok(()))),
            (Some(Work::Loading { end }), Some(LoadFault::Fail)) if end <= now => {
                Some(Input::Loaded(Err(LoadFailed("a planned fault".into()))))
            }
            _ => None,
        };
        self.work.take_if(|_| ended.is_some());
        let tick = Input::Tick(Outlook { occupancy: Pressure::new(&load, None).occupancy, ..Outlook::default() });
        let opened =
            self.openings.extract_if(.., |(end, _)| *end <= now).map(|(_, model)| Input::Opened(model, Ok(())));
        ended.into_iter().chain(opened).chain([tick]).for_each(|input| self.residency.handle(now, input));
    }

    pub fn poll(&mut self, now: Duration) -> Option<(u64, Decision)> {
        loop {
            match self.residency.poll_action()? {
                ResidencyAction::Admit(ticket) => return Some((ticket, Decision::Admit)),
                ResidencyAction::Refuse(ticket, refusal) => {
                    return Some((ticket, Decision::Refuse(Refusal::of_load(refusal, |model| model.to_string()))));
                }
                ResidencyAction::Open(model) => match self.fault.filter(|_| model % 2 == 1) {
                    Some((until, LoadFault::Hang)) if now < until => self.openings.push((until, model)),
                    _ => self.residency.handle(now, Input::Opened(model, Ok(()))),
                },
                ResidencyAction::Close | ResidencyAction::Discard(_) => {}
                ResidencyAction::Unload => self.work = Some(Work::Unloading),
                ResidencyAction::Load(_) => self.work = Some(Work::Loading { end: now + self.load }),
            }
        }
    }
}
