//! The simulator's timing model: step time from batch rows and attended keys, transfer time from bytes. A few devices
//! are built in; measured ones are read from JSON files with the same fields.

mod presets;

use distkv_cluster::control::cost::Sizes;
use distkv_cluster::control::row::Tier;
use distkv_error::Problem;
use distkv_kv::groups::{LocalGroups, Windows};
use distkv_kv::rblock::{KvDtype, KvShape};
use serde::{Deserialize, Serialize};

/// The latency of a small all-reduce over NVLink by NCCL's own model (its `src/graph/tuning.cc`). vLLM's own kernel takes
/// about a third of that (its pull request 24111).
const ALL_REDUCE_NS: f64 = 15e3;
/// A kernel that does next to nothing, in a CUDA graph; an assumption.
pub const LAUNCH_NS: f64 = 2e3;
/// What splitting a chunk's keys adds to a layer: the start of each SM's work items, and the merge. An estimate from the
/// [plan's rule](distkv_kv::plan::SplitRule::DEFAULT), which splits from about [`SPLIT_KEYS`] on.
const SPLIT_NS: f64 = 10e3;
const SPLIT_KEYS: u64 = 1024;
/// The time of attention that is mostly padding, relative to `pair_ns`, which holds at a GPU's power limit. An H200 with 8 busy
/// SMs computes 5.4 TFLOP/s on each, and 4.3 with all of them busy.
const UNTHROTTLED: f64 = 0.8;

/// Performance parameters of one instance's device, model and network links. Times and bytes are those of
/// the whole model on one device; links are those of one device.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CostModel {
    /// Display name.
    pub name: String,
    /// Where the figures come from.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub source: String,
    /// `device` for a GPU or `host` for CPUs. It selects the scheduler's defaults and the formula for a step's time.
    #[serde(default = "default_tier")]
    pub tier: Tier,
    /// Pipeline stages per instance, each a device with an equal share of the layers.
    #[serde(default = "default_stages")]
    pub stages: u32,
    /// The devices of one stage. The other fields describe them together.
    #[serde(default = "default_stages")]
    pub ranks: u32,
    /// The latency in ns of an all-reduce within a host, for the tensor sizes that are derived from this model.
    #[serde(default = "default_all_reduce_ns")]
    pub all_reduce_ns: f64,
    /// Model layers; each needs one round trip to the creditors.
    pub layers: u32,
    /// Tokens per rBlock.
    pub block_tokens: u32,
    /// Pool size per instance, in rBlocks.
    pub blocks: u32,
    /// Size of the weights, which [`with_stages`](Self::with_stages) needs; 0 if unknown.
    #[serde(default)]
    pub weight_bytes: u64,
    /// KV cache bytes per token.
    pub token_bytes: u64,
    /// The size of a sequence's recurrent state.
    #[serde(default, skip_serializing_if = "is_default")]
    pub state_bytes: u64,
    /// Attention query bytes per batch row, over all layers. A partial attention result has the same size.
    pub query_bytes: u64,
    /// Minimum step time in ns: the time to read the weights once.
    pub fixed_ns: f64,
    /// Non-attention compute per batch row in ns. A step takes the greater of `fixed_ns` and `row_ns` times its rows
    /// on a GPU, and their sum on CPUs.
    pub row_ns: f64,
    /// A GPU's step takes the root of the sum of their squares instead, because reading and computing overlap imperfectly.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_gradual: bool,
    /// Set if a step reads only the experts that its rows select. `fixed_ns` is then for one row.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub experts: Option<ExpertCost>,
    /// Further time in ns for each row from which a token is sampled: its logits, and its sequence's windows or state.
    #[serde(default)]
    pub logit_ns: f64,
    /// Time in ns to read one key, over all layers.
    pub key_ns: f64,
    /// Compute per query-key pair in ns. It dominates in prefill, where many rows share each key read.
    pub pair_ns: f64,
    /// Set for a GPU: attention takes as long for a chunk's rows as for the next multiple of this many. They fill a query
    /// tile or, if the GPU does not split keys, a tile for each SM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attention_rows: Option<u32>,
    /// Instances per host; instances with consecutive indices share a host.
    pub host_instances: u32,
    /// Round-trip time in ns between hosts for one layer's query and partial result, excluding attention compute.
    pub layer_rtt_ns: f64,
    /// Like `layer_rtt_ns`, but within a host.
    pub host_layer_rtt_ns: f64,
    /// One-way latency of a control message in ns.
    pub control_ns: f64,
    /// An instance's total bandwidth to other hosts, in bytes per second and direction.
    pub link_bytes_s: f64,
    /// Like `link_bytes_s`, but within a host.
    pub host_link_bytes_s: f64,
    /// Bandwidth between a GPU and its host memory, in bytes per second and direction.
    #[serde(default = "default_bus_bytes_s")]
    pub bus_bytes_s: f64,
    /// Bandwidth of the disk tier, shared by reads and writes.
    #[serde(default = "default_disk_bytes_s")]
    pub disk_bytes_s: f64,
    /// How many times longer attention takes on the CPU, which serves decode steps over KV in the host tier.
    #[serde(default = "default_cpu_slowdown")]
    pub cpu_slowdown: f64,
    /// Ratio of a query's real wait for a busy creditor to the [estimate](super::launches); 0 if queries never wait.
    #[serde(default = "default_launch_wait")]
    pub launch_wait: f64,
    /// Most batch rows for which a layer's GEMMs are a single launch.
    #[serde(default = "default_chain_rows")]
    pub chain_rows: u32,
    /// Fraction of the SMs that a creditor's own steps leave to its debtors' queries.
    #[serde(default)]
    pub reserved_sms: f64,
    /// How many times its share of the memory bandwidth an SM can draw.
    #[serde(default = "default_sm_bandwidth_boost")]
    pub sm_bandwidth_boost: f64,
    /// Set for a model with sparse attention. `token_bytes`, `key_ns` and `pair_ns` then refer to its latents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sparse: Option<Indexer>,
}

