//! Maps the values of vLLM's options to options of ours. The doc comment of an option's function is its row in
//! `docs/vllm.md`.

use distkv_command::args::options::{MAX_CHUNK_TOKENS, MAX_SEQUENCES, block_tokens};
use std::ffi::OsString;

use distkv_engine::engine::speculation::MAX_PROPOSED;
use serde::Deserialize;
use serde_json::{Map, Value};

/// Our options with their values, none if the value has no effect, or the reason why it is refused.
pub(super) type Mapped = Result<Vec<(&'static str, String)>, String>;

/// Reads a number with vLLM's suffixes: `4k` is 4000, and `4K` is 4096.
pub(in crate::cli) fn number(text: &str) -> Result<u64, String> {
    let scaled = |letters: &str, base: u64| {
        let power = letters.chars().position(|letter| text.ends_with(letter))?;
        Some((&text[..text.len() - 1], base.pow(power as u32 + 1)))
    };
    let (digits, factor) = scaled("kmgt", 1000).or_else(|| scaled("KMGT", 1024)).unwrap_or((text, 1));
    let whole = digits.parse::<u64>().ok().and_then(|number| number.checked_mul(factor));
    let decimal = digits.parse::<f64>().ok().filter(|it| factor % 1000 == 0 && (0.0..1e6).contains(it));
    let decimal = decimal.map(|number| (number * factor as f64).round() as u64);
    whole.or(decimal).ok_or_else(|| format!("`{text}` is not a number such as 4096, 4K or 25.6k"))
}

/// Limits the context, as in vLLM. The values `auto` and -1 mean the model's own limit, and not the longest context
/// that fits into memory.
pub(super) fn max_model_len(text: &str) -> Mapped {
    let tokens = if text == "-1" || text.eq_ignore_ascii_case("auto") { 0 } else { number(text)? };
    Ok(vec![("--max-model-len", tokens.to_string())])
}

/// Sets `--chunk-tokens`, the number of prompt tokens per step, which replaces the limit on a step's time. A value
/// above 32768 is lowered to 32768.
pub(super) fn max_num_batched_tokens(text: &str) -> Mapped {
    Ok(vec![("--chunk-tokens", number(text)?.min(MAX_CHUNK_TOKENS.into()).to_string())])
}

/// Sets `--max-sequences`. A value above 4096 is lowered to 4096.
pub(super) fn max_num_seqs(text: &str) -> Mapped {
    Ok(vec![("--max-sequences", number(text)?.min(MAX_SEQUENCES.into()).to_string())])
}

/// Is the option of earlier releases of vLLM. `generate` sets `--runner generate`, `score` sets `--runner pooling`, and
/// `embed` and `classify` set `--convert`.
pub(super) fn task(text: &str) -> Mapped {
    match text {
        "auto" => Ok(Vec::new()),
        "generate" => Ok(vec![("--runner", text.into())]),
        "embed" | "embedding" => Ok(vec![("--convert", "embed".into())]),
        "classify" => Ok(vec![("--convert", text.into())]),
        "score" => Ok(vec![("--runner", "pooling".into())]),
        _ => Err(format!("`{text}` is not supported; use generate, embed, classify or score")),
    }
}

/// Sets `--kv-memory`, the size of the KV cache.
pub(super) fn kv_cache_memory_bytes(text: &str) -> Mapped {
    Ok(vec![("--kv-memory", number(text)?.to_string())])
}

/// Sets `--host-kv-memory`, the size of the host tier, in GiB.
pub(super) fn kv_offloading_size(text: &str) -> Mapped {
    let gib = text.parse::<f64>().ok().filter(|gib| (0.0..1e9).contains(gib));
    let gib = gib.ok_or_else(|| format!("`{text}` is not a number of GiB"))?;
    Ok(vec![("--host-kv-memory", ((gib * f64::from(1 << 30)) as u64).to_string())])
}

/// Its `reasoning_parser` sets `--reasoning-parser`. Its `backend` and `disable_additional_properties` have no
/// effect. With `disable_any_whitespace`, structured JSON output is a single line. Other keys are refused unless
/// they are false or empty.
pub(super) fn structured_outputs_config(text: &str) -> Mapped {
    let config: Map<String, Value> = serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))?;
    let has_effect = |key: &str| !["backend", "disable_additional_properties"].contains(&key);
    let given = config.into_iter().filter(|(key, value)| has_effect(key) && *value != false && *value != "");
    let map = |(key, value): (String, Value)| match (key.as_str(), value) {
        ("reasoning_parser", Value::String(name)) => Ok(("--reasoning-parser", name)),
        ("disable_any_whitespace", Value::Bool(true)) => Ok(("--disable-any-whitespace", SWITCH.into())),
        _ => Err(format!("`{key}` is not implemented")),
    };
    given.map(map).collect()
}

/// Sets `--block-tokens`. DistKV supports multiples of 16 up to 256, and ignores other sizes, which only select one of
/// vLLM's kernels.
pub(super) fn block_size(text: &str) -> Mapped {
    let tokens = number(text)?.to_string();
    Ok(block_tokens(&tokens).map(|_| ("--block-tokens", tokens)).into_iter().collect())
}

