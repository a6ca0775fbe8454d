//! A byte-level tokenizer and a scripted engine, for testing the server in isolation.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use anyhow::bail;
use distkv_cluster::control::cost::Sizes;
use distkv_engine::engine::{
    BlockStats, EngineHandle, EngineOutput, EngineRequest, EngineStats, FinishReason, Rejected, Submission, Submit,
};
use distkv_engine::node::ModelIdentity;
use distkv_error::Problem;
use distkv_kv::name::Salt;
use distkv_model::load::EmbeddingConfig;
use distkv_model::sampler::{SamplingParams, TokenLogprobs};
use distkv_node::peer::Membership;
use distkv_node::{
    LoadedModel, ModelDescription, ModelSettings, Monitor, Node, Outline, OwnModel, PackedDescription, RequestPolicy,
    Residence, StatsSource, TextModel, TextStream,
};
use distkv_text::chat::{Chat, Ending, Prompt};
use distkv_text::structured_output::{Constraint, GrammarSource};
use distkv_text::tokenizer::Purpose;
use serde_json::json;
use tokio::sync::mpsc::UnboundedSender;

pub const BOS: u32 = 256;
pub const EOS: u32 = 257;
/// 256 bytes plus BOS and EOS.
pub const VOCAB: usize = 258;

/// One token per byte.
#[derive(Default)]
pub struct ToyText {
    /// Used only to detect the reasoning and tool call formats; never rendered.
    pub template: Option<&'static str>,
}

impl TextModel for ToyText {
    fn encode(&self, text: &str, add_special: bool) -> anyhow::Result<Vec<u32>> {
        Ok(add_special.then_some(BOS).into_iter().chain(text.bytes().map(u32::from)).collect())
    }

    fn encode_for(&self, _: Purpose, text: &str, add_special: bool) -> anyhow::Result<Vec<u32>> {
        self.encode(text, add_special)
    }

    fn decode(&self, tokens: &[u32], _: bool) -> anyhow::Result<String> {
        Ok(String::from_utf8_lossy(&tokens.iter().flat_map(|&id| self.token_bytes(id)).collect::<Vec<u8>>()).into())
    }

    fn stream(&self, _: bool) -> Box<dyn TextStream + '_> {
        Box::new(ToyStream(Vec::new()))
    }

    fn token_text(&self, id: u32) -> String {
        String::from_utf8_lossy(&self.token_bytes(id)).into()
    }

    fn token_bytes(&self, id: u32) -> Vec<u8> {
        u8::try_from(id).into_iter().collect()
    }

    fn is_control(&self, id: u32) -> bool {
        id >= BOS
    }

    fn prompt(&self, chat: &Chat, template: Option<&str>, add_special: bool, _: Purpose) -> anyhow::Result<Prompt> {
        let text = self.render(chat, template)?;
        Ok(Prompt { tokens: self.encode(&text, add_special)?, text })
    }

    fn render(&self, chat: &Chat, template: Option<&str>) -> anyhow::Result<String> {
        let Chat { messages, tools, variables, ending, .. } = chat;
        let mut prompt = template.unwrap_or_default().to_owned();
        prompt += &tools.as_ref().map_or(String::new(), |tools| format!("[{} tools]", tools.len()));
        for (name, value) in variables {
            prompt += &format!("[{name}={value}]");
        }
        for message in messages {
            let role = message["role"].as_str().unwrap_or_default();
            if !["system", "user", "assistant", "tool"].contains(&role) {
                bail!("role {role:?} is not known");
            }
            prompt += &format!("<{role}>{}", message["content"].as_str().unwrap_or_default());
            if let Some(calls) = message.get("tool_calls") {
                prompt += &calls.to_string();
            }
        }
        prompt += if *ending == Ending::GenerationPrompt { "<assistant>" } else { "" };
        Ok(prompt)
    }

    fn compile(&self, grammar: GrammarSource<'_>, _: Salt) -> Result<Constraint, Problem> {
        Ok(Constraint::from_text(&grammar.text()?))
    }

    fn bos_eos(&self) -> [Option<String>; 2] {
        [None, None]
    }

    fn trusts_templates(&self) -> bool {
        true
    }

    fn template(&self) -> Option<&str> {
        self.template
    }
}

struct ToyStream(Vec<u8>);

impl TextStream for ToyStream {
    fn push(&mut self, id: u32) -> anyhow::Result<Option<String>> {
        self.0.extend(u8::try_from(id));
        Ok(match std::str::from_utf8(&self.0) {
            Ok(text) if !text.is_empty() => {
                let text = text.to_owned();
                self.0.clear();
                Some(text)
            }
            _ => None,
        })
    }

    fn finish(&mut self) -> String {
        String::from_utf8_lossy(&std::mem::take(&mut self.0)).into()
    }
}

/// One request as the script sees it.
pub struct Submitted {
    pub request: EngineRequest,
    pub outputs: UnboundedSender<EngineOutput>,
    pub cancelled: Arc<AtomicBool>,
    /// Number of requests submitted before this one.
    pub index: usize,
}

impl Submitted {
    pub fn send(&self, output: EngineOutput) {
        // The receiver is dropped when the client disconnects, which scripts can ignore.
        let _ = self.outputs.send(output);
    }

    pub fn started(&self, cached_tokens: usize) {
        self.send(EngineOutput::Started { cached_tokens });
    }

    /// Emits `text`, one token per byte, with logprobs if requested. Like an engine, it ends the request at `max_tokens`.
    pub fn emit(&self, text: &str) {
        for (index, byte) in text.bytes().enumerate() {
            if index == self.request.max_tokens {
                return self.finish(FinishReason::Length);
            }
            let id = u32::from(byte);
            let logprobs = self.request.sampling.logprobs.map(|count| logprobs(id, count));
            self.send(EngineOutput::Token { id, logprobs });
        }
    }

