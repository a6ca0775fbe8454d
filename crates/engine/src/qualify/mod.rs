//! Decides which GPU features a node uses, by checking each one on the node's own GPU.
//!
//! The checks are in `src/self_test/`. They run in a [`child`] process with a time limit, so that a hang
//! or an illegal memory access costs one feature and not the node. The child has ended before the node opens the GPU,
//! because many clusters allow only one process per GPU. Verdicts are [cached](cache).

mod cache;
mod child;
mod nccl;
pub mod protocol;
mod rules;
pub mod subject;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use distkv_compute::device::DeviceError;
use distkv_cuda::{Feature, Features, driver};
use serde::{Deserialize, Serialize};

use self::cache::Cache;
use self::child::Checker;
use self::protocol::Task;

pub use self::nccl::check_nccl;
pub use self::rules::{KERNEL_FEATURES, SOLO_FEATURES, reserved_sms};
pub use self::subject::Subject;
pub use cache::{build, set_build};

pub const DEFAULT_TIME_LIMIT_SECONDS: u32 = 60;
/// Query rows times GQA group size that fill a tile of decode attention. Larger chunks depend on [`Feature::SplitKv`].
pub(crate) const DECODE_TILE: usize = 16;

/// When the checks run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Mode {
    /// Unless their verdicts are cached.
    #[default]
    Auto,
    /// At every start.
    On,
    /// Never. Only the basic features are on, and those that options ask for. Earlier failures still count.
    Off,
}

/// The features that a node would like to use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeatureRequest {
    pub mode: Mode,
    /// For each check.
    pub time_limit: Duration,
    /// Used if they pass their checks.
    pub wanted: Features,
    /// Of those, the ones that are used even if they are slower or unchecked.
    pub preferred: Features,
    /// The features that options ask for. They are used even if they are slower or unchecked, and a problem with their
    /// checks stops the node.
    pub forced: Features,
}

impl FeatureRequest {
    /// Uses `features` without checking them.
    pub fn unchecked(features: Features) -> Self {
        Self { mode: Mode::Off, forced: features, ..Self::checked(Features::NONE) }
    }

    pub fn checked(wanted: Features) -> Self {
        let time_limit = Duration::from_secs(DEFAULT_TIME_LIMIT_SECONDS.into());
        Self { mode: Mode::Auto, time_limit, wanted, preferred: Features::NONE, forced: Features::NONE }
    }

    /// Forces `features`, and has them checked.
    pub fn require(&mut self, features: Features) {
        self.wanted = self.wanted | features;
        self.forced = self.forced | features;
    }

    /// Drops all but `features`, for a node that has no use for the others.
    pub fn limit_to(&mut self, features: Features) {
        self.wanted = self.wanted & features;
        self.forced = self.forced & features;
    }
}

/// The outcome of a check, with what it measured or what went wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "verdict", content = "detail")]
pub enum Verdict {
    Passed(String),
    /// The feature is correct, but not faster than its fallback.
    Slower(String),
    /// The model's steps never take the feature's path.
    Unused,
    /// A wrong result, an error or a crash.
    Failed(String),
    /// A failure that is not cached, because a busy host looks the same as a kernel that hangs.
    #[serde(rename = "failed", skip_deserializing)]
    TimedOut(String),
    /// The check could not run, for example because another process has taken the GPU's memory. Never cached.
    Inconclusive(String),
}

impl Verdict {
    pub fn problem(&self) -> Option<&str> {
        match self {
            Self::Failed(problem) | Self::TimedOut(problem) | Self::Inconclusive(problem) => Some(problem),
            Self::Passed(_) | Self::Slower(_) | Self::Unused => None,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot initialize the device: {0}")]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Ranks(#[from] crate::parallel::Ending),
    /// The child process could not use the GPU or the model, so the node could not either.
    #[error("cannot initialize the device: {0}")]
    Unusable(String),
    #[error(
        "the GPU self-test failed: {problem}. The model cannot run without the GPU feature `{feature}`; please report \
         this message with the output of `distkv doctor --device cuda`. `--gpu-self-test off` skips the test"
    )]
    Required { feature: Feature, problem: String },
    #[error(
        "an option needs the GPU feature `{feature}`, which did not pass its check: {problem}. Remove the option \
         (docs/gpu.md lists them), or check again with `--gpu-self-test on`"
    )]
    Forced { feature: Feature, problem: String },
}

/// The features that a node uses, and why.
#[derive(Clone, Debug, Default)]
pub struct Qualified {
    pub on: Features,
    /// Of the features that were checked, now or at an earlier start.
    pub verdicts: BTreeMap<Feature, Verdict>,
    /// The features that were wanted, but that the model or an option rules out, with the reason.
    pub excluded: Vec<(Feature, &'static str)>,
}

/// A feature that is on or was checked, for status reports.
#[derive(Clone, Debug, Serialize)]
pub struct FeatureStatus {
    pub name: Feature,
    pub on: bool,
    #[serde(flatten)]
    pub verdict: Option<Verdict>,
}

impl Qualified {
    pub fn statuses(&self) -> Vec<FeatureStatus> {
        let status = |name| FeatureStatus { name, on: self.on.has(name), verdict: self.verdicts.get(&name).cloned() };
        let checked = self.verdicts.iter().filter(|(_, verdict)| **verdict != Verdict::Unused);
        (self.on | checked.map(|(feature, _)| *feature).collect()).iter().map(status).collect()
    }

