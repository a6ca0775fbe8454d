//! What a simulated instance prepares for its next step: the embeddings of images, and proposals.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_kv::step::CHOSEN;
use distkv_schedule::interface::Event;
use distkv_schedule::scheduler::Scheduler;
use distkv_schedule::sequence::SeqId;

use super::actions::{SimAction, Wake};
use super::requests::Clients;
use crate::config::Setup;

#[derive(Default)]
pub(super) struct Inputs {
    /// When the tower finishes each image that a sequence waits for.
    encoding: BTreeMap<(SeqId, usize), Duration>,
}

impl Inputs {
    /// Returns the news for the scheduler.
    pub fn prepare(
        &mut self,
        now: Duration,
        scheduler: &Scheduler,
        (setup, clients): (&Setup, &Clients),
        actions: &mut Vec<SimAction>,
    ) -> Vec<Event<'static>> {
        let mut events = Vec::new();
        let earlier = std::mem::take(&mut self.encoding);
        for s in scheduler.admitted().iter().filter(|_| setup.features.images.is_some()) {
            let Some(image) = s.next_image(setup.schedule.chunk_rows).filter(|image| s.images.ready() != Some(*image))
            else {
                continue;
            };
            let at = earlier.get(&(s.id, image)).copied().unwrap_or_else(|| {
                // An image takes as long as an empty step.
                let at = now + Duration::from_nanos(setup.cost.fixed_ns as u64);
                actions.push(SimAction::Wake { at, what: Wake::Encoded });
                at
            });
            match at <= now {
                true => events.push(Event::Image(s.id, Some(image))),
                false => drop(self.encoding.insert((s.id, image), at)),
            }
        }
        for s in scheduler.admitted().iter().filter(|s| setup.features.proposed_tokens > 0 && s.is_decoding()) {
            if let Some(tenant) =
                clients.tenant(s.id).filter(|_| s.tokens.last().is_some_and(|token| token & CHOSEN == 0))
            {
                let proposal = setup.features.proposal(tenant, &s.tokens.to_vec());
                events.push(match setup.features.head.is_some() && s.tokens.len() / 3 % 2 == 0 {
                    true => Event::Draft(s.id, proposal.len()),
                    false => Event::Proposal(s.id, proposal),
                });
            }
        }
        events
    }
}
