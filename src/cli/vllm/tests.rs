use std::collections::BTreeSet;

use super::*;
use crate::cli::Cli;

/// The options of the serving commands in vLLM's recipes, the most used first.
const RECIPE_OPTIONS: &str = "\
    --tensor-parallel-size --reasoning-parser --tool-call-parser --enable-auto-tool-choice --trust-remote-code \
    --max-model-len --gpu-memory-utilization --enable-expert-parallel --served-model-name --kv-cache-dtype \
    --max-num-batched-tokens --port --host --speculative-config --max-num-seqs --block-size --mm-encoder-tp-mode \
    --async-scheduling --attention-backend --moe-backend --no-enable-prefix-caching --data-parallel-size \
    --compilation-config --enable-prefix-caching --limit-mm-per-prompt --mm-processor-cache-gb --generation-config \
    --tokenizer-mode --speculative-config.method --speculative-config.num_speculative_tokens --chat-template \
    --hf-overrides --language-model-only --disable-log-requests --enable-chunked-prefill --quantization --dtype \
    --seed -tp --distributed-executor-backend -dp --config_format --load_format --tokenizer_mode \
    --allowed-local-media-path --load-format --mm-encoder-attn-backend --mm-processor-cache-type \
    -cc.pass_config.fuse_rope_kvcache -cc.use_inductor_graph_partition --data-parallel-address \
    --data-parallel-rpc-port --config --reasoning-parser-plugin --disable-cascade-attn --tool-server --enforce-eager \
    --linear-backend --mm-processor-kwargs --pipeline-parallel-size --limit-mm-per-prompt.video \
    --kernel-config.enable_flashinfer_autotune --tensor_parallel_size --media-io-kwargs --kv-transfer-config \
    --mamba-ssm-cache-dtype";

/// Translates a line, whose leading `NAME=value` words are the environment. Returns the arguments after the subcommand,
/// which clap must accept, and the notes.
fn run(line: &str, has_gpu: bool) -> Result<(String, String), String> {
    let words: Vec<&str> = line.split(' ').collect();
    let variables: Vec<_> = words.iter().map_while(|word| word.split_once('=')).collect();
    let env = |name: &str| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| value.into());
    let line = CommandLine::translate(words[variables.len()..].iter().map(Into::into).collect(), &env)?;
    let (lines, notes) = line.finish(|| if has_gpu { Ok(()) } else { Err("none".into()) });
    let join = |line: &Line| match line.parse::<Cli>() {
        Ok(_) => Ok(line.words[2..].join(" ".as_ref()).into_string().unwrap()),
        Err(error) => Err(error.to_string()),
    };
    let lines = lines.iter().map(join).collect::<Result<Vec<_>, _>>()?;
    Ok((lines.join(" | "), notes.join("\n")))
}

fn serve(options: &str) -> Result<String, String> {
    run(&format!("distkv serve M {options}"), false).map(|(words, _)| words[1..].trim().to_owned())
}