    pub fn finish(&self, reason: FinishReason) {
        self.send(EngineOutput::Finished { reason });
    }

    pub fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Acquire)
    }
}

/// Logprob -0.25 for token `id`, with `count` top logprobs: `id`, `id + 1`, and so on.
pub fn logprobs(id: u32, count: u32) -> TokenLogprobs {
    TokenLogprobs { sampled: -0.25, rank: 1, top: (0..count).map(|i| (id + i, -0.25 - i as f32)).collect() }
}

type Script = dyn Fn(Submitted) -> Result<(), Rejected> + Send + Sync;

/// Runs a script at each submission.
pub struct ToyEngine {
    script: Box<Script>,
    submitted: Mutex<usize>,
}

impl Submit for ToyEngine {
    fn submit(&self, Submission { request, outputs, cancelled }: Submission) -> Result<(), Rejected> {
        let mut submitted = self.submitted.lock().unwrap();
        let index = *submitted;
        *submitted += 1;
        drop(submitted);
        (self.script)(Submitted { request, outputs, cancelled, index })
    }

    fn stats(&self) -> EngineStats {
        EngineStats {
            running: 2,
            blocks: BlockStats { total: 8, free: 4, ..Default::default() },
            ..EngineStats::default()
        }
    }
}

/// A node's fixed model.
#[derive(Clone)]
pub struct Model {
    pub engine: EngineHandle,
    pub text: Arc<dyn TextModel>,
    pub name: String,
    pub root: String,
    pub aliases: Vec<String>,
    pub max_len: usize,
    pub vocab: usize,
    pub hidden: usize,
    pub eos: Vec<u32>,
    pub defaults: SamplingParams,
    pub embedding: Option<EmbeddingConfig>,
    pub policy: RequestPolicy,
}

/// The hash of every toy model's weights.
pub const WEIGHTS: [u8; 32] = [3; 32];

/// A model served by `script`, with a context of 128 tokens.
pub fn model(script: impl Fn(Submitted) -> Result<(), Rejected> + Send + Sync + 'static) -> Model {
    Model {
        engine: EngineHandle::new(Arc::new(ToyEngine { script: Box::new(script), submitted: Mutex::new(0) })),
        text: Arc::new(ToyText::default()),
        name: "toy".into(),
        root: "/models/toy".into(),
        aliases: vec!["org/toy".into()],
        max_len: 128,
        vocab: VOCAB,
        hidden: 4,
        eos: vec![EOS],
        defaults: SamplingParams::default(),
        embedding: None,
        policy: RequestPolicy::default(),
    }
}

/// A model that generates `text` for every request and stops.
pub fn fixed_model(text: &'static str) -> Model {
    model(move |submitted| {
        submitted.started(0);
        submitted.emit(text);
        submitted.finish(FinishReason::Stop);
        Ok(())
    })
}

/// A node that is ready.
pub fn state(model: Option<Model>) -> Node {
    state_in(Membership::default(), model, None, Arc::new(AtomicBool::new(true)))
}

/// Without `stats`, it reports those of its engine.
pub fn state_in(member: Membership, model: Option<Model>, stats: Option<StatsSource>, ready: Arc<AtomicBool>) -> Node {
    let engine = model.as_ref().map(|model| model.engine.clone());
    let id = member.directory.read().own;
    let stats = stats.unwrap_or(Arc::new(move || engine.as_ref().map(EngineHandle::stats).unwrap_or_default()));
    let cluster = || json!({"self": "0", "instances": [], "loans": [], "links": []});
    let monitor = Monitor::new(stats, cluster, model.as_ref().map_or("", |model| &model.name));
    let Some(Model { engine, text, name, root, aliases, max_len, vocab, hidden, eos, defaults, embedding, policy }) =
        model
    else {
        let residence = Residence::of_loaded(&member, None);
        return Node::new(member, residence, Vec::new(), monitor, ready);
    };
    let names = [vec![name], aliases].concat();
    let own = OwnModel {
        names,
        default_name: None,
        root,
        adapters: Default::default(),
        routes: Default::default(),
        reuses_prefixes: true,
        is_batch_invariant: false,
    };
    let packed =
        PackedDescription { outline: Outline { max_len, ..Outline::default() }, ..PackedDescription::default() };
    let settings = ModelSettings {
        max_len,
        vocab,
        input_vocab: vocab,
        hidden,
        eos,
        defaults,
        embedding,
        pooler: Default::default(),
        policy,
    }
    .into();
    let sizes = Sizes { block_tokens: 16, layers: 32, token_bytes: 128 << 10, query_bytes: 256 << 10, top_k: None };
    let instance = LoadedModel {
        id,
        model: 0,
        engine,
        identity: ModelIdentity {
            checkpoint: Default::default(),
            weights: WEIGHTS,
            source: WEIGHTS,
            config: WEIGHTS,
            tensors: WEIGHTS,
            fingerprint: WEIGHTS,
            blocks: WEIGHTS,
            has_head: false,
            sizes,
        },
        description: ModelDescription { text, settings },
        packed: packed.clone(),
        vision: None,
        updates: None,
        monitor: monitor.clone(),
        ready: ready.clone(),
        discovers_until: Instant::now(),
        activity: Default::default(),
    };
    let residence = Residence::of_loaded(&member, Some(&own.names[0]));
    Node::new(member, residence, vec![(own, packed)], monitor, ready).with_instance(instance)
}
