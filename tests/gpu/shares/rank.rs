//! A rank's process. It reads its [`Job`] and then the NCCL id from standard input, as lines of JSON.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use distkv_compute::device::{DeviceError, SampleRequest, SampledToken, Sampling, StepInput};
use distkv_cuda::driver::launch_log::{self, LaunchLog};
use distkv_cuda::{CudaDevice, CudaOptions, Element, Feature, Features, GraphPeers, GraphState};
use distkv_engine::engine::by_hand::ByHand;
use distkv_engine::self_test::step::{BLOCK_TOKENS, Step};
use distkv_kv::groups::LocalGroups;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvDtype;
use distkv_model::hook::LocalOnly;
use distkv_model::load::{self, ModelFiles};
use distkv_model::sampler::{Sampler, SamplingParams};
use distkv_model::share::{Division, Layout, Nccl, NcclHandle, Partition, Share, check_nccl};
use distkv_model::transformer::Transformer;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::models::condition;

/// The argument that makes `gpu_check` a rank.
pub const OPTION: &str = "--rank";
/// The prefix of a rank's answers on standard output.
pub const ANSWER: &str = "answer: ";

const MAX_ROWS: usize = 48;
const SEQUENCES: usize = 3;
/// The most tokens of a sequence.
const LENGTH: usize = 2 * BLOCK_TOKENS;
/// How long a rank waits for a peer that will not come.
const PATIENCE: Duration = Duration::from_millis(500);
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);
const ABORT_REASON: &str = "rank 0 hangs";

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Task {
    /// Answers with the rank's columns of the logits of [`steps`].
    Logits,
    /// Likewise, without CUDA graphs.
    Eager,
    /// Runs decode steps until their graph is captured, and then stops.
    Hang,
    /// Runs one step more than `Hang`, aborts, and answers with the time that this took.
    Abort,
    /// Runs the node's check of NCCL, without a model.
    Check,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Job {
    pub gpu: usize,
    /// The model's files.
    pub folder: PathBuf,
    pub is_f16: bool,
    /// Tensor-parallel and pipeline-parallel size.
    pub layout: (usize, usize),
    /// Ranks divide the tokens of a KV head as far as this, and the queries of latent attention if it is above 1.
    pub most_token_ranks: usize,
    pub index: usize,
    pub task: Task,
}

impl Job {
    fn layout(&self) -> Layout {
        Layout { tensor: self.layout.0, pipeline: self.layout.1 }
    }

    /// Returns the first rank's NCCL id, which is `own` there.
    fn exchange(&self, own: Vec<u8>) -> Result<Vec<u8>, DeviceError> {
        if self.index == 0 {
            answer(Ok(own));
        }
        read().map_err(|error| DeviceError::System(error.to_string()))
    }

    fn kv_dtype(&self) -> KvDtype {
        if self.is_f16 { KvDtype::F16 } else { KvDtype::Bf16 }
    }

    fn open(&self) -> Result<(ModelFiles, CudaDevice)> {
        let mut files = load::open(&self.folder)?;
        condition(&mut files);
        let options = CudaOptions::new(self.gpu, Element::for_kv(self.kv_dtype())?, MAX_ROWS, 8);
        let options = CudaOptions {
            features: if self.task == Task::Eager { Features::ALL.without(Feature::Graphs) } else { Features::ALL },
            ..options
        };
        Ok((files, CudaDevice::new(options)?))
    }

    fn pool(&self, device: &mut CudaDevice, share: &Share, groups: LocalGroups) -> Result<KvPool> {
        device.finish_loading()?;
        let blocks = groups.pool_blocks(SEQUENCES * LENGTH / BLOCK_TOKENS, SEQUENCES);
        Ok(device
            .pool(share.config.kv_shape(BLOCK_TOKENS / share.token_part().count as usize, self.kv_dtype()), blocks)?)
    }
}

fn tokens(vocab: usize) -> [Vec<u32>; SEQUENCES] {
    [7919, 104_729, 15_485_863].map(|prime| (1..=LENGTH).map(|i| (i * prime % vocab) as u32).collect())
}

/// Two prefill steps, the first without logits and too large for the GEMV kernels. Then decode steps that are padded to
/// four rows: an eager one, a capture and two replays, with a mixed step between these.
fn steps(vocab: usize) -> Vec<Step> {
    let tokens = tokens(vocab);
    let decode = |at: [usize; SEQUENCES]| Step::new(&tokens, &[0, 1, 2].map(|seq| (seq, at[seq]..at[seq] + 1)), false);
    let mut steps = vec![
        Step::new(&tokens, &[(0, 0..19), (1, 0..11), (2, 0..4)], false),
        Step::new(&tokens, &[(0, 19..21), (1, 11..14)], true),
        decode([21, 14, 4]),
        decode([22, 15, 5]),
        decode([23, 16, 6]),
        Step::new(&tokens, &[(0, 24..25), (1, 17..20)], false),
        decode([25, 20, 7]),
    ];
    steps[0].logit_rows.clear();
    steps
}

/// The indices of the [`steps`] that replay a CUDA graph.
const REPLAYED: [usize; 2] = [4, 6];

fn read_logits(
    (device, model): (&mut CudaDevice, &mut Transformer<CudaDevice>),
    step: &Step,
    columns: usize,
) -> Result<Vec<Vec<f32>>> {
    let mut logits = vec![0.0; step.logit_rows.len() * columns];
    if !logits.is_empty() {
        model.logits(device, step.logit_rows.len(), &mut logits)?;
    }
    ensure!(logits.iter().all(|logit| logit.is_finite()), "some logits are not finite");
    Ok(logits.chunks(columns).map(<[f32]>::to_vec).collect())
}

/// Sampling reads the logits of all ranks. Restricted to this rank's tokens, it must find the best of its `own`.
fn check_gathered(
    (device, model): (&mut CudaDevice, &mut Transformer<CudaDevice>),
    own: &[Vec<f32>],
    share: &Share,
) -> Result<()> {
    let vocab = share.config.vocab;
    let mut sampled = Vec::new();
    let mut mask = vec![0u32; vocab.div_ceil(32)];
    share.vocab.clone().for_each(|token| mask[token / 32] |= 1 << (token % 32));
    let greedy = Sampler::new(&SamplingParams { temperature: 0.0, ..SamplingParams::default() }, &[], 0);
    let request = |row| SampleRequest { row, allowed: Some(&mask), ..greedy.device_params(0, vocab) };
    if !own.is_empty() {
        model.sample(device, &(0..own.len() as u32).map(request).collect::<Vec<_>>())?;
        device.read_sampled(&mut sampled)?;
    }
    let is_best = |(row, sampled): (&Vec<f32>, &SampledToken)| {
        let logit = sampled.token.and_then(|token| row.get((token as usize).checked_sub(share.vocab.start)?));
        logit.is_some_and(|logit| row.iter().all(|other| other <= logit))
    };
    ensure!(sampled.len() == own.len() && own.iter().zip(&sampled).all(is_best), "the gathered logits are misplaced");
    Ok(())
}

pub fn logits_of_one_device(job: &Job) -> Result<Vec<Vec<f32>>> {
    let (ModelFiles { config, weights, .. }, mut device) = job.open()?;
    let mut rows = Vec::new();
    let mut model = Transformer::load(&mut device, &config, &*weights, MAX_ROWS, 8, |_| {})?;
    let groups = config.layer_groups().local(&config.kv_shape(BLOCK_TOKENS, job.kv_dtype()));
    let pool = job.pool(&mut device, &Share::whole(model.config()), groups)?;
    for step in steps(config.vocab) {
        let step = step.with_local_groups(&config, &pool);
        model.forward(&mut device, &pool, &step.input(), &mut LocalOnly)?;
        rows.extend(read_logits((&mut device, &mut model), &step, config.vocab)?);
    }
    Ok(rows)
}

/// A rank that is always in this state.
struct Peer(GraphState);

impl GraphPeers for Peer {
    fn agree(&self, own: GraphState) -> Result<GraphState, DeviceError> {
        Ok(own.common(self.0))
    }
}

struct Rank {
    nccl: Nccl,
    handle: NcclHandle,
    device: CudaDevice,
    model: Transformer<CudaDevice>,
    pool: KvPool,
    share: Share,
    groups: LocalGroups,
}

impl Rank {
    fn start(job: &Job) -> Result<Self> {
        let (ModelFiles { config, weights, .. }, mut device) = job.open()?;
        let layout = job.layout();
        let handle = NcclHandle::default();
        let mut partition = Partition::new(&config, &*weights, layout, &vec![1; layout.pipeline])?;
        if job.most_token_ranks > 1 {
            let token_ranks =
                partition.token_sizes().into_iter().rfind(|size| *size <= job.most_token_ranks).unwrap_or(1);
            partition = partition.divide(&*weights, Division { token_ranks, collective_bytes: 0 })?;
        }
        let share = partition.share(job.index);
        let groups = partition.local_groups(BLOCK_TOKENS / share.token_part().count as usize, job.kv_dtype());
        let groups_of = (layout, share.token_part().count as usize);
        let id = job.exchange(if job.index == 0 { Nccl::unique_id(&device, groups_of)? } else { Vec::new() })?;
        let nccl = Nccl::connect(&mut device, &id, groups_of, job.index, config.hidden, handle.clone())?;
        let model = Transformer::load_share(&mut device, &share, &*weights, groups, MAX_ROWS, 8, |_| {})?;
        let pool = job.pool(&mut device, &share, groups)?;
        Ok(Self { nccl, handle, device, model, pool, share, groups })
    }

    /// Captures a graph without all-reduces, which the real steps of that size must not replay.
    fn warm_up(&mut self) -> Result<()> {
        let Self { device, model, pool, .. } = self;
        model.run_alone(device, |device, model| {
            let mut steps = ByHand::new(device, model, pool, SEQUENCES, 1);
            (0..3).try_for_each(|depth| steps.decode(SEQUENCES, depth).map(drop))
        })??;
        Ok(())
    }

    /// Only the last stage waits for the GPU, so the others have several steps in flight.
    fn step(&mut self, step: &Step) -> Result<Vec<Vec<f32>>> {
        let Self { nccl, device, model, pool, share, groups, .. } = self;
        let local_groups = &groups.unscheduled(&step.input(), pool.blocks(), 0..);
        model.forward_share(device, pool, &StepInput { local_groups, ..step.input() }, &mut LocalOnly, nccl)?;
        if !share.is_last_stage() {
            return Ok(Vec::new());
        }
        let logits = read_logits((device, model), step, share.vocab.len())?;
        check_gathered((device, model), &logits, share)?;
        Ok(logits)
    }

    fn logits(&mut self) -> Result<Vec<Vec<f32>>> {
        self.warm_up()?;
        let _log = LaunchLog::start();
        let mut rows = Vec::new();
        let mut replayed = Vec::new();
        for (index, step) in steps(self.share.config.vocab).iter().enumerate() {
            rows.extend(self.step(step)?);
            replayed.extend(launch_log::take().iter().all(|kernel| kernel.starts_with("sample")).then_some(index));
        }
        ensure!(replayed == REPLAYED, "steps {replayed:?} replayed a CUDA graph, instead of {REPLAYED:?}");
        Ok(rows)
    }

    /// A graph is replayed only if a further rank of the stage has it too, and captured again if that one has lost it.
    fn follow_a_peer(&mut self) -> Result<()> {
        use GraphState::{Captured, Cold, Unsuitable, Warm};
        let _log = LaunchLog::start();
        let step = steps(self.share.config.vocab).pop().expect("there are steps");
        // The third of these steps captures the graph.
        for (state, replays) in
            [(Unsuitable, false), (Cold, false), (Warm, false), (Captured(3), true), (Captured(1), false)]
        {
            self.nccl.graph_peers = Some(Arc::new(Peer(state)));
            self.step(&step)?;
            let has_replayed = launch_log::take().iter().all(|kernel| kernel.starts_with("sample"));
            ensure!(has_replayed == replays, "beside a rank in the state {state:?}, replaying was {has_replayed}");
        }
        Ok(())
    }

    fn decode(&mut self, position: usize) -> Result<()> {
        self.step(&Step::new(&tokens(self.share.config.vocab), &[(0, position..position + 1)], false)).map(drop)
    }

    fn capture(&mut self) -> Result<()> {
        (0..3).try_for_each(|position| self.decode(position))
    }

    fn abort(&mut self) -> Result<Duration> {
        self.capture()?;
        let handle = self.handle.clone();
        let watchdog = std::thread::spawn(move || {
            std::thread::sleep(PATIENCE);
            let aborted = Instant::now();
            handle.abort(ABORT_REASON);
            aborted
        });
        let blocked = self.decode(3);
        let returned = Instant::now();
        let aborted = watchdog.join().expect("the watchdog does not panic");
        let took = returned.checked_duration_since(aborted).context("the step did not wait for the other rank")?;
        ensure!(took < ABORT_TIMEOUT, "the abort took {took:?}");
        for result in [blocked, self.decode(4)] {
            let is_refused = result.as_ref().is_err_and(|error| error.to_string().contains(ABORT_REASON));
            ensure!(is_refused, "after the abort, a step gave {result:?}");
        }
        ensure!(self.handle.failure().as_deref() == Some(ABORT_REASON), "the failure is {:?}", self.handle.failure());
        ensure!(self.device.stream().is_done()?, "the GPU is still waiting");
        Ok(took)
    }
}

fn read<T: DeserializeOwned>() -> Result<T> {
    Ok(serde_json::from_str(&std::io::stdin().lines().next().context("the input ended")??)?)
}

fn answer(result: Result<impl Serialize>) {
    let result = result.map_err(|error| format!("{error:#}"));
    println!("{ANSWER}{}", serde_json::to_string(&result).expect("an answer can be serialized"));
}

pub fn main() {
    let job: Job = read().expect("a rank is given its job");
    if job.task == Task::Check {
        return answer(check_nccl(job.gpu, job.layout(), job.index, |own| job.exchange(own)).map_err(Into::into));
    }
    let mut rank = match Rank::start(&job) {
        Ok(rank) => rank,
        Err(error) => return answer(Err::<(), _>(error)),
    };
    match job.task {
        Task::Logits | Task::Eager => answer(rank.logits().and_then(|rows| rank.follow_a_peer().map(|()| rows))),
        Task::Check => unreachable!("it has no model"),
        Task::Hang => answer(rank.capture()),
        Task::Abort => answer(rank.abort()),
    }
    // Other ranks may not have received everything yet.
    std::io::stdin().lines().for_each(drop);
    let started = Instant::now();
    drop(rank);
    assert!(started.elapsed() < ABORT_TIMEOUT, "NCCL did not finish closing the communicators");
}