    /// Fails if a forced feature or one without a fallback has a problem, and warns about any other problem.
    fn report(&self) -> Result<(), Error> {
        for (&feature, verdict) in &self.verdicts {
            let Some(problem) = verdict.problem() else { continue };
            let fallback = match (feature.fallback(), verdict) {
                (None, Verdict::Inconclusive(_)) => return Err(Error::Unusable(problem.into())),
                (None, _) => return Err(Error::Required { feature, problem: problem.into() }),
                (Some(_), _) if self.on.has(feature) => return Err(Error::Forced { feature, problem: problem.into() }),
                (Some(fallback), _) => fallback,
            };
            tracing::warn!(
                "the GPU feature `{feature}` did not pass its check: {problem}. It is off, so {fallback}. \
                 `--gpu-self-test on` checks again"
            );
        }
        Ok(())
    }
}

/// Decides which features of `request` a node uses on GPU `ordinal`. Call it before this process opens the GPU.
pub fn run(ordinal: usize, subject: &Subject, request: &FeatureRequest) -> Result<Qualified, Error> {
    // The later engines of a process find the GPU open.
    static DECIDED: Mutex<Vec<(usize, Subject, FeatureRequest, Qualified)>> = Mutex::new(Vec::new());
    let mut decided = DECIDED.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    if let Some((.., qualified)) = decided.iter().find(|it| (it.0, &it.1, &it.2) == (ordinal, subject, request)) {
        return Ok(qualified.clone());
    }
    let qualified = Session::new(ordinal, subject, request)?.check_all()?;
    qualified.report()?;
    decided.push((ordinal, subject.clone(), *request, qualified.clone()));
    Ok(qualified)
}

/// The checks of one subject on one GPU. The child process ends with this value.
pub struct Session<'a> {
    subject: &'a Subject,
    request: &'a FeatureRequest,
    gpu: driver::Properties,
    checker: Checker<'a>,
}

impl<'a> Session<'a> {
    pub fn new(ordinal: usize, subject: &'a Subject, request: &'a FeatureRequest) -> Result<Self, Error> {
        let gpu = driver::describe(ordinal)?;
        let checker = Checker::new(ordinal, subject, request.time_limit);
        Ok(Self { subject, request, gpu, checker })
    }

    /// Stops at a problem with a feature that has no fallback.
    pub fn check_all(&mut self) -> Result<Qualified, Error> {
        let FeatureRequest { mode, wanted, preferred, forced, .. } = *self.request;
        let mut qualified = Qualified { on: forced, ..Qualified::default() };
        if wanted == Features::NONE {
            return Ok(qualified);
        }
        let cache = Cache::open(&self.gpu, self.subject, "")?;
        for feature in wanted.without(Feature::Nccl).iter() {
            let is_preferred = preferred.has(feature);
            if !rules::applies(feature, self.subject, &self.gpu, qualified.on) {
                continue;
            }
            if let Some(reason) = rules::exclusion(feature, self.subject, is_preferred, qualified.on) {
                qualified.excluded.extend((!forced.has(feature)).then_some((feature, reason)));
                continue;
            }
            let task = Task::Check { feature, base: qualified.on & rules::builds_on(feature) };
            let verdict = match mode {
                Mode::Off => cache.get(&task).filter(|verdict| verdict.problem().is_some()),
                Mode::Auto | Mode::On => Some(self.verdict(&cache, &task)?),
            };
            let is_for_head =
                self.subject.config.has_head() && matches!(feature, Feature::Speculation | Feature::PredictionHead);
            let is_on = match &verdict {
                None => is_preferred || Features::BASIC.has(feature) || is_for_head,
                Some(Verdict::Passed(_)) => true,
                Some(Verdict::Slower(_)) => is_preferred,
                Some(Verdict::Unused | Verdict::Failed(_) | Verdict::TimedOut(_) | Verdict::Inconclusive(_)) => false,
            };
            qualified.verdicts.extend(verdict.map(|verdict| (feature, verdict)));
            if is_on {
                qualified.on = qualified.on.with(feature);
            } else if mode != Mode::Off && feature.fallback().is_none() {
                break;
            }
        }
        Ok(qualified)
    }

    /// Measures steps with `features`.
    pub fn benchmark(&mut self, features: Features) -> Result<Verdict, Error> {
        self.checker.run(&Task::Benchmark { features })
    }

    fn verdict(&mut self, cache: &Cache, task: &Task) -> Result<Verdict, Error> {
        if let Some(verdict) = cache.get(task).filter(|_| self.request.mode == Mode::Auto) {
            return Ok(verdict);
        }
        let has_neighbors = driver::is_in_use();
        let verdict = self.checker.run(task).map_err(|error| match error {
            Error::Unusable(problem) if has_neighbors => Error::Unusable(format!(
                "{problem}. The checks of a further model need a second process on the GPU. If the GPU allows only one, \
                 serve this model alone once, which caches its checks"
            )),
            error => error,
        })?;
        // The steps of the resident models may have slowed the check.
        if !(has_neighbors && matches!(verdict, Verdict::Slower(_))) {
            cache.put(task, &verdict);
        }
        Ok(verdict)
    }
}
