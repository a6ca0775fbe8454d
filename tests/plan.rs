//! `distkv plan`.

use std::path::Path;
use std::process::Command;

use distkv_model::synth;
use serde_json::{Value, json};

/// A folder with the configs `large` and `small`.
fn configs() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (name, shape) in [("large", "qwen3-235b-a22b"), ("small", "llama-3-8b")] {
        std::fs::create_dir(folder.path().join(name)).unwrap();
        std::fs::write(folder.path().join(name).join("config.json"), synth::shape(shape).unwrap().to_string()).unwrap();
    }
    folder
}

/// Its stdout, or its stderr if it fails.
fn distkv(folder: &Path, arguments: &str) -> Result<String, String> {
    let output =
        Command::new(env!("CARGO_BIN_EXE_distkv")).current_dir(folder).args(arguments.split(' ')).output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    if output.status.success() { Ok(stdout) } else { Err(stderr) }
}

fn plan(folder: &Path, arguments: &str) -> Value {
    serde_json::from_str(&distkv(folder, &format!("plan --json {arguments}")).unwrap()).unwrap()
}

#[test]
fn a_large_model_gets_stages_and_quiet_ones_a_gpu_together() {
    let folder = configs();
    let models = "large a=small b=small/config.json --rate large=1,4000,8 --rate a=0.1,2000,8";
    let report = plan(folder.path(), &format!("{models} --gpu h200 --gpus 5 --gpus-per-host 2 --out plan.yaml"));
    assert_eq!((&report["layouts"][0]["gpus"], &report["fewest_gpus"]), (&json!(5), &json!(5)), "{report:#}");
    let file: Value =
        serde_norway::from_str(&std::fs::read_to_string(folder.path().join("plan.yaml")).unwrap()).unwrap();
    let path = |name: &str| folder.path().canonicalize().unwrap().join(name);
    let resident = ["a", "b"].map(|name| json!({"model": path("small"), "served-model-name": name}));
    let expected = json!([
        {"model": path("large"), "tensor-parallel-size": 2, "pipeline-parallel-size": 2, "max-sequences": 512},
        {"models": resident, "max-resident": 2}
    ]);
    assert_eq!(file["layout"], expected);
    let error = distkv(folder.path(), "serve --config plan.yaml").unwrap_err();
    assert!(error.contains("needs 5 processes"), "{error}");
    let error = distkv(folder.path(), &format!("plan {models} --gpu h200 --gpus 4 --gpus-per-host 2")).unwrap_err();
    assert!(error.contains("this load needs 5 GPUs"), "{error}");
}

#[test]
fn the_file_gives_a_group_unequal_pools_if_one_model_needs_more() {
    let folder = configs();
    let load = "--rate a=0.1,300,4 --rate b=0.1,4000,100";
    distkv(
        folder.path(),
        &format!("plan a=small b=small {load} --gpu a100-40gb --gpus 1 --limit-tpot-ms 200 --out plan.yaml"),
    )
    .unwrap();
    let file: Value =
        serde_norway::from_str(&std::fs::read_to_string(folder.path().join("plan.yaml")).unwrap()).unwrap();
    let pools = [0, 1].map(|at| file["layout"][0]["models"][at]["kv-memory"].as_str());
    assert!(pools[0].is_some_and(|size| size.ends_with("MiB")) && pools[1].is_none(), "{file:#}");
}

#[test]
fn a_layout_keeps_aliases_and_adapters_and_is_replaced_only_without_edits() {
    let folder = configs();
    let path = folder.path().join("plan.yaml");
    let names = "--alias a=gpt --lora a=legal=org/legal";
    let arguments = format!("plan a=small {names} --rate a=0.1,300,4 --gpu gh200:144GiB --gpus 1 --out plan.yaml");
    for _ in 0..2 {
        distkv(folder.path(), &arguments).unwrap();
    }
    let text = std::fs::read_to_string(&path).unwrap();
    let entry = &serde_norway::from_str::<Value>(&text).unwrap()["layout"][0];
    let options = ["served-model-name", "enable-lora", "lora-modules"].map(|name| &entry[name]);
    assert_eq!(json!(options), json!([["a", "gpt"], true, ["legal=org/legal"]]));
    let edited = text + "api-key-file: keys\n";
    std::fs::write(&path, &edited).unwrap();
    assert!(distkv(folder.path(), &arguments).unwrap_err().contains("without edits"));
    assert_eq!(std::fs::read_to_string(&path).unwrap(), edited);
}