/// The routed experts. Rows are taken to select them uniformly.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExpertCost {
    /// Time in ns to read all of them.
    pub all_ns: f64,
    /// The part of them that one row selects.
    pub selected_share: f64,
}

impl ExpertCost {
    fn divided(self, devices: f64) -> Self {
        Self { all_ns: self.all_ns / devices, ..self }
    }

    /// The time to read the experts that `rows` rows select, less the time for the first row's experts.
    fn further_ns(self, rows: usize) -> f64 {
        let unselected = 1.0 - self.selected_share;
        self.all_ns * (unselected - unselected.powf(rows.max(1) as f64))
    }
}

/// The indexer of a model with sparse attention.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Indexer {
    /// The most keys that a row attends to.
    pub top_k: usize,
    /// The rBlocks whose index keys fill one rBlock.
    pub span: usize,
    /// Time in ns to read one index key, over all layers.
    pub key_ns: f64,
    /// Time in ns to score one key for one row.
    pub pair_ns: f64,
}

impl Indexer {
    fn divided(self, devices: f64) -> Self {
        Self { key_ns: self.key_ns / devices, pair_ns: self.pair_ns / devices, ..self }
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn default_tier() -> Tier {
    Tier::Device
}

fn default_stages() -> u32 {
    1
}

fn default_all_reduce_ns() -> f64 {
    ALL_REDUCE_NS
}

fn default_launch_wait() -> f64 {
    1.0
}

/// The GEMM chain with 16-bit weights, which only Hopper has.
fn default_chain_rows() -> u32 {
    16
}

/// 64 bytes per clock against an H200's 34 GB/s per SM; an assumption.
fn default_sm_bandwidth_boost() -> f64 {
    3.0
}

/// PCIe 5.0 x16.
fn default_bus_bytes_s() -> f64 {
    55e9
}

/// One NVMe drive; an assumption.
fn default_disk_bytes_s() -> f64 {
    5e9
}

/// Eight threads compared with an H200 (`benches/host_tier`).
fn default_cpu_slowdown() -> f64 {
    140.0
}

impl CostModel {
    pub fn check(&self) -> Result<(), Problem> {
        let Self { layer_rtt_ns, host_layer_rtt_ns, .. } = self;
        let times = [self.fixed_ns, self.row_ns, self.logit_ns, self.key_ns, self.pair_ns, self.control_ns];
        let times = [&times[..], &[*layer_rtt_ns, *host_layer_rtt_ns, self.all_reduce_ns]].concat();
        if times.iter().any(|ns| !ns.is_finite() || *ns < 0.0) || self.fixed_ns < 1.0 {
            return Err("all *_ns times must be finite and non-negative, and fixed_ns must be at least 1".into());
        }
        if [self.link_bytes_s, self.host_link_bytes_s].iter().any(|rate| !rate.is_finite() || *rate <= 0.0) {
            return Err("link_bytes_s and host_link_bytes_s must be positive".into());
        }
        if [self.bus_bytes_s, self.disk_bytes_s, self.cpu_slowdown].iter().any(|rate| !rate.is_finite() || *rate <= 0.0)
        {
            return Err("bus_bytes_s, disk_bytes_s and cpu_slowdown must be positive".into());
        }
        if !(0.0..=100.0).contains(&self.launch_wait) || !(1.0..=100.0).contains(&self.sm_bandwidth_boost) {
            return Err("launch_wait must be from 0 to 100, and sm_bandwidth_boost from 1 to 100".into());
        }
        if !(0.0..=0.5).contains(&self.reserved_sms) {
            return Err("reserved_sms must be from 0 to 0.5".into());
        }
        let is_time = |ns: f64| ns.is_finite() && ns >= 0.0;
        let is_valid =
            |it: Indexer| it.top_k > 0 && (1..=4096).contains(&it.span) && is_time(it.key_ns) && is_time(it.pair_ns);
        if !self.sparse.is_none_or(is_valid) {
            return Err(
                "sparse needs a top_k of at least 1, a span from 1 to 4096, and finite, non-negative times".into()
            );
        }
        if !self.experts.is_none_or(|it| is_time(it.all_ns) && (0.0..=1.0).contains(&it.selected_share)) {
            return Err("experts needs a finite, non-negative all_ns, and a selected_share from 0 to 1".into());
        }
        if self.attention_rows == Some(0) {
            return Err("attention_rows must be at least 1".into());
        }
        if self.host_instances == 0 || !(1..=4096).contains(&self.ranks) {
            return Err("host_instances must be at least 1, and ranks from 1 to 4096".into());
        }
        if self.blocks < 4 || self.blocks >= 1 << 30 || !(1..=4096).contains(&self.block_tokens) || self.layers == 0 {
            return Err("blocks must be at least 4 and below 2^30, block_tokens 1 to 4096, layers at least 1".into());
        }
        if !(1..=self.layers).contains(&self.stages) {
            return Err(Problem(format!("stages must be from 1 to the model's {} layers", self.layers)));
        }
        Ok(())
    }

    /// The same model on `stages` devices per instance. The pool gets all the memory that the weights leave.
    pub fn with_stages(&self, stages: u32) -> Result<Self, Problem> {
        if stages == self.stages {
            return Ok(self.clone());
        }
        Self { stages, ..self.clone() }.check()?;
        if self.weight_bytes == 0 || self.token_bytes == 0 {
            return Err("the cost model needs weight_bytes and token_bytes to size the pool".into());
        }
        let weights = self.weight_bytes as f64;
        let block = self.token_bytes as f64 * f64::from(self.block_tokens);
        let device = (weights + block * f64::from(self.blocks)) / f64::from(self.stages);
        let least = ((weights + 4.0 * block) / device).ceil();
        if f64::from(stages) < least {
            return Err(Problem(format!("{} needs at least {least} stages to fit", self.name)));
        }
        let blocks = ((device * f64::from(stages) - weights) / block) as u32;
        let host_instances = (self.host_instances.saturating_mul(self.stages) / stages).max(1);
        let cost = Self { stages, blocks, host_instances, ..self.clone() };
        cost.check().map(|()| cost)
    }

    /// One stage's share of the layers, times and bytes.
    pub fn of_stage(&self) -> Self {
        let n = f64::from(self.stages);
        Self {
            layers: self.layers.div_ceil(self.stages),
            token_bytes: self.token_bytes.div_ceil(self.stages.into()),
            state_bytes: self.state_bytes.div_ceil(self.stages.into()),
            query_bytes: self.query_bytes.div_ceil(self.stages.into()),
            fixed_ns: self.fixed_ns / n,
            row_ns: self.row_ns / n,
            logit_ns: self.logit_ns / n,
            key_ns: self.key_ns / n,
            pair_ns: self.pair_ns / n,
            sparse: self.sparse.map(|indexer| indexer.divided(n)),
            experts: self.experts.map(|experts| experts.divided(n)),
            ..self.clone()
        }
    }

    /// Time in ns to pass the hidden states of `rows` rows, each as large as a layer's query, to the next stage. An
    /// instance that does not share its host may span several, so its hops take the network.
    pub fn hop_ns(&self, rows: usize) -> f64 {
        let (rtt_ns, bytes_s) = match self.host_instances {
            1 => (self.layer_rtt_ns, self.link_bytes_s),
            _ => (self.host_layer_rtt_ns, self.host_link_bytes_s),
        };
        rtt_ns / 2.0 + rows as f64 * self.query_bytes as f64 / f64::from(self.layers) / bytes_s * 1e9
    }

    /// Models `n` instances as one tensor-parallel instance. They divide the weights and all work, and the memory that
    /// the divided weights free becomes KV.
    ///
    /// Each layer adds two all-reduces of the hidden states, which are as large as its queries. Within a host, each takes
    /// `all_reduce_ns` plus the time of its bytes on the link. For a 70B model on eight H100s, that is a fifth of a
    /// prefill, as TokenWeave has measured (arXiv 2505.11329).
    pub fn tensor_parallel(&self, n: u32) -> Self {
        let freed = u64::from(n.max(1) - 1) * self.weight_bytes / self.block_bytes().max(1);
        let blocks = u64::from(self.blocks) * u64::from(n.max(1)) + freed;
        let ranks = self.ranks * n.max(1);
        let (latency_ns, row_ns) = self.all_reduces_ns(n, self.query_bytes);
        let n = f64::from(n.max(1));
        Self {
            blocks: u32::try_from(blocks).unwrap_or(u32::MAX),
            ranks,
            fixed_ns: self.fixed_ns / n + latency_ns,
            row_ns: self.row_ns / n + row_ns,
            logit_ns: self.logit_ns / n,
            key_ns: self.key_ns / n,
            pair_ns: self.pair_ns / n,
            sparse: self.sparse.map(|indexer| indexer.divided(n)),
            experts: self.experts.map(|experts| experts.divided(n)),
            bus_bytes_s: self.bus_bytes_s * n,
            disk_bytes_s: self.disk_bytes_s * n,
            ..self.clone()
        }
    }

    /// The network of instances that each have `n` of a host's devices, and their adapters.
    pub fn with_links_of(self, n: u32) -> Self {
        Self {
            link_bytes_s: f64::from(n) * self.link_bytes_s,
            host_instances: (self.host_instances / n).max(1),
            ..self
        }
    }

    /// What the all-reduces of `n` devices add to a step, and to a row whose hidden states have `bytes` in all layers.
    pub fn all_reduces_ns(&self, n: u32, bytes: u64) -> (f64, f64) {
        let hosts = f64::from(n.max(1).div_ceil(self.host_instances));
        let n = f64::from(n.max(1));
        // A ring sends each byte almost twice. A switch that adds the parts itself needs little more than once.
        let sent = |members: f64| (2.0 * (members - 1.0) / members).min(1.0 + 1.0 / members);
        let per_host = n / hosts;
        let byte_s = sent(per_host) / self.host_link_bytes_s + sent(hosts) / per_host / self.link_bytes_s;
        let latency_ns = self.all_reduce_ns * f64::from(n > hosts) + self.layer_rtt_ns * f64::from(hosts > 1.0);
        (2.0 * f64::from(self.layers) * latency_ns, 2.0 * bytes as f64 * byte_s * 1e9)
    }

    /// The same memory, divided into rBlocks of `block_tokens`.
    pub fn with_block_tokens(&self, block_tokens: u32) -> Self {
        let blocks = u64::from(self.blocks) * u64::from(self.block_tokens) / u64::from(block_tokens.max(1));
        Self { block_tokens, blocks: u32::try_from(blocks).unwrap_or(u32::MAX), ..self.clone() }
    }

    /// A KV shape with about `token_bytes` per token, from which the product's cost model derives transfer times.
    pub fn sizes(&self) -> Sizes {
        let Self { block_tokens, layers, token_bytes, query_bytes, .. } = *self;
        Sizes { block_tokens, layers, token_bytes, query_bytes, top_k: self.sparse.map(|indexer| indexer.top_k) }
    }

    pub fn shape(&self) -> KvShape {
        let layers = self.layers.min(4096);
        let elements = (self.token_bytes / (4 * u64::from(layers))).clamp(8, 128 << 10) as u32;
        let kv_heads = elements.div_ceil(128);
        KvShape {
            layers,
            kv_heads,
            head_dim: elements / kv_heads,
            block_tokens: self.block_tokens,
            dtype: KvDtype::Bf16,
        }
    }

    pub fn block_bytes(&self) -> u64 {
        self.token_bytes * u64::from(self.block_tokens)
    }

    /// Non-attention time in ns of a step with `rows` batch rows.
    pub fn rows_ns(&self, rows: usize) -> f64 {
        let read_ns = self.fixed_ns + self.experts.map_or(0.0, |experts| experts.further_ns(rows));
        match self.tier {
            Tier::Device if self.is_gradual => read_ns.hypot(self.row_ns * rows as f64),
            Tier::Device => read_ns.max(self.row_ns * rows as f64),
            Tier::Host => read_ns + self.row_ns * rows as f64,
        }
    }

    pub fn logits_ns(&self, rows: usize) -> f64 {
        self.logit_ns * rows as f64
    }

    /// The host of the simulated node with index `slot`.
    pub fn host(&self, slot: usize) -> usize {
        slot / self.host_instances as usize
    }

    /// Total round-trip time in ns over all layers to a creditor, excluding attention.
    pub fn exchanges_ns(&self, same_host: bool) -> f64 {
        f64::from(self.layers) * if same_host { self.host_layer_rtt_ns } else { self.layer_rtt_ns }
    }

    /// Time in ns to transfer `bytes` between two hosts.
    pub fn wire_ns(&self, bytes: u64) -> f64 {
        bytes as f64 / self.link_bytes_s * 1e9
    }

    /// Attention time in ns for `rows` query tokens of one sequence over `keys` keys.
    pub fn attention_ns(&self, rows: usize, keys: u64) -> f64 {
        let tile = self.attention_rows.filter(|_| rows > 1);
        let padded = rows.next_multiple_of(tile.unwrap_or(1) as usize);
        let pair_ns = if 2 * rows <= padded { UNTHROTTLED * self.pair_ns } else { self.pair_ns };
        self.key_ns.max(pair_ns * padded as f64) * keys as f64
    }

    /// What splitting such a sequence's keys adds. The sequences of a step share one merge, so only the largest counts.
    pub fn split_ns(&self, rows: usize, keys: u64) -> f64 {
        let is_split = self.attention_rows.is_some() && rows > 1 && keys > SPLIT_KEYS;
        if is_split { SPLIT_NS * f64::from(self.layers) } else { 0.0 }
    }

    /// The part of `keys` of a sequence's `context` tokens that a row attends to. A selection is taken to be uniform.
    pub fn selected(&self, keys: u64, context: u32) -> u64 {
        self.sparse.map_or(keys, |indexer| (keys * indexer.top_k as u64).div_ceil(context.into()).min(keys))
    }

    /// The time in ns in which the debtor selects the keys of `rows` query tokens.
    pub fn indexer_ns(&self, rows: usize, context: u32) -> f64 {
        self.sparse.map_or(0.0, |indexer| indexer.key_ns.max(indexer.pair_ns * rows as f64) * f64::from(context))
    }

    pub fn local_groups(&self) -> LocalGroups {
        let state = self.state_bytes.div_ceil(self.block_bytes().max(1)) as usize;
        LocalGroups::new(Windows::default(), (state > 0).then_some(state), self.sparse.map(|indexer| indexer.span))
    }

    /// The least device time in ns in which the first `tokens` tokens of a request with `prompt` prompt tokens can be
    /// computed: in batches so large that reading the weights is free, and without exchanges.
    pub fn work_ns(&self, prompt: u32, tokens: u32) -> f64 {
        let prefilled = f64::from(prompt.min(tokens));
        let tokens = f64::from(tokens);
        let pairs = |tokens: f64| tokens * tokens / 2.0;
        let top_k = self.sparse.map_or(f64::INFINITY, |indexer| indexer.top_k as f64);
        let attended = |tokens: f64| pairs(tokens) - pairs((tokens - top_k).max(0.0));
        let indexer_ns = |it: Indexer| it.pair_ns * pairs(prefilled) + it.key_ns * (pairs(tokens) - pairs(prefilled));
        let decode_ns = self.logit_ns * (tokens - prefilled) + self.key_ns * (attended(tokens) - attended(prefilled));
        self.row_ns * tokens + self.pair_ns * attended(prefilled) + decode_ns + self.sparse.map_or(0.0, indexer_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn presets_are_valid_and_round_trip() {
        for name in ["a100", "a100-13b", "a100-70b", "h200", "h100-32b"] {
            let cost = CostModel::preset(name).unwrap();
            cost.check().unwrap();
            assert_eq!(cost.shape().block_bytes() as u64, cost.block_bytes());
            let text = serde_json::to_string(&cost).unwrap();
            assert_eq!(serde_json::from_str::<CostModel>(&text).unwrap(), cost);
        }
        assert!(CostModel { reserved_sms: 1.0, ..CostModel::small(8) }.check().is_err());
        assert!(CostModel::preset("abacus").is_none());
        assert!(CostModel { key_ns: f64::NAN, ..CostModel::small(8) }.check().is_err());
    }

    /// The preset's `pair_ns` was measured with all SMs busy.
    #[test]
    fn attention_takes_as_long_as_the_busiest_sm_of_its_plan() {
        use distkv_kv::plan::{AttentionPlan, Geometry, QueryTiles, SplitRule, TileShape};
        use distkv_kv::rblock::KvRun;
        use distkv_kv::step::AttnSeq;

        let tile = TileShape { pairs: 128, keys: 128 };
        let geometry = Geometry { group: 4, kv_heads: 8, key_bytes: 512, tile, workers: 132 };
        let runs: Vec<_> = (0..1 << 16).map(|block| KvRun { block, position: 16 * block, tokens: 16 }).collect();
        let h200 = CostModel::preset("h200").unwrap();
        let tile_ns = h200.pair_ns * f64::from(tile.keys * tile.pairs / 4 * 132 / 8);
        let mut wrong = Vec::new();
        for (rule, attention_rows) in
            [(SplitRule::DEFAULT, h200.attention_rows), (SplitRule::DEFAULT.whole(), Some(512))]
        {
            for keys in [16_000, 150_000, 1_000_000] {
                for rows in [20, 32, 33, 100, 512, 600, 4096].into_iter().filter(|rows| 16 * rows < keys) {
                    let seq = AttnSeq { row: 0, rows, position: keys - rows, run: 0, runs: keys / 16 };
                    let mut tiles = QueryTiles::default();
                    tiles.add_sequence(&geometry, seq, &runs, 16, None);
                    let mut plan = AttentionPlan::default();
                    plan.update(&geometry, rule, &tiles);
                    let busy = plan.loads().iter().filter(|load| **load > 0).count();
                    let tile_ns = if 2 * busy <= 132 { UNTHROTTLED * tile_ns } else { tile_ns };
                    // The loads include the start of the work items, which is the other half.
                    let merge_ns = if plan.merges().is_empty() { 0.0 } else { SPLIT_NS / 2.0 * f64::from(h200.layers) };
                    let planned_ns = tile_ns * f64::from(*plan.loads().iter().max().unwrap()) + merge_ns;
                    let cost = CostModel { attention_rows, ..h200.clone() };
                    let charged_ns =
                        cost.attention_ns(rows as usize, keys.into()) + cost.split_ns(rows as usize, keys.into());
                    let ratio = charged_ns / planned_ns;
                    if !(0.9..1.15).contains(&ratio) {
                        wrong.push((rows, keys, attention_rows, ratio));
                    }
                }
            }
        }
        assert_eq!(wrong, []);
    }

    #[test]
    fn a_cost_file_without_the_optional_fields_gets_their_defaults() {
        let cost = CostModel::preset("h200").unwrap();
        let mut file = serde_json::to_value(&cost).unwrap();
        let waits = ["launch_wait", "chain_rows", "reserved_sms", "sm_bandwidth_boost"];
        for field in
            ["tier", "stages", "logit_ns", "bus_bytes_s", "disk_bytes_s", "cpu_slowdown"].into_iter().chain(waits)
        {
            file.as_object_mut().unwrap().remove(field).unwrap();
        }
        assert_eq!(serde_json::from_value::<CostModel>(file).unwrap(), cost);
    }

    #[test]
    fn the_70b_cost_file_is_the_preset() {
        let file: CostModel = serde_json::from_str(include_str!("../../../benches/cost/a100-70b.json")).unwrap();
        assert_eq!(CostModel { source: file.source.clone(), ..CostModel::preset("a100-70b").unwrap() }, file);
    }

    #[test]
    fn the_pool_gets_the_memory_that_the_weights_leave_on_all_stages() {
        let cost = CostModel::preset("a100-70b").unwrap();
        let [two, eight] = [2, 8].map(|stages| cost.with_stages(stages).unwrap());
        // 72 GB per device, less 138 GB, in rBlocks of 5 MiB.
        assert_eq!([two.blocks, eight.blocks], [1144, 83_541]);
        assert_eq!([two.host_instances, eight.host_instances], [4, 1]);
        assert_eq!(cost.with_stages(1).unwrap_err(), "a100-70b needs at least 2 stages to fit".into());
        assert!([0, 81].iter().all(|&stages| cost.with_stages(stages).unwrap_err().to_string().contains("80 layers")));
        assert!(CostModel::small(8).with_stages(2).unwrap_err().to_string().contains("weight_bytes"));
    }

    #[test]
    fn tensor_parallelism_turns_divided_weights_into_kv_and_costs_what_was_published() {
        let one = CostModel::preset("h100-32b").unwrap();
        assert_eq!(one.tensor_parallel(1), one);
        // A second GPU adds its own pool, and 65.5 GB in rBlocks of 4 MiB.
        assert_eq!(one.tensor_parallel(2).blocks, 2 * 2500 + 15_616);
        // Llama-3.3-70B at the same rate of FLOPs. Published: up to 23% of a prefill is communication.
        let large = CostModel { layers: 80, query_bytes: 1280 << 10, row_ns: one.row_ns * 70.0 / 32.0, ..one };
        let communication = |n: u32| 1.0 - large.row_ns / f64::from(n) / large.tensor_parallel(n).row_ns;
        assert!((0.18..0.23).contains(&communication(8)), "{}", communication(8));
        assert!(communication(2) < communication(8) && communication(8) < communication(32));
    }
}
