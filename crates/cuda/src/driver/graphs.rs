//! The cache of CUDA graphs for decode steps.

use std::collections::{BTreeMap, BTreeSet};

use distkv_compute::device::{DeviceError, Result, StepKind};
use distkv_kv::rblock::InstanceId;

use crate::adapters::Adapted;
use crate::attention::short::KvSplit;
use crate::driver::{Graph, Stream};

/// Largest batch size that is captured as a CUDA graph.
pub const MAX_GRAPH_ROWS: usize = 512;
/// Maximum cached CUDA graphs. The cache key includes the creditors, so some keys never recur.
pub const MAX_GRAPHS: usize = 256;

/// Steps with equal keys can share a CUDA graph.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GraphKey {
    /// The [padded](padded_batch_size) batch size.
    pub rows: usize,
    /// The most rows of a sequence: more than 1 if proposed tokens are verified.
    pub seq_rows: usize,
    pub kind: StepKind,
    /// The step stores KV of the prediction head.
    pub has_next_tokens: bool,
    pub adapted: Adapted,
    pub shares_prefixes: bool,
    /// The KV split of the short-context kernel, if the step uses it.
    pub short_split: Option<KvSplit>,
    /// The creditors that hold KV of the step.
    pub creditors: Vec<InstanceId>,
    /// SMs that the step leaves to debtors' attention.
    pub free_sms: usize,
}

enum Entry {
    /// A step with this key has run without a CUDA graph, so lazy allocation and autotuning are done.
    Warm,
    Graph(Graph),
}

/// The captured CUDA graphs, and the key of the capture in progress.
#[derive(Default)]
pub struct GraphCache {
    entries: BTreeMap<GraphKey, Entry>,
    /// The entries that a full cache does not evict.
    kept: BTreeSet<GraphKey>,
    capturing: Option<GraphKey>,
}

/// The batch size of the CUDA graph that runs a decode step of `rows` rows.
pub fn padded_batch_size(rows: usize) -> usize {
    match rows {
        0..=8 => rows.next_power_of_two(),
        9..=64 => rows.next_multiple_of(8),
        65..=256 => rows.next_multiple_of(32),
        _ => rows.next_multiple_of(64),
    }
}

/// The batch sizes of all CUDA graphs, for steps of up to `max_rows` rows.
pub fn graph_batch_sizes(max_rows: usize) -> impl Iterator<Item = usize> {
    (1..=max_rows.min(MAX_GRAPH_ROWS)).filter(|&rows| padded_batch_size(rows) == rows)
}

impl GraphCache {
    pub fn clear(&mut self) {
        self.entries.clear();
    }

    /// Discards the graphs that use a lane.
    pub fn clear_remote(&mut self) {
        self.entries.retain(|key, _| key.creditors.is_empty());
    }

    /// Discards the graphs that read shared prefixes.
    pub fn clear_sharing(&mut self) {
        self.entries.retain(|key, _| !key.shares_prefixes);
    }

    /// The number of captured graphs.
    pub fn count(&self) -> usize {
        self.entries.values().filter(|entry| matches!(entry, Entry::Graph(_))).count()
    }

    /// Protects the present entries from eviction. They must leave room for others.
    pub fn keep(&mut self) {
        assert!(self.entries.len() < MAX_GRAPHS, "the kept graphs fill the cache");
        self.kept = self.entries.keys().cloned().collect();
    }

    /// Begins a step. Returns true if a CUDA graph was replayed. Otherwise the caller launches the kernels: eagerly the
    /// first time that `key` is seen, and into a capture the second time.
    pub fn begin(&mut self, stream: &Stream, key: GraphKey) -> Result<bool> {
        match self.entries.get(&key) {
            Some(Entry::Graph(graph)) => {
                stream.launch(graph)?;
                return Ok(true);
            }
            Some(Entry::Warm) => {
                stream.begin_capture()?;
                self.capturing = Some(key);
            }
            None => {
                if self.entries.len() >= MAX_GRAPHS {
                    // A graph's last launch may still be running.
                    stream.synchronize()?;
                    self.entries.retain(|key, _| self.kept.contains(key));
                }
                self.entries.insert(key, Entry::Warm);
            }
        }
        Ok(false)
    }

    /// The batch size of the step being captured, if any.
    pub fn capturing_rows(&self) -> Option<usize> {
        self.capturing.as_ref().map(|key| key.rows)
    }

    /// Ends a step. If it was being captured, launches and caches the graph. Returns `failure`, a kernel's error, if
    /// there is one.
    pub fn end(&mut self, stream: &Stream, failure: Option<DeviceError>) -> Result<()> {
        let Some(key) = self.capturing.take() else { return failure.map_or(Ok(()), Err) };
        let graph = stream.end_capture();
        if let Some(error) = failure {
            return Err(error);
        }
        let graph = graph?;
        stream.launch(&graph)?;
        self.entries.insert(key, Entry::Graph(graph));
        Ok(())
    }
}
