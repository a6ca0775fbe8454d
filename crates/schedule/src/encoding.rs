//! Fills the steps of an encoder, which has no KV: an input is computed in one step, and needs nothing afterwards.
//!
//! A *job* is a run of inputs that were submitted together. Its inputs are computed in order, and may span steps. The
//! order of jobs follows the rules of [fairness](crate::fairness), with shares counted in rows:
//!
//! - The tenant that has had the fewest rows goes next.
//! - Within a tenant and a priority, the job goes next that would finish first if all API requests shared the rows equally
//!   (weighted fair queueing). A query thus passes a large batch, and jobs of equal size run in order of arrival.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use crate::fairness::{Flow, is_background};
use crate::prompt_cost::{PromptCost, PromptWork};
use crate::sequence::SeqId;
use crate::waits::{Wait, Waiter};

/// A job is reported as waiting after this long without a step.
const REPORTED_AFTER: Duration = Duration::from_secs(1);
/// The most rows of a step while another model on the device has work.
const SHARED_ROWS: usize = 1024;
/// With a time limit: the rows of the first step, and the fewest of any.
const FIRST_ROWS: f64 = 64.0;
const FEWEST_ROWS: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncoderLimits {
    /// The most rows of a step. An input that is longer has a step of its own.
    pub rows: usize,
    /// The most inputs of a step.
    pub inputs: usize,
    /// Steps shrink to take at most this long.
    pub longest_step: Option<Duration>,
}

impl EncoderLimits {
    /// Larger steps are no faster, because their activations leave the caches.
    pub const CPU: Self = Self { rows: 1024, inputs: 256, longest_step: Some(Duration::from_millis(250)) };
    pub const GPU: Self = Self { rows: 8192, inputs: 1024, longest_step: None };
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncoderStep {
    /// At most one for each job.
    pub items: Vec<EncoderItem>,
    pub rows: usize,
    /// Query-key pairs.
    pub pairs: u64,
    /// An input that is too long for one step is computed in this many runs of layers, so that other models on the device
    /// get their turns in between.
    pub slices: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncoderItem {
    pub job: SeqId,
    /// Indices among the job's inputs.
    pub inputs: Range<usize>,
    /// The job ends with this step, and the queue has forgotten it.
    pub is_last: bool,
}

/// Sorts the jobs of a tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    priority: i64,
    /// The tenant's `clock` at which the job would finish with an equal share.
    finish: u64,
    arrived_us: u64,
    job: SeqId,
}

#[derive(Debug)]
struct Job {
    flow: Flow,
    rank: Rank,
    lengths: Vec<u32>,
    /// The first input that no step has taken.
    next: usize,
    /// Its arrival, or its latest step.
    since: Duration,
}

#[derive(Debug, Default)]
struct Tenant {
    rows: u64,
    /// The rows that each of its API requests would have had with an equal share.
    clock: u64,
    jobs: BTreeSet<Rank>,
    /// By [`Flow::request`]: the number of jobs, and the `finish` of the latest.
    requests: BTreeMap<u64, (usize, u64)>,
}

/// Call [`next_step`](Self::next_step), compute the step, and report its time to [`observe`](Self::observe).
#[derive(Debug)]
pub struct EncoderQueue {
    limits: EncoderLimits,
    cost: PromptCost,
    /// Another model on the device has asked for a step during or since the latest one.
    pub has_busy_neighbor: bool,
    jobs: BTreeMap<SeqId, Job>,
    /// Those that have jobs.
    tenants: BTreeMap<u64, Tenant>,
    /// See [`backlog`](Self::backlog).
    backlog: (u64, u64),
}

/// The rows and the query-key pairs of inputs with these lengths.
fn work(lengths: &[u32]) -> (u64, u64) {
    lengths.iter().map(|length| u64::from(*length)).fold((0, 0), |(rows, pairs), it| (rows + it, pairs + it * it))
}

impl EncoderQueue {
    pub fn new(limits: EncoderLimits) -> Self {
        let cost = PromptCost::new(limits.longest_step.map_or(1.0, |limit| limit.as_nanos() as f64 / FIRST_ROWS));
        Self {
            limits,
            cost,
            has_busy_neighbor: false,
            jobs: Default::default(),
            tenants: Default::default(),
            backlog: (0, 0),
        }
    }

    /// Queues a job whose inputs have these `lengths` in tokens. It must have an input, and a new id.
    pub fn add(&mut self, now: Duration, job: SeqId, flow: Flow, lengths: Vec<u32>) {
        assert!(!lengths.is_empty() && !self.jobs.contains_key(&job), "job {job} is empty or repeated");
        let alike = self.tenants.iter().filter(|(tenant, _)| is_background(**tenant) == flow.is_background());
        let (rows, pairs) = work(&lengths);
        let fewest = alike.map(|(_, tenant)| tenant.rows).min();
        self.backlog = (self.backlog.0 + rows, self.backlog.1 + pairs);
        // A tenant gains nothing from having been absent.
        let newcomer = || Tenant { rows: fewest.unwrap_or(0), ..Tenant::default() };
        let tenant = self.tenants.entry(flow.tenant).or_insert_with(newcomer);
        let (count, finish) = tenant.requests.entry(flow.request).or_default();
        *count += 1;
        *finish = tenant.clock.max(*finish) + rows;
        let rank = Rank { priority: flow.priority, finish: *finish, arrived_us: flow.arrived_us, job };
        tenant.jobs.insert(rank);
        self.jobs.insert(job, Job { flow, rank, lengths, next: 0, since: now });
    }