#[test]
fn idle_days_other_models_and_milliseconds_change_no_plan() {
    const DAY: u64 = 86_400;
    let folder = configs();
    let with = |column: &str, rows: &mut dyn Iterator<Item = (u64, &str)>| {
        let rows = String::from_iter(rows.map(|(time, model)| format!("{time},{model},4000,4\n")));
        let trace = format!("{column},Model,Request tokens,Response tokens\n{rows}");
        std::fs::write(folder.path().join("trace.csv"), trace).unwrap();
        plan(folder.path(), "a=small --gpu h100 --gpus 1 --trace trace.csv")
    };
    let course = with("Timestamp", &mut (0..60).map(|second| (second, "a")));
    let month = || [0, 30 * DAY].into_iter().chain(3 * DAY..3 * DAY + 60).map(|second| (second, "a"));
    assert_eq!(with("Timestamp", &mut month().chain([(DAY, "gone")])), course);
    assert_eq!(with("Timestamp", &mut month().map(|(second, model)| (1000 * (1_800_000_000 + second), model))), course);
    assert_eq!(with("timestamp_ms", &mut month().map(|(second, model)| (1000 * second, model))), course);
}

#[test]
fn inspect_reads_sizes_and_lengths_as_serve_does() {
    let folder = configs();
    let inspect = |options| distkv(folder.path(), &format!("model inspect large --gpu h100 --json {options}")).unwrap();
    let sizes = |options| serde_json::from_str::<Value>(&inspect(options)).unwrap().to_string();
    let short = sizes("--host-memory 1TiB -tp 4 -pp 2 --max-model-len 32K");
    assert_eq!(
        short,
        sizes("--host-memory 1TiB --tensor-parallel-size 4 --pipeline-parallel-size 2 --max-model-len 32768")
    );
}

#[test]
fn usage_records_and_a_trace_give_the_same_plan_and_measured_steps_change_it() {
    let folder = configs();
    let mut trace = String::from("Timestamp;Model;Request tokens;Response tokens\r\n");
    let mut records = String::new();
    for second in 0..60 {
        let model = ["a", "b", "a"][second % 3];
        let prompt = 4000 + 50 * second;
        trace += &format!("{second};{model};{prompt};4\r\n");
        let record = json!({
            "time": format!("2027-01-31T12:00:{second:02}Z"), "request_id": second.to_string(), "key": "k", "route": "/",
            "model": model, "status": 200, "prompt_tokens": prompt, "cached_tokens": 0, "output_tokens": 4, "total_ms": 9
        });
        records += &format!("{record}\n");
    }
    // About half the speed of an H200.
    let figures = [("decode batch 1 depth 0 median", 135), ("prefill 2048 median", 22_000)];
    let measured = json!({"title": "", "figures": figures.map(|(name, value)| json!({"name": name, "value": value}))});
    for (name, text) in [("trace.csv", trace), ("usage.jsonl", records), ("bench.json", measured.to_string())] {
        std::fs::write(folder.path().join(name), text).unwrap();
    }
    let with = |load: &str| plan(folder.path(), &format!("a=small b=small --gpu h200 --gpus 1 --trace {load}"));
    let of_trace = with("trace.csv");
    let slower = with("trace.csv --measured a=bench.json --measured b=bench.json");
    let capacity = |report: &Value| report["layouts"][0]["capacity"].as_f64().unwrap();
    assert!((0.98..1.02).contains(&(capacity(&with("usage.jsonl")) / capacity(&of_trace))), "{of_trace:#}");
    assert!((0.4..0.6).contains(&(capacity(&slower) / capacity(&of_trace))), "{slower:#} {of_trace:#}");
    let compared = with("trace.csv --compare=usage.jsonl");
    let replayed = [0, 1, 2, 3].map(|at| compared["comparison"][at]["result"]["capacity"].as_f64());
    let is_near = |found: Option<f64>| (0.9..1.1).contains(&(found.unwrap() / capacity(&of_trace)));
    assert!(replayed[..3].iter().copied().all(is_near) && replayed[3].is_none(), "{compared:#}");
    let merged = plan(folder.path(), "a,b=small --gpu h200 --gpus 1 --trace trace.csv");
    assert_eq!(merged["layouts"][0]["entries"][0]["models"][0]["requests_s"].as_f64().map(f64::round), Some(1.0));
    for (arguments, reason) in [
        ("c=small --trace trace.csv", "requests only for other models: a (40), b (20)"),
        ("a=small b=small --alias a=b --rate a=1,1,1", "`b` is empty, or is given twice"),
        ("small small --rate small=1,1,1", "two models are called small"),
        ("small --rate smal=1,1,1", "smal is none of the models, which are small"),
        ("small --rate small=1,1", "give three numbers"),
        ("small --rate small=0,1,1", "the rate must be"),
        ("small --rate small=1,1M,1", "most of its requests exceed its context"),
        ("small --rate small=1,9,9 --measured small=usage.jsonl", "it is not JSON"),
        ("small --rate small=1,9,9 --limit-tpot-ms 1", "raise --limit-tpot-ms"),
        ("small --rate small=1,9,9 --out trace.csv", "exists and is not a layout"),
    ] {
        let error = distkv(folder.path(), &format!("plan {arguments} --gpu h200 --gpus 1")).unwrap_err();
        assert!(error.contains(reason), "{arguments}: {error}");
    }
}
