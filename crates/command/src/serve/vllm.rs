//! vLLM-compatible options with no native equivalent. Each is either honored or rejected with advice. Most are hidden
//! from `--help`, and their doc comments are their rows in `docs/vllm.md`.

use std::num::NonZeroUsize;

use anyhow::{bail, ensure};
use clap::ValueEnum;
use distkv_compute::device::tensor::DType;
use distkv_cuda::driver;
use distkv_engine::node::device::DeviceName;
use distkv_model::hf::GenerationDefaults;
use distkv_model::load::ModelFiles;
use distkv_model::sampler::SamplingParams;
use distkv_model::weights::{LayerParam, Param};
use distkv_text::parser::{Parsers, ReasoningParser, ToolParser};
use serde::Deserialize;

use crate::args::model::default_sampling;
use crate::args::options::{EngineOptions, KvDtypeArg};

/// Data type of the weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Dtype {
    /// Use the type in the model's files.
    #[default]
    Auto,
    #[value(alias = "bf16")]
    Bfloat16,
    #[value(aliases = ["half", "f16", "fp16"])]
    Float16,
    #[value(aliases = ["float", "f32", "fp32"])]
    Float32,
}

#[derive(Clone, Debug, clap::Args)]
pub struct VllmOptions {
    /// Fraction of GPU memory to use, from 0 to 1; the KV cache gets what the model leaves of it.
    ///
    /// It cannot be combined with --kv-memory or --kv-tokens, and it changes the default of --device to `auto`.
    #[arg(long, env = "DISTKV_GPU_MEMORY_UTILIZATION", value_parser = fraction, display_order = 10)]
    #[arg(conflicts_with_all = ["kv_memory", "kv_tokens"], help_heading = "Memory")]
    pub gpu_memory_utilization: Option<f64>,
    /// Data type of the computation. This option converts no weights.
    ///
    /// The model runs on a CPU in the type of its files, and on a GPU in bf16, or in f16 with `--kv-dtype f16`. Another
    /// 16-bit type gets a note in the log. On a CPU, `float32` changes the defaults to `--math exact --kv-dtype f32`. On a
    /// GPU it is refused, except for encoders.
    #[arg(long, env = "DISTKV_DTYPE", value_enum, default_value_t, help_heading = "Computing")]
    dtype: Dtype,
    /// Starts that many instances on this host, or on the hosts of `--nnodes`. They lend KV memory to each other. Each
    /// instance has its own HTTP port, but clients need only the one of `--port`, because requests are forwarded
    /// between instances. `distkv batch` refuses a value above 1.
    #[arg(long, hide = true, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=256))]
    pub data_parallel_size: u16,
    /// Names the syntax of tool calls, which is otherwise detected from the chat template. The values are `apertus`,
    /// `deepseek_v3`, `deepseek_v31`, `deepseek_v32`, `deepseek_v4`, `gemma4`, `glm45`, `glm47`, `granite`, `granite4`,
    /// `hermes`, `kimi_k2`, `llama3_json`, `llama4_json`, `llama4_pythonic`, `minimax_m2`, `mistral`, `olmo3`,
    /// `openai`, `pythonic`, `qwen3_coder` and `qwen3_xml`, and others are refused.
    #[arg(long, hide = true, value_name = "NAME")]
    pub tool_call_parser: Option<ToolParser>,
    /// Names the syntax of reasoning, which is otherwise detected from the chat template. The values are `apertus`,
    /// `deepseek_r1`, `deepseek_v3`, `deepseek_v4`, `gemma4`, `glm45`, `kimi_k2`, `minimax_m2`, `mistral`,
    /// `nemotron_v3`, `olmo3`, `openai_gptoss` and `qwen3`, and others are refused.
    #[arg(long, hide = true, value_name = "NAME")]
    pub reasoning_parser: Option<ReasoningParser>,
    /// Makes `return_tokens_as_token_ids` the default of requests.
    #[arg(long, hide = true)]
    pub return_tokens_as_token_ids: bool,
    /// Streams of chats and completions have `usage` in every chunk and at their end, whatever their `stream_options`.
    #[arg(long, hide = true)]
    pub enable_force_include_usage: bool,
    /// Structured JSON output is a single line, with a space after each comma and colon.
    #[arg(long, hide = true)]
    pub disable_any_whitespace: bool,
    /// Stops requests from reusing the KV of other requests. It cannot be combined with `--kv-disk`.
    #[arg(long, hide = true, conflicts_with = "kv_disk")]
    pub no_enable_prefix_caching: bool,
    /// Seeds the random numbers of requests that have no `seed` of their own. The nodes of a cluster draw different
    /// series from the same value, so their samples differ. Only a node that serves alone repeats its series after a
    /// restart.
    #[arg(long, hide = true)]
    pub seed: Option<u64>,
    /// With `auto`, the model's files supply the default sampling parameters. With `vllm`, the model's defaults are
    /// ignored. A path is not accepted.
    #[arg(long, hide = true, value_parser = ["auto", "vllm"], default_value = "auto")]
    pub generation_config: String,
    /// Sets the defaults of `temperature`, `top_p`, `top_k`, `min_p` and `repetition_penalty`. `max_new_tokens` caps
    /// the output, as `--max-output-tokens` does. Other fields are refused.
    #[arg(long, hide = true, value_name = "JSON", value_parser = overrides)]
    override_generation_config: Option<SamplingOverrides>,
    /// Converts nothing. The node refuses to start if the checkpoint is not quantized, or is FP8 where the option names
    /// an integer format or the reverse. The values are `fp8`, `awq`, `awq_marlin`, `gptq`, `gptq_marlin`,
    /// `compressed-tensors`, `mxfp4` and `gguf`, and others are refused.
    #[arg(long, hide = true, value_parser = QUANTIZATIONS)]
    pub quantization: Option<String>,
}