    /// Forgets a job, if the queue still has it.
    pub fn remove(&mut self, job: SeqId) {
        let Some(Job { flow, rank, lengths, next, .. }) = self.jobs.remove(&job) else { return };
        let (rows, pairs) = work(&lengths[next..]);
        self.backlog = (self.backlog.0 - rows, self.backlog.1 - pairs);
        let tenant = self.tenants.get_mut(&flow.tenant).expect("a job has a tenant");
        tenant.jobs.remove(&rank);
        let (count, _) = tenant.requests.get_mut(&flow.request).expect("a job has a request");
        *count -= 1;
        if *count == 0 {
            tenant.requests.remove(&flow.request);
        }
        if tenant.jobs.is_empty() {
            self.tenants.remove(&flow.tenant);
        }
    }

    /// Takes the inputs of the next step out of the queue. Returns `None` if it is empty.
    pub fn next_step(&mut self, now: Duration) -> Option<EncoderStep> {
        let mut step = EncoderStep::default();
        let mut inputs = 0;
        let max_rows = self.timely_rows().min(if self.has_busy_neighbor { SHARED_ROWS } else { usize::MAX });
        // Background jobs get only the steps that no others need.
        let is_idle = self.tenants.keys().all(|tenant| is_background(*tenant));
        let has_turn = |(tenant, _): &(&u64, &mut Tenant)| is_background(**tenant) == is_idle;
        while let Some((_, tenant)) = self.tenants.iter_mut().filter(has_turn).min_by_key(|(_, tenant)| tenant.rows) {
            let id = tenant.jobs.first().expect("a tenant has a job").job;
            let job = self.jobs.get_mut(&id).expect("a rank has a job");
            let (rows, pairs) = work(&job.lengths[job.next..=job.next]);
            // Passing over an input that does not fit could starve it.
            if inputs == self.limits.inputs || inputs > 0 && step.rows + rows as usize > max_rows {
                break;
            }
            inputs += 1;
            step.rows += rows as usize;
            step.pairs += pairs;
            self.backlog = (self.backlog.0 - rows, self.backlog.1 - pairs);
            tenant.rows += rows;
            tenant.clock += rows.div_ceil(tenant.requests.len() as u64);
            job.next += 1;
            job.since = now;
            let end = job.next;
            let is_last = job.next == job.lengths.len();
            match step.items.iter_mut().rfind(|item| item.job == id) {
                Some(item) => (item.inputs.end, item.is_last) = (end, is_last),
                None => step.items.push(EncoderItem { job: id, inputs: end - 1..end, is_last }),
            }
            if is_last {
                self.remove(id);
            }
        }
        step.slices = step.rows.div_ceil(max_rows);
        (inputs > 0).then_some(step)
    }

    /// The device `took` this long for `step`.
    pub fn observe(&mut self, step: &EncoderStep, took: Duration) {
        // The time of a small step is mostly that of reading the weights.
        if 2 * step.rows >= self.timely_rows() || self.limits.longest_step.is_some_and(|limit| took > limit) {
            self.cost.observe(PromptWork { rows: step.rows as f64, pairs: 0.0 }, took.as_nanos() as f64, 0.0);
        }
    }

    /// The most rows of a step that meets the limits.
    fn timely_rows(&self) -> usize {
        let rows = |limit: Duration| ((limit.as_nanos() as f64 / self.cost.row_ns).round() as usize).max(FEWEST_ROWS);
        self.limits.longest_step.map_or(usize::MAX, rows).min(self.limits.rows)
    }

    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// The rows and the query-key pairs that no step has taken yet.
    pub fn backlog(&self) -> (u64, u64) {
        self.backlog
    }

    /// The tenant of each job that has had no step.
    pub fn waiting_tenants(&self) -> impl Iterator<Item = u64> {
        self.jobs.values().filter(|job| job.next == 0).map(|job| job.flow.tenant)
    }

    /// The jobs that have had no step for a while, longest wait first. None is stuck, because only steps are ahead of them.
    pub fn waiters(&self, now: Duration) -> Vec<Waiter> {
        let waiter = |(&seq, job): (&SeqId, &Job)| {
            let waited = Some(now.saturating_sub(job.since)).filter(|waited| *waited >= REPORTED_AFTER)?;
            let tokens = work(&job.lengths).0 as usize;
            let wait = if job.next == 0 { Wait::Queue } else { Wait::Rows };
            Some(Waiter { seq, tokens, wait, borrowing: None, waited, is_stuck: false })
        };
        let mut waiters = Vec::from_iter(self.jobs.iter().filter_map(waiter));
        waiters.sort_by_key(|waiter| std::cmp::Reverse(waiter.waited));
        waiters
    }

    /// Panics if an invariant is violated.
    pub fn check(&self) {
        let left = self.jobs.values().map(|job| work(&job.lengths[job.next..]));
        assert_eq!(left.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1)), self.backlog);
        assert!(self.jobs.values().all(|job| job.next < job.lengths.len()), "a job has no input left");
        assert!(self.jobs.values().all(|job| self.tenants[&job.flow.tenant].jobs.contains(&job.rank)));
        assert_eq!(self.tenants.values().map(|tenant| tenant.jobs.len()).sum::<usize>(), self.jobs.len());
        for tenant in self.tenants.values() {
            assert!(!tenant.jobs.is_empty(), "a tenant has no job");
            assert_eq!(tenant.requests.values().map(|(count, _)| count).sum::<usize>(), tenant.jobs.len());
        }
    }
}
