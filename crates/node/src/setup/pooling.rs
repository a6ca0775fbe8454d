//! What the options mean for an embedding model, a classifier or an encoder.

use anyhow::{Result, ensure};
use distkv_command::serve::ServeOptions;
use distkv_model::load::{ModelFiles, PairFormat, Pooler};
use distkv_support::log::status_line;
use distkv_text::chat::Ending;

/// The model's own, with `--chat-template` as the template of pairs.
pub fn pooler(args: &ServeOptions, files: &ModelFiles) -> Pooler {
    // A template that several models share is meant for their chats.
    let is_own = !args.is_one_of_several || args.source.model.overrides("--chat-template");
    match files.pooler.pairs {
        PairFormat::Segments | PairFormat::Concatenated
            if is_own && args.clients.has_template() && classifies(files) =>
        {
            Pooler { pairs: PairFormat::Template(Ending::Message), ..files.pooler }
        }
        _ => files.pooler,
    }
}

fn classifies(files: &ModelFiles) -> bool {
    files.embedding.as_ref().is_some_and(|embedding| embedding.classifier.is_some())
}

/// Refuses the options that would promise what the model cannot do, unless the node's other models may need them.
pub fn check(args: &ServeOptions, files: &ModelFiles) -> Result<()> {
    ensure!(
        !args.updates.is_for_training() || files.encoder.is_none() && !classifies(files),
        "unsupported: --enable-training-api with an encoder or a classifier, whose weights cannot be replaced"
    );
    if files.encoder.is_none() {
        return Ok(());
    }
    ensure!(
        !args.parallel.has_several_ranks(),
        "unsupported: an encoder with tensor or pipeline parallelism; for several devices, use --data-parallel-size"
    );
    let is_own = |option| !args.is_one_of_several || args.source.model.overrides(option);
    ensure!(
        !args.updates.are_taken() || !is_own("--enable-lora") && !is_own("--lora-modules"),
        "unsupported: --enable-lora with an encoder; merge the adapter into the model's weights"
    );
    ensure!(
        !args.engine.speculation.has_draft() || !is_own("--draft-model"),
        "unsupported: --draft-model with an encoder, which generates no tokens"
    );
    Ok(())
}

/// Reports the options that have no effect on a model that is being loaded, and one that it lacks.
pub fn report(args: &ServeOptions, files: &ModelFiles) {
    let name = &files.name;
    if pooler(args, files).pairs == PairFormat::Concatenated && files.score_head.is_some() {
        status_line(format_args!(
            "`{name}` gets each query and document as one text; if it was trained with a prompt, as Qwen3-Reranker was, \
             pass that with --chat-template"
        ));
    }
    if args.is_one_of_several {
        return;
    }
    if files.embedding.is_none() && args.pooling.pooler_config.is_some() {
        status_line(format_args!("--pooler-config has no effect: `{name}` generates text; see --convert"));
    }
    let unused = [
        ("--kv-memory", args.kv_memory.is_some()),
        ("--kv-tokens", args.kv_tokens.is_some()),
        ("--host-kv-memory", args.host_kv_memory.is_some()),
        ("--kv-disk", args.kv_disk.is_some()),
        ("--lend", args.lend.is_some()),
        ("--speculative-tokens", args.engine.speculation.choice() == Some(true)),
    ];
    for (option, _) in unused.into_iter().filter(|(_, is_given)| *is_given && files.encoder.is_some()) {
        status_line(format_args!(
            "{option} has no effect: `{name}` is an encoder, which has no KV and generates no tokens"
        ));
    }
}
