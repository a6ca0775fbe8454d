//! Baseline for the nccl transport: bare `ncclSend` and `ncclRecv`.

use std::time::Duration;

use anyhow::{Context, Error, Result};
use distkv_fabric::nccl::library::Id;
use distkv_fabric::nccl::pair::{self, Pair};

use super::backoff::Backoff;
use super::baseline::Baseline;
use super::side::Side;

/// Maximum sleep between polls; no event signals that a GPU copy has finished.
const POLL_INTERVAL: Duration = Duration::from_micros(50);

impl Baseline for Pair {
    fn name(&self) -> &'static str {
        "bare NCCL"
    }

    /// Nothing to allocate: the baseline reuses the transport's GPU buffers.
    fn reserve(&mut self, _: usize) {}

    fn send(&mut self, at: usize, size: usize) -> Result<()> {
        self.copy(at, size, true).map_err(Error::msg)
    }

    fn receive(&mut self, at: usize, size: usize) -> Result<()> {
        self.copy(at, size, false).map_err(Error::msg)?;
        let mut backoff = Backoff::new();
        while !self.is_done().map_err(Error::msg)? {
            backoff.after_poll(|timeout| {
                std::thread::sleep(timeout.min(POLL_INTERVAL));
                Ok(())
            })?;
        }
        Ok(())
    }
}

/// Creates the communicator on the measuring side and sends its unique ID to the peer.
pub(super) fn open(side: &mut Side, link: usize) -> Result<Pair> {
    let memory = side.gpu().context("NCCL baseline needs a GPU")?;
    let name = pair::unique_id(&*memory[0]).map_err(Error::msg)?;
    let digits: String = name.0.iter().map(|byte| format!("{byte:02x}")).collect();
    side.send_command(link, &format!("nccl {digits}"))?;
    side.poll_while_running(|| Pair::open(memory, name, false))?.map_err(Error::msg)
}

/// Joins the communicator on the peer side, given the unique ID in hex.
pub(super) fn join(side: &mut Side, digits: &str) -> Result<Pair> {
    let memory = side.gpu().context("NCCL baseline needs a GPU")?;
    let mut name = Id([0; 128]);
    for (i, byte) in name.0.iter_mut().enumerate() {
        *byte = u8::from_str_radix(digits.get(2 * i..2 * i + 2).context("NCCL unique ID is too short")?, 16)?;
    }
    side.poll_while_running(|| Pair::open(memory, name, true))?.map_err(Error::msg)
}