#[test]
fn options_are_mapped_in_every_spelling() {
    for (given, expected) in [
        ("-tp 2 -pp=4 -dp 3", "--tensor-parallel-size=2 --pipeline-parallel-size=4 --data-parallel-size=3"),
        ("--tensor_parallel_size 2 --kv_disk=a_b.c", "--tensor-parallel-size=2 --kv-disk=a_b.c"),
        ("--tensor-parallel 2 --pipeline_parallel=3", "--tensor-parallel-size=2 --pipeline-parallel-size=3"),
        ("--tokenizer-mode deepseek_v4", ""),
        ("--max-model-len 4k", "--max-model-len=4000"),
        ("--max_model_len=4K", "--max-model-len=4096"),
        ("--ctx-size 25.6k", "--max-model-len=25600"),
        ("-c1M", "--max-model-len=1048576"),
        ("-c 8 --max-model-len auto", "--max-model-len=0"),
        ("--max-model-len -1", "--max-model-len=0"),
        ("--max-num-batched-tokens 64K --max-num-seqs 9000", "--chunk-tokens=32768 --max-sequences=4096"),
        ("--block-size 32 --kv-cache-dtype fp8_e4m3", "--block-tokens=32 --kv-dtype=fp8"),
        ("--block-size 1 --kv-cache-dtype auto -O3 -cc.a.b=True --no-async-scheduling", ""),
        ("--ssl-certfile c --ssl-keyfile k --uds /s", "--tls-cert=c --tls-key=k --listen=unix:/s"),
        (r#"--allowed-origins ["a","b"]"#, "--allow-origin=a --allow-origin=b"),
        ("--served-model-name a b --join h:1 --join h:2", "--served-model-name a b --join=h:1 --join=h:2"),
        ("--no-enable-prefix-caching", "--no-enable-prefix-caching"),
        ("--no-enable-prefix-caching --enable-prefix-caching", ""),
        ("-sc.method ngram --speculative_config.num_speculative_tokens=99", "--speculative-tokens=15"),
        (r#"-sc {"model":"d"} -sc.num_speculative_tokens 3"#, "--speculative-tokens=3 --draft-model=d"),
        (r#"--speculative-config {"method":"mtp"}"#, "--draft-tokens=1 --prediction-head"),
        ("-sc.method qwen3_next_mtp -sc.num_speculative_tokens 2", "--draft-tokens=2 --prediction-head"),
        ("--spec-method deepseek_mtp --spec_tokens=3", "--draft-tokens=3 --prediction-head"),
        ("--spec-method mtp --spec-model org/M-assistant", "--draft-tokens=1 --assistant-model=org/M-assistant"),
        ("--spec-model org/M-assistant --spec-tokens 4", "--draft-tokens=4 --assistant-model=org/M-assistant"),
        ("--spec-method gemma4_mtp --spec-model A", "--draft-tokens=1 --assistant-model=A"),
        ("--spec-method mtp --spec-model org/other-head", ""),
        ("--kv-offloading-size 1.5 --max-num-queued-reqs 9", "--host-kv-memory=1610612736 --max-waiting=9"),
        ("--structured-outputs-config.backend xgrammar", ""),
        ("--structured-outputs-config.disable_any_whitespace true", "--disable-any-whitespace"),
        ("--dtype float32", "--dtype=float32 --kv-dtype=f32 --math=exact"),
        ("--dtype float32 --kv-cache-dtype fp8", "--dtype=float32 --kv-dtype=fp8 --math=exact"),
        ("--dtype float32 --device cuda:0", "--dtype=float32 --device=cuda:0"),
        ("--structured-outputs-config.reasoning_parser qwen3", "--reasoning-parser=qwen3"),
        ("--enable-lora --no-enable-lora --no-enable-prompt-embeds", ""),
        ("--cudagraph-capture-sizes 1 2 4 -pcp 1 --port 0", "--port=0"),
        ("--spec-model M", "--draft-tokens=1 --prediction-head"),
        ("--spec-model M --spec-method draft_model --spec-tokens 2", "--speculative-tokens=2 --draft-model=M"),
        (r#"-sc {"model":"org/x-Eagle3","num_speculative_tokens":3}"#, ""),
        (
            "--default-chat-template-kwargs.a_b.c false --chat-template-kwargs.d+ x,y",
            r#"--chat-template-kwargs={"a_b":{"c":false},"d":["x","y"]}"#,
        ),
    ] {
        assert_eq!(serve(given).as_deref(), Ok(expected), "{given}");
    }
    assert_eq!(run("distkv --log info serve --enforce-eager M", false).unwrap().0, "info serve M");
    assert_eq!(run("distkv serve --port 0 -- -tp", false).unwrap().0, "--port=0 -- -tp");
    assert_eq!(run("distkv run-batch -i a -o b -m M", false).unwrap().0, "--input=a --output=b --model=M");
    assert_ne!(serve("-h"), serve("--help"));
}

#[test]
fn refusals_give_their_reason() {
    for (given, reason) in [
        ("--rope-scaling.factor 4", "--rope-scaling: set `rope_scaling` with --hf-overrides"),
        ("--tokenizer_mode mistral", "--tokenizer-mode mistral: only the model's tokenizer.json"),
        ("--kv-cache-dtype fp8_e5m2", "--kv-cache-dtype: `fp8_e5m2` is not implemented"),
        ("--tool-call-parser hunyuan_a13b", "this parser is not implemented"),
        ("--reasoning-parser step3p5", "this parser is not implemented"),
        (r#"--override-generation-config {"num_beams":1}"#, "unknown field `num_beams`"),
        ("--max-model-len 1.5K", "is not a number"),
        ("--max-model-len 99999999999T", "is not a number"),
        ("--swap-space --port 0", "--swap-space: this option takes one value"),
        ("--enable-prompt-embeds", "--enable-prompt-embeds: this feature is not implemented"),
        ("-pcp 2", "--prefill-context-parallel-size 2: idle instances"),
        ("--structured-outputs-config.enable_in_reasoning true", "`enable_in_reasoning` is not implemented"),
        ("--enforce-eager=1", "takes no value"),
        ("-cc 3 -cc.a 1", "not a JSON object"),
        ("--api-key a b", "put the others in an --api-key-file"),
        ("--no-such-option 1", "unexpected argument '--no-such-option'"),
        ("--config /nonexistent.yaml", "--config /nonexistent.yaml: "),
    ] {
        let error = serve(given).unwrap_err();
        assert!(error.contains(reason), "{given}: {error}");
    }
    assert!(run("distkv batch M -i a -o b -dp 2", false).unwrap_err().contains("distkv launch"));
}

#[test]
fn one_line_names_the_options_without_effect() {
    let (_, notes) = run("distkv serve M --enforce-eager --block-size 1 -tp 1 -cc.a 1 -cc.b 2", false).unwrap();
    assert_eq!(notes, "these vLLM options have no effect here: --enforce-eager, --block-size, --compilation-config");
}

#[test]
fn a_layout_gives_each_rank_its_entry() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let with = |yaml: &str, rank: u32, size: u32, more: &str| {
        std::fs::write(file.path(), yaml).unwrap();
        let launcher =
            format!("DISTKV_RANK={rank} DISTKV_SIZE={size} DISTKV_LOCAL_RANK={rank} DISTKV_LOCAL_SIZE={size}");
        run(&format!("{launcher} distkv serve --config {}{more}", file.path().display()), false).map(|(words, _)| words)
    };
    let yaml = "kv-dtype: fp8\nlayout:\n- {model: A, instances: 2, tensor-parallel-size: 2}\n\
                - {models: [B, C], max-resident: 2, kv-dtype: f16}\n";
    for rank in 0..4 {
        assert_eq!(with(yaml, rank, 5, "").unwrap(), "--kv-dtype=fp8 --model=A --tensor-parallel-size=2");
    }
    let group = with(yaml, 4, 5, "").unwrap();
    let has_own_options =
        |line: &str| line.contains("--max-resident=2") && line.contains("f16") && !line.contains("fp8");
    assert!(group.split(" | ").count() == 2 && group.split(" | ").all(has_own_options), "{group}");
    assert!(!with(yaml, 4, 5, " --kv-dtype f32").unwrap().contains("f16"));
    let lender = "kv-tokens: 64\nlayout: [{no-model: true, kv-memory: 1MiB}]";
    assert_eq!(with(lender, 0, 1, "").unwrap(), "--no-model --kv-memory=1MiB");
    for (yaml, size, more, reason) in [
        (yaml, 4, "", "`srun -n 5 distkv serve --config "),
        (yaml, 5, " -tp 2", "--tensor-parallel-size cannot be combined with a `layout`"),
        (yaml, 5, " D", "no model can be given outside it"),
        ("layout: []", 1, "", "at least one entry"),
        ("layout: [A]", 1, "", "entry 1 of `layout`: it must be a mapping"),
        ("layout: [{model: A}, {port: 1}]", 2, "", "entry 2 of `layout`: give one of"),
        ("layout: [{model: A, instances: 0}]", 1, "", "`instances` must be a number"),
        ("layout: [{model: A, data-parallel-size: 2}]", 2, "", "give `instances` instead"),
    ] {
        let error = with(yaml, 0, size, more).unwrap_err();
        assert!(error.contains(reason), "{yaml}: {error}");
    }
}

#[test]
fn the_command_line_overrides_a_config_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let with = |yaml: &str, more: &str| {
        std::fs::write(file.path(), yaml).unwrap();
        run(&format!("HOME=/home distkv serve --config {}{more}", file.path().display()), false).map(|(words, _)| words)
    };
    let yaml = "model: A\nmax_model_len: 2k\nserved-model-name: [a, b]\nno-pin: yes\ncpu-moe: false\nrevision:\n\
                enable-prefix-caching: false\nspeculative-config:\n  method: ngram\n  num_speculative_tokens: 2\n";
    assert_eq!(
        with(yaml, "").unwrap(),
        "--model=A --max-model-len=2000 --served-model-name=a --served-model-name=b --no-pin \
         --no-enable-prefix-caching --speculative-tokens=2"
    );
    assert_eq!(
        with(yaml, " B -c 9 --served-model-name c --enable-prefix-caching --speculative-tokens 1").unwrap(),
        "B --no-pin --max-model-len=9 --served-model-name=c --speculative-tokens=1"
    );
    assert_eq!(with("# empty\n", " B").unwrap(), "B");
    for (yaml, reason) in [
        ("api-keys: false", "`api-keys` is not an option"),
        ("api-key: [a, b]", "`api-key` takes one value"),
        ("cpu-offload-gb: 4", "--host-experts"),
        ("- port", "must be a mapping"),
    ] {
        assert!(with(yaml, " B").unwrap_err().contains(reason), "{yaml}");
    }
}

#[test]
fn vllms_variables_yield_to_ours() {
    for (line, expected) in [
        ("VLLM_API_KEY=v VLLM_BATCH_INVARIANT=1 distkv serve M", "M --api-key=v --batch-invariant"),
        ("VLLM_API_KEY=v DISTKV_API_KEY= distkv serve M", "M --api-key=v"),
        ("VLLM_API_KEY=v DISTKV_API_KEY=d distkv serve M", "M"),
        ("VLLM_API_KEY=v distkv serve M --api_key k", "M --api-key=k"),
        ("VLLM_API_KEY= VLLM_BATCH_INVARIANT=0 distkv serve M", "M --api-key="),
        ("VLLM_API_KEY=v distkv batch --url u -i a -o b", "--url=u --input=a --output=b"),
    ] {
        assert_eq!(run(line, false).unwrap().0, expected, "{line}");
    }
}

#[test]
fn the_link_and_its_ranks_have_vllms_defaults() {
    let defaults = "d/M --host=0.0.0.0 --served-model-name=d/M --device=auto";
    assert_eq!(run("bin/vllm serve d/M", true).unwrap(), (defaults.into(), String::new()));
    let line = CommandLine::translate(["vllm", "serve", "--download-dir", "/d"].map(Into::into).into(), &|_| None);
    assert_eq!(line.unwrap().environment, [("HF_HUB_CACHE", "/d".into()), (DEFAULTS_VARIABLE, "1".into())]);
    assert_eq!(run(&format!("{DEFAULTS_VARIABLE}=1 distkv serve d/M"), true).unwrap().0, defaults);
    let own = "DISTKV_DEVICE=cpu DISTKV_LISTEN=0 vllm serve M --served-model-name n";
    assert_eq!(run(own, true).unwrap().0, "M --served-model-name=n");
}

#[test]
fn a_model_on_the_cpu_is_explained() {
    assert!(run("distkv serve M", true).unwrap().1.contains("leaves a GPU idle"));
    for (line, has_gpu) in [("M", false), ("M --device cpu", true), ("--no-model", true)] {
        assert_eq!(run(&format!("distkv serve {line}"), has_gpu).unwrap().1, "", "{line}");
    }
    let line = "distkv serve M --gpu-memory-utilization 0.9";
    assert_eq!(run(line, true).unwrap(), ("M --gpu-memory-utilization=0.9 --device=auto".into(), String::new()));
    let (words, notes) = run(line, false).unwrap();
    assert_eq!(words, "M --device=auto");
    assert!(notes.contains("no GPU is usable: none") && notes.ends_with("--gpu-memory-utilization"), "{notes}");
}

#[test]
fn each_option_of_the_recipes_is_known_and_has_one_rule() {
    let names = BTreeSet::from_iter(table::rules().map(|(name, _)| name));
    assert_eq!(names.len(), table::rules().count(), "an option has two rules");
    let program = crate::cli::command();
    let own = program.find_subcommand("serve").unwrap();
    for spelled in RECIPE_OPTIONS.split(' ').filter(|name| *name != "--config") {
        let name = words::canonical(spelled, own).0;
        assert!(table::rule(&name).is_some() || words::find(own, &name).is_some(), "{spelled}");
    }
}

#[test]
fn each_model_gets_the_options_of_the_node_and_its_own() {
    let folder = tempfile::tempdir().unwrap();
    let with = |config: &str, more: &str| {
        let path = folder.path().join("models.yaml");
        std::fs::write(&path, config).unwrap();
        run(&format!("HOME=/home distkv serve --config {}{more}", path.display()), false).map(|(words, _)| words)
    };
    let config = "max-model-len: 64\nmodels:\n- a\n- {model: b, max_model_len: 2k, kv-cache-dtype: fp8}";
    let expected = "a --max-model-len=32 | b --kv-dtype=fp8 --max-model-len=2000";
    let sorted =
        |lines: &str| Vec::from_iter(lines.split(" | ").map(|it| BTreeSet::from_iter(it.split(' ').map(String::from))));
    assert_eq!(sorted(&with(config, " -c 32").unwrap()), sorted(expected));
    assert_eq!(with(config, " c d").unwrap(), "c --max-model-len=64 | d --max-model-len=64");
    for (config, expected) in [
        (
            "x-base: &b {max_model_len: 8, dtype: half}\nmodels: [{<<: *b, model: a, max-model-len: 9}]",
            "a --dtype=half --max-model-len=9",
        ),
        ("models: [&a {model: a, math: exact}, {<<: [{math: fast}, *a], model: b}]", "a --math=exact | b --math=fast"),
        (
            "models: [2024, {model: 1e3, served-model-name: [3.10, 0x1F]}]",
            "2024 | 1e3 --served-model-name=3.10 --served-model-name=0x1F",
        ),
        ("port: 0x10\nmodels: [{model: a, hf-overrides: {b: 1.50}}]", r#"a --port=16 --hf-overrides={"b":1.5}"#),
        (
            "models: [~/a, {model: b, chat-template: ~/c, revision: ~/d}]",
            "/home/a | b --chat-template=/home/c --revision=~/d",
        ),
        ("enable-lora: on\nlora-modules: x=~/y\nmodel: a", "--enable-lora --lora-modules=x=/home/y --model=a"),
        ("kv-memory: 1MiB\nmodels: [a, {model: b, kv-tokens: 64}]", "a --kv-memory=1MiB | b --kv-tokens=64"),
        (
            "gpu-memory-utilization: 0.5\ndevice: cuda\nmodels: [{model: a, kv-tokens: 64}]",
            "a --device=cuda --kv-tokens=64",
        ),
        ("cpu-moe: true\nmodels: [{model: a, cpu-moe: no}, {model: b, host-experts: 2}]", "a | b --host-experts=2"),
        ("kv-dtype: fp8\nmodels: [{model: a, kv-dtype: ~}, {model: b, kv-cache-dtype: auto}]", "a | b"),
        ("enable-prefix-caching: false\nmodels: [{model: a, enable-prefix-caching: true}]", "a"),
    ] {
        assert_eq!(sorted(&with(config, "").unwrap()), sorted(expected), "{config}");
    }
    assert_eq!(with(config, " --model c").unwrap(), "--max-model-len=64 --model=c");
    for (config, error) in [
        ("models: [{model: a, port: 1}]", "models.yaml: entry 1 (`a`): --port applies to the whole node"),
        ("models: [{served-model-name: a}]", "needs a `model`"),
        ("models: [a, {model: b, speed: 1}]", "models.yaml: entry 2 (`b`): `speed` is not an option"),
        ("models:\n- model: a\n  dtype: auto\n  model: b", "the key `model` appears a second time at line 4"),
        ("port: 1\nport: 2", "the key `port` appears a second time at line 2"),
        ("models: [{<<: a, model: b}]", "`<<` takes a mapping"),
        ("models: []", "at least one model"),
        ("model: a\nmodels: [b]", "either `model` or `models`"),
    ] {
        assert!(with(config, "").unwrap_err().contains(error), "{config}");
    }
    assert!(run("distkv batch a b -i x -o y", false).unwrap_err().contains("a batch job runs one model"));
    let mut program = crate::cli::command();
    program.build();
    let own = program.find_subcommand("serve").unwrap();
    models::PER_MODEL.iter().for_each(|name| assert!(words::find(own, name).is_some(), "{name}"));
}