const QUANTIZATIONS: [&str; 8] =
    ["fp8", "awq", "awq_marlin", "gptq", "gptq_marlin", "compressed-tensors", "mxfp4", "gguf"];

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct SamplingOverrides {
    temperature: Option<f32>,
    top_p: Option<f32>,
    /// -1 and 0 disable top-k.
    top_k: Option<i32>,
    min_p: Option<f32>,
    repetition_penalty: Option<f32>,
    max_new_tokens: Option<NonZeroUsize>,
}

fn overrides(text: &str) -> Result<SamplingOverrides, serde_json::Error> {
    serde_json::from_str(text)
}

fn fraction(text: &str) -> Result<f64, String> {
    let fraction = text.parse().ok().filter(|fraction| *fraction > 0.0 && *fraction <= 1.0);
    fraction.ok_or_else(|| format!("`{text}` is not a fraction above 0 and up to 1, such as 0.9"))
}

impl VllmOptions {
    /// Bytes of GPU memory that the KV pool must leave free.
    pub fn spare(&self, device: DeviceName) -> anyhow::Result<usize> {
        let Some(fraction) = self.gpu_memory_utilization else { return Ok(0) };
        let DeviceName::Cuda(ordinal) = device else {
            bail!("--gpu-memory-utilization requires a GPU (--device cuda:0); on the CPU, use --kv-memory");
        };
        Ok(spare(driver::describe(ordinal)?.memory, fraction))
    }

    pub(super) fn max_new_tokens(&self) -> Option<NonZeroUsize> {
        self.override_generation_config?.max_new_tokens
    }

    pub fn parsers(&self) -> Parsers {
        Parsers { tools: self.tool_call_parser, reasoning: self.reasoning_parser }
    }

    /// The sampling parameters of requests that set none, given the `model`'s.
    pub fn default_sampling(&self, model: &GenerationDefaults) -> SamplingParams {
        let base = if self.generation_config == "vllm" { SamplingParams::default() } else { default_sampling(model) };
        let given = self.override_generation_config.unwrap_or_default();
        SamplingParams {
            temperature: given.temperature.unwrap_or(base.temperature),
            top_p: given.top_p.unwrap_or(base.top_p),
            top_k: given.top_k.map_or(base.top_k, |k| k.max(0) as u32),
            min_p: given.min_p.unwrap_or(base.min_p),
            repetition_penalty: given.repetition_penalty.unwrap_or(base.repetition_penalty),
            ..base
        }
    }