/// Sets `--kv-dtype`. The values `auto`, `bfloat16`, `float16`, `fp8` and `fp8_e4m3` are supported.
pub(super) fn kv_cache_dtype(text: &str) -> Mapped {
    let ours = match text {
        "auto" => return Ok(Vec::new()),
        "fp8" | "fp8_e4m3" => "fp8",
        "bfloat16" => "bf16",
        "float16" => "f16",
        _ => return Err(format!("`{text}` is not implemented; use auto, bfloat16, float16 or fp8 (E4M3)")),
    };
    Ok(vec![("--kv-dtype", ours.into())])
}

/// Serves HTTP on a Unix socket, like `--listen unix:PATH`.
pub(super) fn uds(path: &str) -> Mapped {
    Ok(vec![("--listen", format!("unix:{path}"))])
}

/// Sets `--allow-origin` for each origin in the list.
pub(super) fn allowed_origins(text: &str) -> Mapped {
    let origins: Vec<String> = serde_json::from_str(text).map_err(|error| format!("not a JSON list: {error}"))?;
    Ok(origins.into_iter().map(|origin| ("--allow-origin", origin)).collect())
}

/// The value of one of our options that takes none.
pub(super) const SWITCH: &str = "\0";

fn is_mtp(method: Option<&str>) -> bool {
    method.is_some_and(|method| method == "mtp" || method.ends_with("_mtp"))
}

/// A `--speculative-config` that names one of the served `models` and no other method asks for that model's own head.
pub(super) fn with_implied_method(text: &str, models: &[&OsString]) -> String {
    let Ok(Value::Object(mut config)) = serde_json::from_str(text) else { return text.into() };
    let model = config.get("model").and_then(Value::as_str);
    let is_served = model.is_some_and(|model| models.iter().any(|served| *served == model));
    if is_served && is_mtp(config.entry("method").or_insert("mtp".into()).as_str()) {
        config.remove("model");
    }
    Value::Object(config).to_string()
}

/// Configures speculative decoding with the `ngram` method, a draft model, or the model's prediction head. The head's
/// method is `mtp` or any name that ends with `_mtp`. Its `model` may be a Gemma 4 assistant, which is recognized by
/// its local `config.json`, by `assistant` in its name, or by the method `gemma4_mtp`. If the method is one that DistKV
/// lacks, such as EAGLE, or another kind of head is in a separate checkpoint, the option is ignored and the default
/// speculation stays on, because speculation does not change the output's distribution. `--spec-method`, `--spec-model`
/// and `--spec-tokens` set single keys of the option.
pub(super) fn speculative_config(text: &str) -> Mapped {
    #[derive(Deserialize)]
    struct Config {
        method: Option<String>,
        model: Option<String>,
        #[serde(alias = "num-speculative-tokens")]
        num_speculative_tokens: Option<usize>,
    }
    let config: Config = serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))?;
    // The name tells a prediction head from a model that runs by itself, and one kind of head from another.
    let is_named = |model: &str, kinds: &[&str]| {
        let name = model.trim_end_matches('/').rsplit('/').next().unwrap_or_default().to_lowercase();
        kinds.iter().any(|kind| name.contains(kind))
    };
    let is_assistant =
        |model: &str| is_named(model, &["assistant"]) || distkv_model::load::is_assistant(model.as_ref());
    let head = match (config.method.as_deref(), config.model.as_deref()) {
        (method, None) if is_mtp(method) => Some(("--prediction-head", SWITCH.into())),
        (Some("gemma4_mtp"), Some(model)) => Some(("--assistant-model", model.to_owned())),
        (None | Some("mtp"), Some(model)) if is_assistant(model) => Some(("--assistant-model", model.to_owned())),
        _ => None,
    };
    if let Some(head) = head {
        // As in vLLM, the default is one token.
        let tokens = config.num_speculative_tokens.unwrap_or(1).min(MAX_PROPOSED);
        // The limit is not for proposals from the context, which are all that a checkpoint without a head has.
        return Ok(if tokens > 0 { vec![("--draft-tokens", tokens.to_string()), head] } else { Vec::new() });
    }
    let is_head = |model| is_named(model, &["eagle", "medusa", "mtp", "dflash", "speculator"]);
    let draft = match (config.method.as_deref(), config.model.as_deref()) {
        (Some("ngram" | "ngram_gpu" | "suffix"), _) | (None, Some("ngram" | "[ngram]")) => None,
        (Some("draft_model"), Some(model)) => Some(model),
        (None, Some(model)) if !is_head(model) => Some(model),
        (Some("draft_model") | None, None) => return Err("`model` is missing".into()),
        _ => return Ok(Vec::new()),
    };
    let tokens = config.num_speculative_tokens.ok_or("`num_speculative_tokens` is missing")?.min(MAX_PROPOSED);
    let draft = draft.map(|model| ("--draft-model", model.to_owned()));
    Ok([("--speculative-tokens", tokens.to_string())].into_iter().chain(draft).collect())
}
