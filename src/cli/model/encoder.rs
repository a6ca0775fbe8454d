//! The report of `inspect` for an encoder.

use std::collections::BTreeMap;

use distkv_model::encoder::{EncoderModel, Limits};
use distkv_model::load::ModelFiles;
use serde_json::{Value, json};

use super::{bytes, count, line};

pub fn inspect(model: &ModelFiles, encoder: &EncoderModel) -> Value {
    let config = &model.config;
    let embedding = model.embedding.clone().unwrap_or_default();
    let tensors = encoder.tensors();
    let mut types = BTreeMap::<String, Value>::new();
    for dtype in tensors.iter().filter_map(|(_, dtype)| *dtype) {
        let lengths = tensors.iter().filter(|(_, other)| *other == Some(dtype)).map(|(len, _)| len);
        let entry = || json!({"tensors": lengths.clone().count(), "bytes": dtype.bytes(lengths.sum())});
        types.entry(dtype.to_string()).or_insert_with(entry);
    }
    let limits = Limits { rows: config.max_positions, inputs: 1 };
    json!({
        "name": model.name,
        "family": format!("{:?}", config.family).to_lowercase(),
        "encoder": true,
        "parameters": tensors.iter().map(|(len, _)| len).sum::<usize>(),
        "weight_bytes": model.weights.total_bytes(),
        "gpu_weight_bytes": encoder.memory(true, limits).weights,
        "weights": types,
        "layers": config.layers,
        "hidden": config.hidden,
        "heads": config.attention.heads,
        "kv_heads": config.attention.kv_heads,
        "head_dim": config.attention.head_dim,
        "ffn": config.ffn,
        "vocab": config.vocab,
        "max_positions": config.max_positions,
        "max_input_tokens": embedding.max_tokens,
        "pooling": embedding.pooling.modes,
        "outputs": encoder.output_len(),
        "labels": embedding.classifier.map(|classifier| classifier.labels),
        "prompts": embedding.prompts,
        "kv_bytes_per_token": 0,
        "tokenizer": model.tokenizer.as_ref().map(|tokenizer| tokenizer.vocab_size()),
    })
}

pub fn print_report(report: &Value) {
    let number = |name: &str| report[name].as_u64().unwrap_or(0);
    let list = |name: &str| {
        let entries = report[name].as_array().into_iter().flatten().filter_map(Value::as_str);
        entries.collect::<Vec<_>>().join(", ")
    };
    line("name", report["name"].as_str().unwrap_or_default().to_owned());
    line("family", format!("{}, an encoder without KV", report["family"].as_str().unwrap_or_default()));
    let parameters = count(number("parameters"));
    let on_gpu = bytes(number("gpu_weight_bytes"));
    let stored = if number("weight_bytes") > 0 { bytes(number("weight_bytes")) } else { "no weight files".into() };
    line("weights", format!("{parameters} parameters, {stored}; about {on_gpu} on a GPU"));
    line("shape", format!("{} layers, hidden {}, ffn {}", report["layers"], report["hidden"], report["ffn"]));
    line("attention", format!("{} heads, head dim {}", report["heads"], report["head_dim"]));
    line("input", format!("up to {} tokens", report["max_input_tokens"]));
    match report["labels"].is_null() {
        true => line("output", format!("{} dimensions; pooling: {}", report["outputs"], list("pooling"))),
        false => line("output", format!("a logit for each label: {}", list("labels"))),
    }
    for (name, prompt) in report["prompts"].as_object().into_iter().flatten().filter(|(_, prompt)| *prompt != "") {
        line("prompt", format!("{name}: {prompt}"));
    }
}

#[cfg(test)]
mod tests {
    use distkv_model::load;

    use super::*;

    #[test]
    fn a_configuration_alone_gives_the_size_of_a_reranker() {
        let config = json!({
            "model_type": "bert", "architectures": ["BertForSequenceClassification"], "id2label": {"0": "relevant"},
            "hidden_size": 384, "intermediate_size": 1536, "num_hidden_layers": 6, "num_attention_heads": 12,
            "vocab_size": 30522
        });
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("reranker.json");
        std::fs::write(&path, config.to_string()).unwrap();
        let report = super::super::inspect(&load::open_config(&path, &Default::default()).unwrap().unwrap());
        // The number of parameters of cross-encoder/ms-marco-MiniLM-L6-v2.
        assert_eq!(report["parameters"], 22_713_601);
        assert_eq!((&report["labels"], &report["max_input_tokens"]), (&json!(["relevant"]), &json!(512)));
    }
}
