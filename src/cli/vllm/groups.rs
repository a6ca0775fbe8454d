//! The many options of vLLM that share a [`Rule`] with others of their kind.

use super::table::{NO_PLUGINS, Rule, USE_A_LAUNCHER};

const NO_CONNECTORS: &str = "nodes share their caches and route requests by themselves, without connectors or events";
const ONLY_EXPERTS: &str = "only experts can stay in host memory; use --host-experts";
const PER_REQUEST: &str = "set this in each request; see docs/api.md";
const USE_A_PROXY: &str = "configure this in a reverse proxy";
const CHANGES_THE_OUTPUT: &str = "it would change the output, and is not implemented";
const NOT_IMPLEMENTED: &str = "this feature is not implemented";

/// Each rule with the names of its options.
pub(super) const GROUPS: &[(Rule, &str)] = &[
    // They tune how vLLM loads weights.
    (
        Rule::Switch,
        "--allow-deprecated-quantization --release-weight-page-cache --shuffle-safetensors-files --use-tqdm-on-load",
    ),
    (
        Rule::Tuning,
        "--code-revision --max-parallel-loading-workers --model-impl --model-loader-extra-config --model-share-config \
         --pt-load-map-location --safetensors-load-strategy --safetensors-prefetch-block-size \
         --safetensors-prefetch-num-threads",
    ),
    (Rule::Tunings, "--ignore-patterns"),
    // They select vLLM's kernels.
    (
        Rule::Switch,
        "--enable-flash-late-interaction --enable-mamba-cache-stochastic-rounding --kv-sharing-fast-prefill \
         --monokernel --specialize-active-lora --use-fp64-gumbel --use-replayssm",
    ),
    (
        Rule::Tuning,
        "--engram-config --gdn-prefill-backend --ir-op-priority --kda-decode-backend --kda-prefill-backend \
         --lora-split-k-reduction --mamba-backend --mamba-cache-philox-rounds --mamba-prefill-backend \
         --mamba-ssu-algorithm --performance-mode --replayssm-buffer-len --sparse-indexer-topk-backend",
    ),
    (Rule::Tunings, "--cudagraph-capture-sizes"),
    // They tune how vLLM's ranks communicate and where they run.
    (
        Rule::Switch,
        "--dcp-q-replicate --disable-nccl-for-dp-synchronization --enable-batch-sharded-sampling --enable-dbo \
         --enable-ep-weight-filter --enable-eplb --enable-fault-tolerance --enable-hc-sp --enable-shm-tensor-arena \
         --numa-bind",
    ),
    (
        Rule::Tuning,
        "--all2all-backend --all2all-timeout-seconds --cp-kv-cache-interleave-size --cpu-distributed-timeout-seconds \
         --data-parallel-backend --data-parallel-coordinator-startup-timeout-seconds --dbo-decode-token-threshold \
         --dbo-prefill-token-threshold --dbo-schedule --dcp-comm-backend --dcp-kv-cache-interleave-size \
         --distributed-timeout-seconds --dp-sync-interval --eplb-config --expert-placement-strategy \
         --fault-tolerance-config --ubatch-size",
    ),
    (Rule::Tunings, "--numa-bind-cpus --numa-bind-nodes"),
    // They tune vLLM's scheduler.
    (
        Rule::Switch,
        "--disable-chunked-mm-input --enable-prefill-hold --long-prefill-token-threshold-adaptive \
         --scheduler-reserve-full-isl",
    ),
    (
        Rule::Tuning,
        "--async-scheduling-depth --cache-aware-admission-threshold --cache-aware-admission-window \
         --long-prefill-token-threshold --max-async-kv-loads-per-step --max-num-inflight-kv-loads \
         --max-num-scheduled-tokens --pp-microbatch-min-tokens --prefill-hold-max-wait --prefill-hold-ttft-weight \
         --prefill-schedule-interval --scheduling-policy --watermark",
    ),
    // They tune how vLLM manages memory.
    (
        Rule::Switch,
        "--disable-hybrid-kv-cache-manager --enable-cumem-allocator --enable-extensible-kv-cache \
         --enable-mamba-shared-prefix-checkpoint --enable-nccl-comm-suspend --sleep-mode-offload-cudagraph \
         --swa-bounded-replay",
    ),
    (
        Rule::Tuning,
        "--mamba-block-size --offload-backend --offload-num-in-group --offload-prefetch-step \
         --prefix-cache-retention-interval --prefix-caching-hash-algo --prefix-match-unit --sleep-mode-backend",
    ),
    // They tune vLLM's processing of images.
    (Rule::Switch, "--interleave-mm-strings --mm-device-do-normalize --skip-mm-profiling"),
    (
        Rule::Tuning,
        "--encoder-cache-size --mm-hasher-algorithm --mm-ipc-gpu-memory-gb --mm-processor-device \
         --mm-shm-cache-buffer-name --mm-shm-cache-max-object-size-mb --mm-tensor-ipc",
    ),
    // They configure vLLM's logs and profilers, and metrics that DistKV does not have.
    (
        Rule::Switch,
        "--aggregate-engine-logging --cudagraph-metrics --enable-layerwise-nvtx-tracing --enable-log-deltas \
         --enable-log-outputs --enable-log-requests --enable-logging-iteration-details --enable-mfu-metrics \
         --fail-on-environ-validation --jit-monitor-verbose --kv-cache-metrics --log-error-stack \
         --ray-workers-use-nsight",
    ),
    (
        Rule::Tuning,
        "--custom-histogram-buckets --disable-access-log-for-endpoints --jit-monitor-mode --kv-cache-metrics-sample \
         --log-level --logging-config --max-log-len --profiler-config --show-hidden-metrics-for-version \
         --watchdog-config",
    ),
    // They tune vLLM's web server.
    (Rule::Switch, "--disable-fastapi-docs --enable-offline-docs"),
    (
        Rule::Tuning,
        "--endpoint-plugin-stop-timeout --h11-max-header-count --h11-max-incomplete-event-size --renderer-num-workers \
         --sse-keep-alive-interval",
    ),
    // DistKV needs no option for these features.
    (
        Rule::Switch,
        "--enable-lora-embedding-modules --enable-mixed-moe-lora-format --enable-request-id-headers \
         --enable-tokenizer-info-endpoint --skip-tokenizer-init --trust-request-mm-kwargs",
    ),
    (
        Rule::Refused("the model's own configuration and tokenizer are used; change them in a copy of its directory"),
        "--hf-config-path --tokenizer-revision",
    ),
    (Rule::Refused("weights are not quantized while they load; use a quantized checkpoint"), "--quantization-config"),
    (
        Rule::Refused(NO_PLUGINS),
        "--additional-config --ec-manager-config --io-processor-plugin --logits-processors --model-class-overrides \
         --scheduler-cls --worker-extension-cls",
    ),
    (Rule::OnlyDefault(&["auto"], NO_PLUGINS), "--worker-cls"),
    (
        Rule::Refused(USE_A_LAUNCHER),
        "--data-parallel-rank --data-parallel-start-rank --data-parallel-supervisor-port \
         --dp-supervisor-probe-failure-threshold --dp-supervisor-probe-interval-s --dp-supervisor-probe-timeout-s \
         --elastic-ep-max-dp-size --headless-client-handshake-address",
    ),
    (
        Rule::OnlyOff(USE_A_LAUNCHER),
        "--data-parallel-external-lb --data-parallel-hybrid-lb --data-parallel-multi-port-external-lb \
         --enable-elastic-ep",
    ),
    (
        Rule::OnlyDefault(&["1"], "idle instances compute long prompts together; see --share-prompts"),
        "--prefill-context-parallel-size",
    ),
    (
        Rule::Refused(NO_CONNECTORS),
        "--ec-events-config --ec-transfer-config --kv-events-config --mm-tensor-refs-config",
    ),
    (Rule::OnlyOff(NO_CONNECTORS), "--enable-prompt-token-ids --enable-scale-out --mm-encoder-only --tokens-only"),
    (Rule::OnlyDefault(&["native"], NO_CONNECTORS), "--kv-offloading-backend"),
    (Rule::Refused("select GPUs with CUDA_VISIBLE_DEVICES or --device"), "--device-ids"),
    (Rule::Refused("set the size of the pool with --kv-tokens"), "--num-gpu-blocks-override"),
    (Rule::Refused("the queue is limited by its requests; use --max-waiting"), "--max-num-queued-tokens"),
    (Rule::Refused(ONLY_EXPERTS), "--cpu-offload-params --offload-params"),
    (Rule::OnlyDefault(&["0"], ONLY_EXPERTS), "--offload-group-size"),
    (Rule::Refused(PER_REQUEST), "--default-mm-loras --masked-token-ids --reasoning-effort-map"),
    (Rule::OnlyOff(PER_REQUEST), "--exclude-tools-when-tool-choice-none"),
    (Rule::OnlyDefault(&["auto"], PER_REQUEST), "--anthropic-disabled-thinking-effort --tool-strict-level"),
    (Rule::Refused(USE_A_PROXY), "--allowed-headers --allowed-methods --max-tokenize-tokens --root-path --ssl-ciphers"),
    (Rule::OnlyOff(USE_A_PROXY), "--allow-credentials --enable-ssl-refresh"),
    (
        Rule::Refused(CHANGES_THE_OUTPUT),
        "--kv-cache-dtype-skip-layers --lora-target-modules --mm-encoder-attn-dtype --mm-encoder-fp8-scale-path \
         --mm-encoder-fp8-scale-save-margin --mm-encoder-fp8-scale-save-path --reasoning-config --watermark-config",
    ),
    (Rule::OnlyOff(CHANGES_THE_OUTPUT), "--disable-sliding-window --mm-encoder-fp8-scale-save-every-wrap"),
    (Rule::OnlyDefault(&["assistant"], CHANGES_THE_OUTPUT), "--response-role"),
    (Rule::OnlyDefault(&["auto", "float32"], CHANGES_THE_OUTPUT), "--mamba-cache-dtype"),
    (
        Rule::Refused(NOT_IMPLEMENTED),
        "--aux-output-config --cohere-format --collect-detailed-traces --diffusion-config --fingerprint-value \
         --grpc-port --max-lora-cls-labels --otlp-traces-endpoint --sleep-preserve-parameter-names \
         --video-pruning-method --video-pruning-rate",
    ),
    (
        Rule::OnlyOff(NOT_IMPLEMENTED),
        "--checkpoint-prepare-on-startup --cohere-is-reasoning-model --enable-mm-embeds --enable-moe-shared-loras \
         --enable-per-request-metrics --enable-prompt-embeds --enable-server-load-tracking \
         --enable-tower-connector-lora --enable-trace-replay --grpc --return-sampling-mask",
    ),
    (Rule::OnlyDefault(&["none"], NOT_IMPLEMENTED), "--fingerprint-mode --per-request-spec-decode-metrics"),
];
