//! The cache of CUDA graphs for decode steps.

use std::collections::BTreeMap;

use crate::device::cuda::attention::short::Shares;
use crate::device::cuda::driver::{Graph, Stream};
use crate::device::{DeviceError, Result};
use crate::kv::rblock::InstanceId;

/// Largest batch size that is captured as a CUDA graph.
pub const MAX_RECORDED: usize = 512;
/// Maximum cache entries. As creditors come and go, some keys never recur.
const MAX_KINDS: usize = 256;

/// Steps with equal keys can share a CUDA graph.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kind {
    /// The [padded](padded_batch_size) batch size.
    pub rows: usize,
    /// The KV split of the short-context kernel, if the step uses it.
    pub shares: Option<Shares>,
    /// The creditors that hold KV of the step.
    pub creditors: Vec<InstanceId>,
}

enum Known {
    /// One such step has run eagerly, so lazy allocation and autotuning are done.
    Warm,
    Graph(Graph),
}

/// The captured CUDA graphs, and the key of the capture in progress.
#[derive(Default)]
pub struct Recorded {
    known: BTreeMap<Kind, Known>,
    recording: Option<Kind>,
}

/// The batch size of the CUDA graph that runs a decode step of `rows` rows.
pub fn padded(rows: usize) -> usize {
    match rows {
        0..=8 => rows.next_power_of_two(),
        9..=64 => rows.next_multiple_of(8),
        65..=256 => rows.next_multiple_of(32),
        _ => rows.next_multiple_of(64),
    }
}

impl Recorded {
    pub fn clear(&mut self) {
        self.known.clear();
    }

    /// Begins a step. Returns true if a CUDA graph was replayed. Otherwise the caller launches the kernels: eagerly the
    /// first time that `key` is seen, and into a capture the second time.
    pub fn begin(&mut self, stream: &Stream, kind: Kind) -> Result<bool> {
        match self.known.get(&kind) {
            Some(Known::Graph(graph)) => {
                stream.launch(graph)?;
                return Ok(true);
            }
            Some(Known::Warm) => {
                stream.begin_capture()?;
                self.recording = Some(kind);
            }
            None => {
                if self.known.len() >= MAX_KINDS {
                    // A graph's last launch may still be running.
                    stream.synchronize()?;
                    self.known.clear();
                }
                self.known.insert(kind, Known::Warm);
            }
        }
        Ok(false)
    }

    /// The batch size of the step being captured, if any.
    pub fn rows(&self) -> Option<usize> {
        self.recording.as_ref().map(|kind| kind.rows)
    }

    /// Ends a step. If it was being captured, launches and caches the graph. Returns `failure`, a kernel's error, if
    /// there is one.
    pub fn end(&mut self, stream: &Stream, refused: Option<DeviceError>) -> Result<()> {
        let Some(kind) = self.recording.take() else { return refused.map_or(Ok(()), Err) };
        let graph = stream.end_capture();
        if let Some(error) = refused {
            return Err(error);
        }
        let graph = graph?;
        stream.launch(&graph)?;
        self.known.insert(kind, Known::Graph(graph));
        Ok(())
    }
}
