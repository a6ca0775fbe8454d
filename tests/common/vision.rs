//! The golden models of `tests/golden/vision`, and the runs that compare them with transformers on any device.
#![allow(dead_code, reason = "each test binary uses a subset")]

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use distkv_compute::device::tensor::DType;
use distkv_engine::engine::{EngineRequest, EngineStream};
use distkv_engine::node::Instance;
use distkv_model::load::{self, ModelFiles};
use distkv_model::synth::{synth_to, write_tokenizer};
use distkv_model::vision::{self, ImageFile};
use distkv_schedule::interface::SplitSteps;
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;

use super::cluster::{Cluster, Setup, greedy, tokens, until};
use super::golden::difference;
use super::tiers::Tier;

pub const MODELS: [&str; 9] =
    ["gemma3", "gemma4", "gemma4-e", "mistral3", "qwen3-vl", "qwen3-vl-moe", "qwen3.5", "qwen4-exp", "smolvlm"];

pub fn path(name: &str) -> PathBuf {
    super::golden::root().join("tests/golden/vision").join(name)
}

/// What transformers computes for a prompt with `circle.png` and `flag.png`.
#[derive(Deserialize)]
pub struct Golden {
    config: Value,
    processor: Value,
    seed: u64,
    pub prompt: Vec<u32>,
    pub greedy: Vec<u32>,
    /// Within the second image, at the end of the prompt, and at the end of `greedy`.
    positions: [usize; 3],
    logits: [Vec<f32>; 3],
}

pub struct VisionModel {
    pub name: String,
    pub golden: Golden,
    pub files: ModelFiles,
    pub dir: TempDir,
}

/// How a device is compared with a golden.
#[derive(Clone)]
pub struct Trial {
    /// The pools are set by each run.
    pub setup: Setup,
    /// The last of the greedy tokens are generated, and those before are given.
    pub generated: usize,
    /// The largest difference of a logit, as a fraction of their range.
    pub limit: f32,
}

