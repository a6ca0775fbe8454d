//! Whether the ranks of a job may differ in an option of `serve` or `batch`. They must share what decides who may call
//! the job, and what a response is. They may differ in where they listen and compute, and in what only affects speed.

/// Among which ranks an option must be equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All that take requests. In a layout, an entry that sets the option is compared only within itself.
    Nodes,
    /// All that take requests and have a model, within an entry of a layout.
    Leaders,
    /// All that have a model, within an entry of a layout.
    Ranks,
}

/// What of an option must be equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compared {
    Text,
    /// The text, which no message shows.
    Secret,
    /// The content of the file that it names, or else the text. Each host may keep its copy at another path.
    Content,
    /// The configuration and a sample of the weights of the model that it names, or else the text.
    Model,
    /// Only whether it is given.
    Presence,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    MayDiffer,
    Equal(Scope, Compared),
    /// Ranks that differ in it do not find each other, and exit with advice when their wait ends.
    ToMeet,
    /// Ranks that differ in it work apart, if each has an output of its own.
    BatchFile,
}

/// The names in each row are separated by whitespace, and lack their leading dashes.
const RULES: [(Rule, &str); 13] = [
    (Rule::Equal(Scope::Nodes, Compared::Secret), "api-key"),
    (Rule::Equal(Scope::Nodes, Compared::Content), "api-key-file config"),
    (Rule::Equal(Scope::Nodes, Compared::Presence), "tls-cert tls-key usage-log"),
    (
        Rule::Equal(Scope::Nodes, Compared::Text),
        "allow-origin cache-per-api-key key-limits no-auth service-tier share-cache-between-keys url",
    ),
    (Rule::Equal(Scope::Ranks, Compared::Model), "model"),
    (
        Rule::Equal(Scope::Ranks, Compared::Text),
        "decode-context-parallel-size hf-overrides pipeline-parallel-size revision tensor-parallel-size",
    ),
    (Rule::Equal(Scope::Leaders, Compared::Model), "assistant-model lora-modules mmproj"),
    (Rule::Equal(Scope::Leaders, Compared::Content), "chat-template"),
    (
        Rule::Equal(Scope::Leaders, Compared::Text),
        "allowed-local-media-path allowed-media-domains allowed-update-path always-resident batch-invariant
         chat-template-kwargs convert disable-any-whitespace enable-force-include-usage enable-lora
         enable-return-routed-experts enable-sleep-mode enable-training-api return-tokens-as-token-ids
         generation-config kv-dtype language-model-only logprobs-mode max-expert-lora-rank max-logprobs
         max-lora-rank max-model-len max-output-tokens media-io-kwargs mm-processor-kwargs no-enable-prefix-caching
         no-kv-scales override-generation-config pooler-config prediction-head reasoning-parser runner served-model-name
         tool-call-parser trust-request-chat-template",
    ),
    (Rule::ToMeet, "cluster cluster-key-file data-parallel-size independent insecure-fabric master-port nnodes"),
    (Rule::BatchFile, "input output"),
    // Addresses, the network, the log, and what only rank 0 of a batch uses.
    (
        Rule::MayDiffer,
        "check concurrency exchange-deadline-ms fabric fabric-listen fabric-ports gpudirect-level headless host insecure
         join listen log log-format lost-after-ms master master-addr min-members near node-rank ofi-domains ofi-provider
         port rails rendezvous request-timeout require-gpudirect require-rdma retry-failed suspicion-ms tls-ca
         verbs-devices verbs-gid-index verbs-pkey verbs-service-level verbs-timeout verbs-traffic-class wait-seconds",
    ),
    // Devices, memory and speed. The ranks of one instance compare what their steps need when they load.
    (
        Rule::MayDiffer,
        "always-speculate block-tokens chunk-tokens cpu-moe creditor-threads device disable-gpu-features draft-model
         draft-tokens drain-seconds dtype experimental-gpu-kernels gpu-check-seconds gpu-memory-utilization gpu-self-test
         host-experts host-kv-memory isolate-model kv-disk kv-disk-size kv-memory kv-replicas kv-tokens lend math
         max-inter-token-ms max-loras max-resident max-sequences max-waiting move-tokens no-model no-pin
         overlap-kv-transfers place quantization reserve-sms response-store seed share-prompts sliding-window-kv
         speculative-tokens split-steps step-timeout-ms threads",
    ),
];

/// Each option's name, without its leading dashes, and its rule.
pub fn all() -> impl Iterator<Item = (&'static str, Rule)> {
    RULES.into_iter().flat_map(|(rule, names)| names.split_whitespace().map(move |name| (name, rule)))
}
