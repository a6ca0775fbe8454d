//! Reads a model's names and its description from its options and its files.

use anyhow::{Context, Result, anyhow};
use distkv_command::serve::ServeOptions;
use distkv_model::load::ModelFiles;
use distkv_model::vision::ImageLayout;

use super::{pooling, updates};
use crate::{DescriptionParts, ModelSettings, OwnModel};

/// A node reads this once, so a model keeps its names if its path comes to lead to other files.
pub fn own_model(args: &ServeOptions, files: &ModelFiles) -> Result<OwnModel> {
    let mut names = Vec::new();
    for name in args.model_names(&files.name) {
        names.extend((!names.contains(&name)).then_some(name));
    }
    Ok(OwnModel {
        default_name: (!args.served_model_name.contains(&files.name))
            .then(|| files.name.clone())
            .filter(|it| names.contains(it)),
        names,
        root: args.model.path().context("no model was given")?.display().to_string(),
        adapters: args.updates.modules().filter(|_| files.encoder.is_none()).collect(),
        routes: if files.encoder.is_some() { Default::default() } else { updates::routes(args)? },
        reuses_prefixes: !args.vllm.no_enable_prefix_caching && files.encoder.is_none(),
        is_batch_invariant: args.engine.batch_invariant,
    })
}

/// `files` need no weights.
pub fn parts(args: &ServeOptions, files: &ModelFiles, images: Option<ImageLayout>) -> Result<DescriptionParts> {
    let (chat, variables) = args.clients.template(files)?;
    let parsers = args.vllm.parsers();
    chat.iter().filter(|_| !files.pooler.only_pools).try_for_each(|chat| parsers.check(chat.source()))?;
    let mut defaults = args.vllm.default_sampling(&files.generation);
    defaults.processed_logprobs = args.updates.processes_logprobs();
    defaults.keeps_stop_token = args.updates.is_for_training();
    defaults.validate().map_err(|e| anyhow!("generation_config: {e}"))?;
    let settings = ModelSettings {
        max_len: args.engine.max_len(files),
        vocab: files.config.vocab,
        input_vocab: files.config.input_vocab(),
        hidden: files.output_len(),
        eos: files.config.eos.clone(),
        defaults,
        embedding: files.embedding.clone(),
        pooler: pooling::pooler(args, files),
        policy: updates::policy(args, &files.config),
    };
    let tokenizer = files.tokenizer.clone().context("the model has no tokenizer, which the HTTP API needs")?;
    let trusts_templates = args.clients.trust_request_chat_template;
    Ok(DescriptionParts { tokenizer, chat, variables, trusts_templates, parsers, images, settings })
}