    /// Compares `--dtype` and `--quantization` with the type of the loaded weights. Returns a note for the log.
    pub fn check(&self, files: &ModelFiles, engine: &EngineOptions) -> anyhow::Result<Option<String>> {
        // An encoder's files have any of these types, and the options may be meant for the node's other models.
        if files.encoder.is_some() {
            return Ok(None);
        }
        if let Some(method) = &self.quantization {
            // Checkpoints leave some layers, or all but the experts, unquantized.
            let matrices = [LayerParam::Q, LayerParam::Down, LayerParam::ExpertDown(0)];
            let params = (0..files.config.layers).flat_map(|layer| matrices.map(|it| Param::Layer(layer, it)));
            let is_quantized = params.filter_map(|param| files.weights.get(param)).any(|tensor| match tensor.dtype {
                DType::F32 | DType::F16 | DType::Bf16 => false,
                dtype => method == "compressed-tensors" || (method == "fp8") == (dtype == DType::F8E4m3),
            });
            ensure!(
                is_quantized,
                "--quantization {method}: the model's weights have another format and are not converted; omit \
                 --quantization, or load {method} files"
            );
        }
        let layer = files.weights.get(Param::Layer(0, LayerParam::Q)).map(|tensor| tensor.dtype);
        check(self.dtype, layer.unwrap_or(DType::Bf16), engine)
    }
}

fn spare(memory: usize, fraction: f64) -> usize {
    (memory as f64 * (1.0 - fraction)) as usize
}

fn check(requested: Dtype, files: DType, engine: &EngineOptions) -> anyhow::Result<Option<String>> {
    let requested = match requested {
        Dtype::Auto => return Ok(None),
        Dtype::Bfloat16 => DType::Bf16,
        Dtype::Float16 => DType::F16,
        Dtype::Float32 => DType::F32,
    };
    // On a GPU the compute type follows the KV cache type, not the type in the weight files.
    let on_gpu = engine.device != DeviceName::Cpu;
    let loaded = match engine.kv_dtype {
        // The CPU dequantizes FP8 while loading.
        _ if !on_gpu && files == DType::F8E4m3 => DType::Bf16,
        _ if !on_gpu => files,
        KvDtypeArg::F16 => DType::F16,
        _ => DType::Bf16,
    };
    let remedy = if on_gpu { format!("use --kv-dtype {requested}") } else { format!("load {requested} files") };
    match requested {
        _ if requested == loaded => Ok(None),
        DType::F32 if on_gpu => {
            bail!("--dtype float32: a GPU runs the model in {loaded}; omit --dtype, or use the CPU")
        }
        // The CPU upcasts weights as it reads them.
        DType::F32 => Ok(None),
        // Scripts name a 16-bit type out of habit, or for GPUs that lack bf16.
        _ => Ok(Some(format!(
            "--dtype {requested} has no effect: the model runs in {loaded}; for {requested}, {remedy}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        engine: EngineOptions,
        #[arg(long)]
        kv_memory: Option<usize>,
        #[arg(long)]
        kv_tokens: Option<usize>,
        #[arg(long)]
        kv_disk: Option<String>,
        #[command(flatten)]
        vllm: VllmOptions,
    }

    fn parse(args: &[&str]) -> Result<Cli, String> {
        Cli::try_parse_from([&["distkv"], args].concat()).map_err(|error| error.to_string())
    }

    #[test]
    fn gpu_memory_utilization_requires_a_gpu() {
        assert_eq!(spare(1000, 0.75), 250);
        let cli = parse(&["--gpu-memory-utilization", "0.9"]).unwrap();
        assert!(cli.vllm.spare(DeviceName::Cpu).unwrap_err().to_string().contains("--kv-memory"));
        assert_eq!(parse(&[]).unwrap().vllm.spare(DeviceName::Cpu).unwrap(), 0);
        assert!(parse(&["--gpu-memory-utilization", "90"]).is_err());
        assert!(parse(&["--gpu-memory-utilization", "0.9", "--kv-memory", "1"]).is_err());
    }

    #[test]
    fn weights_keep_their_type() {
        let error_for = |args: &[&str], files| {
            let cli = parse(args).unwrap();
            check(cli.vllm.dtype, files, &cli.engine).unwrap_or_else(|error| Some(format!("refused: {error}")))
        };
        assert_eq!(error_for(&["--dtype", "auto"], DType::Q4_1), None);
        assert_eq!(error_for(&["--dtype", "half"], DType::F16), None);
        assert_eq!(error_for(&["--dtype", "bf16"], DType::F8E4m3), None);
        assert!(error_for(&["--dtype", "bfloat16"], DType::Q4_1).unwrap().contains("runs in q4_1"));
        assert!(error_for(&["--dtype", "half"], DType::Bf16).unwrap().starts_with("--dtype f16 has no effect"));
        let gpu = |dtype| error_for(&["--device", "cuda:0", "--dtype", dtype], DType::F16);
        assert_eq!(gpu("bfloat16"), None);
        assert!(gpu("float16").unwrap().contains("--kv-dtype f16"));
        assert!(gpu("float32").unwrap().starts_with("refused"));
    }
}
