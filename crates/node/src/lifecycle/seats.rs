//! The places for instances on a node's device. Loans, lanes and cached prefixes all refer to a ledger row, so each instance
//! needs a control plane. The first seat is the node itself, and the others start when they are first needed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use distkv_engine::node::NodeControl;

use crate::{Residence, Seat};

/// The longest wait of a new seat for the rows that its node has.
const JOIN_PATIENCE: Duration = Duration::from_secs(30);

pub struct Seats(Vec<NodeControl>);

/// How the residence sees a member.
pub fn of(member: &NodeControl) -> Seat {
    let publishing = member.clone();
    Seat { directory: member.directory().clone(), publish: Box::new(move |row| publishing.publish_seat(row)) }
}

impl Seats {
    pub fn new(node: NodeControl) -> Self {
        Self(vec![node])
    }

    /// The node comes last, so that it outlasts the others.
    pub fn all(&self) -> impl Iterator<Item = &NodeControl> {
        self.0.iter().rev()
    }

    pub async fn get(&mut self, number: usize, residence: &Residence) -> Result<NodeControl> {
        while self.0.len() <= number {
            let seat = self.0[0].add_seat().context("cannot make room for a further resident model")?;
            residence.add_seat(of(&seat));
            self.0.push(seat);
        }
        let node = self.0[0].view();
        let seat = self.0[number].view();
        let started = Instant::now();
        while number > 0 && !seat.knows_all_of(node) {
            ensure!(started.elapsed() < JOIN_PATIENCE, "the node's control plane does not answer");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Ok(self.0[number].clone())
    }
}
