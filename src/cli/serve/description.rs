//! Reads a model's names and its description from its options and its files.

use anyhow::{Context, Result, anyhow};
use distkv_engine::node::Node;
use distkv_model::load::ModelFiles;
use distkv_model::vision::ImageLayout;
use distkv_server::{DescriptionParts, OwnModel, Packed, Settings};

use super::{Args, updates};

pub struct Described {
    pub parts: DescriptionParts,
    pub packed: Packed,
}

/// A node reads this once, so a model keeps its names if its path comes to lead to other files.
pub fn own_model(args: &Args, files: &ModelFiles) -> Result<OwnModel> {
    let mut names = Vec::new();
    for name in args.model_names(&files.name) {
        names.extend((!names.contains(&name)).then_some(name));
    }
    Ok(OwnModel {
        names,
        root: args.model.path().context("no model was given")?.display().to_string(),
        adapters: args.updates.modules().collect(),
        routes: updates::routes(args)?,
        reuses_prefixes: !args.vllm.no_enable_prefix_caching,
    })
}

/// `files` need no weights.
pub fn parts(args: &Args, files: &ModelFiles, images: Option<ImageLayout>) -> Result<DescriptionParts> {
    let ((chat, variables), parsers) = (args.clients.template(files)?, args.vllm.parsers());
    chat.iter().try_for_each(|chat| parsers.check(chat.source()))?;
    let mut defaults = args.vllm.default_sampling(&files.generation);
    defaults.processed_logprobs = args.updates.processes_logprobs();
    defaults.keeps_stop_token = args.updates.is_for_training();
    defaults.validate().map_err(|e| anyhow!("generation_config: {e}"))?;
    let settings = Settings {
        max_len: args.engine.max_model_len(&files.config),
        vocab: files.config.vocab,
        hidden: files.config.hidden,
        eos: files.config.eos.clone(),
        defaults,
        embedding: files.embedding.clone(),
        policy: updates::policy(args, &files.config),
    };
    let tokenizer = files.tokenizer.clone().context("the model has no tokenizer, which the HTTP API needs")?;
    let trusts_templates = args.clients.trust_request_chat_template;
    Ok(DescriptionParts { tokenizer, chat, variables, trusts_templates, parsers, images, settings })
}

/// Packs the description of a model while `load` loads it from the same `files`.
pub fn while_loading(
    args: &Args,
    files: &ModelFiles,
    load: impl FnOnce() -> Result<Node>,
) -> Result<(Node, Described)> {
    let parts = parts(args, files, files.vision.as_ref().map(|vision| ImageLayout::clone(vision)))?;
    let (node, packed) = std::thread::scope(|scope| {
        let packing = std::thread::Builder::new().name("describe".into()).spawn_scoped(scope, || parts.pack())?;
        anyhow::Ok((load()?, packing.join()))
    })?;
    match packed {
        Ok(Ok(packed)) => Ok((node, Described { parts, packed })),
        Ok(Err(error)) => {
            node.stop();
            Err(error.into())
        }
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

impl Described {
    /// An engine that cannot run the model's vision tower serves the model without it.
    pub fn for_instance(mut self, node: &Node) -> Result<Self> {
        if self.parts.images.take_if(|_| node.vision().is_none()).is_some() {
            self.packed = self.parts.pack()?;
        }
        Ok(self)
    }
}