impl VisionModel {
    pub fn write(name: &str) -> Self {
        let golden: Golden = serde_json::from_slice(&std::fs::read(path(&format!("{name}.json"))).unwrap()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        synth_to(dir.path(), &golden.config, golden.seed, DType::F32).unwrap();
        write_tokenizer(dir.path(), golden.logits[0].len()).unwrap();
        std::fs::write(dir.path().join("preprocessor_config.json"), golden.processor.to_string()).unwrap();
        let mut files = load::open(dir.path()).unwrap();
        files.vision = vision::open(&files, None, Default::default()).unwrap().map(Arc::new);
        Self { name: name.into(), golden, files, dir }
    }

    /// A request for the golden's last tokens, and one more.
    fn request(&self, trial: &Trial) -> EngineRequest {
        let Golden { prompt, greedy: expected, .. } = &self.golden;
        let given = &expected[..expected.len() - trial.generated];
        let images = self.with_images(greedy(prompt.clone(), 1)).images;
        EngineRequest { images, ..greedy([prompt, given].concat(), trial.generated + 1) }
    }

    /// Adds the golden's two images to a request whose prompt has their placeholders.
    pub fn with_images(&self, request: EngineRequest) -> EngineRequest {
        let files = ["circle.png", "flag.png"].map(|name| ImageFile::new(&std::fs::read(path(name)).unwrap()).unwrap());
        EngineRequest {
            images: self.files.vision.as_ref().unwrap().locate(&request.prompt, &files).unwrap(),
            ..request
        }
    }

    /// Compares the tokens of a finished [request](Self::request) and the logits that the cluster has seen, and stops it.
    fn verify(&self, trial: &Trial, cluster: Cluster, found: Vec<u32>) -> f32 {
        let Golden { greedy, positions, logits: expected, .. } = &self.golden;
        assert_eq!(found[..trial.generated], greedy[greedy.len() - trial.generated..], "{}", self.name);
        cluster.assert_all_returned();
        let logits = std::mem::take(&mut *cluster.logits.lock().unwrap());
        assert!(logits.iter().any(|(position, _)| *position == positions[2]));
        let at = |(position, row): &(usize, Vec<f32>)| {
            Some(difference(&expected[positions.iter().position(|it| it == position)?], row))
        };
        let worst = logits.iter().filter_map(at).fold(0.0, f32::max);
        assert!(worst <= trial.limit, "{}: logits differ by {worst}", self.name);
        cluster.stop();
        worst
    }

    /// One request, in chunks of this size. Returns the largest difference of a logit, as the other runs do.
    pub fn run(&self, trial: &Trial, chunk: usize) -> f32 {
        let cluster = Setup { chunk, tokens: vec![2048], ..trial.setup.clone() }.start(&self.files);
        // This gives logits within an image too.
        let prompt_logprobs = !self.files.vision.as_ref().unwrap().is_bidirectional() && chunk < 64;
        let found = tokens(submit(&cluster.node, EngineRequest { prompt_logprobs, ..self.request(trial) }));
        self.verify(trial, cluster, found)
    }

    pub fn run_borrowing(&self, trial: &Trial, chunk: usize) -> f32 {
        let cluster = self.start_small(Setup { chunk, tokens: vec![0, 128, 512], ..trial.setup.clone() });
        let found = tokens(submit(&cluster.node, self.request(trial)));
        assert!(cluster.lenders.iter().any(has_attended), "{}: nothing was borrowed", self.name);
        self.verify(trial, cluster, found)
    }

    /// Like [`run_borrowing`](Self::run_borrowing), with images in the first half of steps, in the second, and in both.
    pub fn run_in_halves(&self, trial: &Trial) -> f32 {
        let trial = Trial { setup: Setup { split_steps: SplitSteps::Always, ..trial.setup.clone() }, ..*trial };
        [29, 64].map(|chunk| self.run_borrowing(&trial, chunk)).into_iter().fold(0.0, f32::max)
    }

    /// A request whose prefix is in `tier`. The prefix comes from a prompt that ends with the second image, so it
    /// usually ends within that.
    pub fn run_after_hit(&self, trial: &Trial, tier: Tier) -> f32 {
        let request = self.request(trial);
        let dir = tempfile::tempdir().unwrap();
        // A planned move into the small pool could evict a hybrid model's checkpoint.
        let setup = Setup { tokens: vec![1024], move_blocks: 0, ..trial.setup.clone() };
        let setup = tier.add_to(setup, dir.path());
        let cluster = if tier == Tier::Creditor { self.start_small(setup) } else { setup.start(&self.files) };
        let prompt = request.prompt[..request.images[1].span.tokens.end].to_vec().into();
        tokens(submit(&cluster.node, EngineRequest { prompt, max_tokens: 1, ..request.clone() }));
        cluster.assert_all_returned();
        tier.demote(&cluster);
        let found = tokens(submit(&cluster.node, request));
        cluster.assert_all_returned();
        let stats = cluster.node.stats();
        assert!(
            tier.hits(&stats.counters.cache) > 0 && stats.images_encoded == 2,
            "{}: {tier:?}: {stats:?}",
            self.name
        );
        self.verify(trial, cluster, found)
    }

    /// A request that loses the KV of its images after the prefill.
    pub fn run_losing_a_creditor(&self, trial: &Trial) -> f32 {
        let setup = Setup { tokens: vec![0, 512, 512], move_blocks: 0, ..trial.setup.clone() };
        let mut cluster = self.start_small(setup);
        // The engine stops at its first logits while this lock is held, so the request cannot finish first.
        let logits = cluster.logits.clone();
        let paused = logits.lock().unwrap();
        let stream = submit(&cluster.node, self.request(trial));
        until("the prefill to end", || cluster.has_logits.load(Ordering::Acquire));
        let victim = cluster.lenders.iter().position(has_attended).unwrap();
        cluster.lenders.remove(victim).vanish();
        drop(paused);
        let found = tokens(stream);
        cluster.assert_all_returned();
        assert!(cluster.node.stats().counters.recoveries > 0, "{}", self.name);
        self.verify(trial, cluster, found)
    }

    /// Starts `setup` with a pool that is too small for the prompt, but holds a bidirectional image.
    fn start_small(&self, mut setup: Setup) -> Cluster {
        let mut files = load::open(self.dir.path()).unwrap();
        let vision = self.files.vision.as_ref().unwrap();
        // A pool with room for an image in each window would hold the whole prompt once the windows have moved on.
        files.config.extras.keeps_all_kv = vision.is_bidirectional();
        if files.config.index_shape().is_some() {
            // The pool is enlarged to the index keys of the longest context.
            files.config.max_positions = 256;
        }
        setup.tokens[0] =
            if vision.is_bidirectional() { (vision.max_frame_tokens() + 16).next_multiple_of(16) } else { 64 };
        setup.start(&ModelFiles { vision: Some(vision.clone()), ..files })
    }
}

pub fn submit(node: &Instance, request: EngineRequest) -> EngineStream {
    node.handle().unwrap().submit(request).unwrap()
}

fn has_attended(lender: &Instance) -> bool {
    lender.creditor_stats().rows.load(Ordering::Relaxed) > 0
}
