//! A model's configuration, independent of the file format and resolved to the values that the transformer needs. The
//! parsers (`hf`, `gguf`) reject unknown fields that could change the computation.

mod compressed;
pub(crate) mod encoder;
mod stage;
mod streams;

use distkv_compute::device::experts::{Gating, Routing};
use distkv_compute::device::{
    AttentionShape, DeltaShape, IndexShape, LatentShape, LayerAttention, NgramState, PositionEncoding, QueryScaling,
    Rope, StateLayer, Window,
};
use distkv_kv::step::HeadKind;
use serde::{Deserialize, Serialize};

pub use self::compressed::{Compressed, History};
pub use self::streams::{Mixing, Ngrams, Streams};

/// Model family. Selects parsing rules and tensor names, and is shown by `inspect`. The forward pass depends only on
/// the other fields of [`ModelConfig`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Family {
    /// Llama 2 and 3.x, SmolLM2.
    Llama,
    Mistral,
    Ministral3,
    /// Qwen2 and Qwen2.5.
    Qwen2,
    /// Qwen3 and Qwen3-VL (dense).
    Qwen3,
    /// Phi-3 and Phi-4.
    Phi3,
    /// Granite 3 (dense).
    Granite,
    /// Granite 4 and 4 H.
    Granite4,
    Gemma3,
    Gemma4,
    /// GLM-4 of April 2025 (dense).
    Glm4,
    Mixtral,
    /// Qwen3, Qwen3-Coder and Qwen3-VL (MoE).
    Qwen3Moe,
    /// GLM-4.5, GLM-4.5-Air and GLM-4.6.
    Glm4Moe,
    GptOss,
    Olmo2,
    Olmo3,
    SmolLm3,
    Qwen3Next,
    /// Qwen3.5 and Qwen3.6 (dense).
    Qwen35,
    Qwen35Moe,
    DeepseekV2,
    /// DeepSeek-V3, DeepSeek-R1, Kimi K2 and GLM-4.7-Flash.
    DeepseekV3,
    /// Mistral Small 4.
    Mistral4,
    MinimaxM2,
    /// Apertus 1 and 1.5.
    Apertus,
    /// Nemotron-H, Nemotron Nano 2 and Nemotron 3.
    NemotronH,
    DeepseekV32,
    /// GLM-5.
    GlmMoeDsa,
    /// Granite 3 (MoE).
    GraniteMoe,
    Llama4,
    /// Qwen3.8-Flash-Next and Qwen4.
    Qwen4,
    /// GLM-5.3-Flash.
    Glm5Next,
    MistralLarge4,
    DeepseekV4,
    /// This and the following families are [encoders](crate::encoder).
    Bert,
    Roberta,
    XlmRoberta,
    Mpnet,
    NomicBert,
    ModernBert,
    /// Gemma 3 with bidirectional attention.
    EmbeddingGemma,
}

/// How a layer mixes tokens.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Mixer {
    /// With the heads of [`ModelConfig::layer_attention`].
    Attention(AttentionKind),
    Latent(LatentKind),
    /// A gated delta net or a Mamba-2 layer, which stores no KV.
    Recurrent(DeltaShape),
    /// Attention to a window, and to entries that stand for groups of earlier tokens. A model has it in all layers or in none.
    Compressed(Compressed),
}

/// Multi-head latent attention.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct LatentKind {
    pub shape: LatentShape,
    /// Set if the queries too pass through a bottleneck, of this size.
    pub query_rank: Option<usize>,
    pub sparse: Option<Sparse>,
}

/// A layer attends only to the keys that an indexer selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sparse {
    pub index: IndexShape,
    /// The layer has no indexer, and uses the previous layer's selection.
    pub is_shared: bool,
}

/// What follows a layer's mixer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedForwardKind {
    Absent,
    Dense,
    Experts,
}

/// The activation of the dense MLPs and shared experts, if it has no gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ungated {
    SquaredRelu,
    /// Each layer has its own parameters.
    Xielu,
}

impl Mixer {
    /// Llama's attention.
    pub const ATTENTION: Self = Self::Attention(AttentionKind::PLAIN);

    /// The shape of the layer's own indexer.
    pub fn indexer(&self) -> Option<IndexShape> {
        match *self {
            Self::Latent(LatentKind { sparse: Some(Sparse { index, is_shared: false }), .. }) => Some(index),
            Self::Attention(kind) => kind.index,
            Self::Compressed(layer) => layer.indexer(),
            _ => None,
        }
    }

    pub fn compressed(&self) -> Option<Compressed> {
        if let Self::Compressed(layer) = self { Some(*layer) } else { None }
    }

    /// False if the layer has only a recurrent state, and what it keeps in index blocks.
    pub fn has_kv(&self) -> bool {
        match self {
            Self::Attention(_) | Self::Latent(_) => true,
            Self::Recurrent(_) => false,
            Self::Compressed(layer) => layer.pooled_ratio().is_some(),
        }
    }

    /// True if the layer depends on the previous layer's selection.
    pub fn shares_selection(&self) -> bool {
        matches!(self, Self::Latent(LatentKind { sparse: Some(Sparse { is_shared: true, .. }), .. }))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttentionKind {
    /// False for a layer without position encoding (NoPE).
    pub rope: bool,
    /// The Q projection also yields a sigmoid gate for each head's output.
    pub gated: bool,
    /// QK-norm normalizes all heads as one vector.
    pub norm_spans_heads: bool,
    /// Each query and key head goes through an RMSNorm without weights.
    pub weightless_norm: bool,
    /// The layer attends only to the keys that an indexer of this shape selects.
    pub index: Option<IndexShape>,
}

impl AttentionKind {
    pub const PLAIN: Self =
        Self { rope: true, gated: false, norm_spans_heads: false, weightless_norm: false, index: None };
}

/// A layer stores its keys and values divided by these powers of two, so that they fit the range of FP8.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct KvScales {
    pub key: f32,
    pub value: f32,
}

/// Configuration of the mixture-of-experts (MoE) layers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Mixture {
    /// Routed experts per layer.
    pub experts: usize,
    /// Intermediate size of each expert.
    pub ffn: usize,
    /// How the router selects and weights experts.
    pub routing: Routing,
    /// Activation function of the experts.
    pub gating: Gating,
    /// Number of leading layers that have a dense MLP instead of experts.
    pub dense_layers: usize,
    /// Number of leading layers that take a token's experts from a [table](distkv_compute::device::experts::Experts::table).
    pub hashed_layers: usize,
    /// Intermediate size of the shared expert, which processes every token; 0 if there is none.
    pub shared: usize,
    /// The shared expert and the routed experts have separate pre- and post-norms (Gemma 4).
    pub parallel: bool,
    /// The routed experts work on a projection of the residual stream to this size.
    pub latent: Option<usize>,
    /// A token selects one expert, whose input is multiplied by the sigmoid of its score (Llama 4).
    pub weighs_inputs: bool,
}

/// Dimensions of the per-layer input embeddings (Gemma 3n and 4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInputs {
    /// Embedding size per layer (`hidden_size_per_layer_input`).
    pub width: usize,
    /// Rows of the embedding table (`vocab_size_per_layer_input`).
    pub vocab: usize,
}

/// The layers in which the tokens of an image attend to each other in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Bidirectional {
    Never,
    SlidingLayers,
    AllLayers,
}

/// A multi-token prediction (MTP) head.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Head {
    /// One more layer like the model's; see [`ModelConfig::with_head`].
    Layer,
    Assistant(Assistant),
}

/// Gemma 4's head: a few narrow layers with a dense MLP, which have the model's attention heads and share its KV.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assistant {
    pub layers: usize,
    /// Size of its residual stream.
    pub hidden: usize,
    pub ffn: usize,
    /// Its checkpoint stores the LM head as an embedding.
    pub tied_embeddings: bool,
}

/// Deviations from the Llama architecture that the loader turns into weights and layer settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Extras {
    /// Multiplier of the token embeddings.
    pub embedding_scale: f32,
    /// Multiplier of the logits.
    pub logit_scale: f32,
    /// The MLP uses GeGLU instead of SwiGLU.
    pub gelu: bool,
    pub ungated: Option<Ungated>,
    /// One entry for each layer, or none if [`Mixture::dense_layers`] says it all.
    pub feed_forwards: Vec<FeedForwardKind>,
    /// The checkpoint numbers mixers and feed-forward blocks separately.
    pub numbers_blocks: bool,
    /// Rows of the embedding, if the LM head has fewer. The further tokens can occur only in prompts.
    pub input_vocab: Option<usize>,
    /// The [windows](ModelConfig::windows) are [chunks](Window::Chunk).
    pub chunks_attention: bool,
    /// Added to the weights of every RMSNorm (1 for Gemma 3).
    pub norm_offset: f32,
    /// Epsilon of the norm within a recurrent layer, if it differs from [`ModelConfig::norm_eps`].
    pub recurrent_norm_eps: Option<f32>,
    /// See [`DeltaNet::sigmoid_gate`](distkv_compute::device::DeltaNet::sigmoid_gate).
    pub sigmoid_recurrent_gate: bool,
    /// See [`DeltaNet::least_log_decay`](distkv_compute::device::DeltaNet::least_log_decay).
    pub least_log_decay: f32,
    /// Epsilon of the norms of both bottlenecks of latent attention.
    pub bottleneck_eps: f32,
    /// Set if there are several residual streams.
    pub streams: Option<Streams>,
    /// One entry for each layer, or none. Only a recurrent layer of a model with `streams` can have n-grams.
    pub ngrams: Vec<Option<Ngrams>>,
    /// RoPE of the layers that attend only to a window, if the other layers have another one.
    pub local_rope: Option<Rope>,
    /// LongRoPE's original context length and its short-context RoPE, which all layers use if no sequence can be
    /// longer.
    pub short_rope: Option<(usize, Rope)>,
    /// Position-dependent query scaling for long contexts (Llama 4 style).
    pub query_scaling: Option<QueryScaling>,
    /// Head configuration of the full-attention layers, if it differs from [`ModelConfig::attention`].
    pub full_heads: Option<AttentionShape>,
    /// Number of trailing layers without their own KV. Each attends to the KV of the last layer that has KV and the
    /// same sliding window.
    pub shared_kv: usize,
    /// For each layer, or for none: the layer whose latents it attends to, which is the same or an earlier one.
    pub latent_sources: Vec<usize>,
    /// The KV-sharing layers have an MLP of twice the intermediate size.
    pub wide_ffn: bool,
    /// Value heads go through an RMSNorm without weights.
    pub normed_values: bool,
    /// In full-attention layers, V is the K projection before its norm (`attention_k_eq_v`).
    pub values_are_keys: bool,
    /// Final logit soft cap: `cap · tanh(logit / cap)`.
    pub logit_cap: Option<f32>,
    /// Per-layer input embeddings.
    pub token_inputs: Option<TokenInputs>,
    /// Sliding-window layers keep the KV of all tokens (`--sliding-window-kv keep`).
    pub keeps_all_kv: bool,
    /// See [`PositionEncoding::axes`]; empty without multimodal RoPE.
    pub rope_axes: Vec<u8>,
    pub bidirectional: Bidirectional,
    /// The prediction head, whose layers follow the model's own.
    pub head: Option<Head>,
}

impl Default for Extras {
    fn default() -> Self {
        Self {
            embedding_scale: 1.0,
            logit_scale: 1.0,
            gelu: false,
            ungated: None,
            feed_forwards: Vec::new(),
            numbers_blocks: false,
            input_vocab: None,
            chunks_attention: false,
            norm_offset: 0.0,
            recurrent_norm_eps: None,
            sigmoid_recurrent_gate: false,
            least_log_decay: 0.0,
            bottleneck_eps: 1e-6,
            streams: None,
            ngrams: Vec::new(),
            local_rope: None,
            short_rope: None,
            query_scaling: None,
            full_heads: None,
            shared_kv: 0,
            latent_sources: Vec::new(),
            wide_ffn: false,
            normed_values: false,
            values_are_keys: false,
            logit_cap: None,
            token_inputs: None,
            keeps_all_kv: false,
            rope_axes: Vec::new(),
            bidirectional: Bidirectional::Never,
            head: None,
        }
    }
}

/// A decoder-only model: a list of layers, each a [`Mixer`] and a feed-forward block with RMSNorms.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModelConfig {
    pub family: Family,
    pub layers: usize,
    /// One for each layer.
    pub mixers: Vec<Mixer>,
    /// Size of the residual stream.
    pub hidden: usize,
    /// Attention heads; see [`layer_attention`](Self::layer_attention).
    pub attention: AttentionShape,
    /// Intermediate size of the dense MLP, and of the experts in families without a separate size for them.
    pub ffn: usize,
    /// `None` for dense models.
    pub mixture: Option<Mixture>,
    /// Rows of the LM head; see [`input_vocab`](Self::input_vocab).
    pub vocab: usize,
    /// Epsilon of every RMSNorm.
    pub norm_eps: f32,
    /// RoPE frequencies, with scaling applied.
    pub rope: Rope,
    /// Maximum context length, in tokens.
    pub max_positions: usize,
    /// The LM head shares the embedding's weights.
    pub tied_embeddings: bool,
    /// Sliding window of each layer; `None` is full attention. Empty if no layer has a sliding window.
    pub windows: Vec<Option<u32>>,
    /// EOS tokens; any of them ends generation.
    pub eos: Vec<u32>,
    pub bos: Option<u32>,
    pub extras: Extras,
    /// One entry for each layer, or none; see [`kv_scales`](super::kv_scales).
    pub kv_scales: Vec<KvScales>,
}

impl ModelConfig {
    pub fn window(&self, layer: usize) -> Option<u32> {
        self.windows.get(layer).copied().flatten()
    }

    /// The number of tokens that a prompt may have, which are the rows of the embedding.
    pub fn input_vocab(&self) -> usize {
        self.extras.input_vocab.unwrap_or(self.vocab)
    }

    /// The elements of a row of all residual streams.
    pub fn stream_width(&self) -> usize {
        self.hidden * self.extras.streams.map_or(1, |streams| streams.count)
    }

    /// The streams that the LM head reads with weights of its own, and that a prediction head continues.
    pub fn final_streams(&self) -> Option<Streams> {
        self.extras.streams.filter(|streams| !matches!(streams.mixing, Mixing::Balanced { weighs_last: false, .. }))
    }

    /// The elements of a row of the [final streams](Self::final_streams), or of the only one.
    pub fn final_width(&self) -> usize {
        self.hidden * self.final_streams().map_or(1, |streams| streams.count)
    }

    /// The streams that `layer` reads and writes, if there are several.
    pub fn streams_at(&self, layer: usize) -> Option<Streams> {
        if layer < self.model_layers() { self.extras.streams } else { self.final_streams() }
    }

    pub fn ngrams(&self, layer: usize) -> Option<&Ngrams> {
        self.extras.ngrams.get(layer)?.as_ref()
    }

    /// What the n-grams of `layer` add to its recurrent state. Their place in the state is left at 0.
    pub fn ngram_state(&self, layer: usize) -> Option<NgramState> {
        let ngrams = self.ngrams(layer)?;
        let row_len = self.delta_shape()?.value_dim;
        let layer = StateLayer { first_row: 0, blocks: 0 };
        let channels = self.stream_width();
        Some(NgramState { layer, row_len, channels, taps: ngrams.taps, dilation: ngrams.hash.tokens() })
    }

    pub fn has_head(&self) -> bool {
        self.extras.head.is_some()
    }

    pub fn head_kind(&self) -> Option<HeadKind> {
        self.extras.head.map(|head| if head == Head::Layer { HeadKind::OwnKv } else { HeadKind::SharedKv })
    }

    pub fn assistant(&self) -> Option<Assistant> {
        if let Some(Head::Assistant(assistant)) = self.extras.head { Some(assistant) } else { None }
    }

    /// The assistant, if `layer` is one of its layers.
    pub fn assistant_at(&self, layer: usize) -> Option<Assistant> {
        self.assistant().filter(|_| layer >= self.model_layers())
    }

    /// The first layer of the prediction head.
    pub fn head_layer(&self) -> Option<usize> {
        self.has_head().then(|| self.model_layers())
    }

    /// The layers that the model's own logits depend on. These are the leading layers.
    pub fn model_layers(&self) -> usize {
        self.layers - self.assistant().map_or(self.has_head().into(), |assistant| assistant.layers)
    }

    /// Size of the residual stream in `layer`.
    pub fn layer_hidden(&self, layer: usize) -> usize {
        self.assistant_at(layer).map_or(self.hidden, |assistant| assistant.hidden)
    }

    /// Number of layers before the trailing ones that [share KV](Extras::shared_kv), and before an assistant.
    pub fn kv_layers(&self) -> usize {
        self.layers - self.extras.shared_kv - self.assistant().map_or(0, |assistant| assistant.layers)
    }

    /// True if `layer` attends to the latents of an earlier layer.
    pub fn shares_latents(&self, layer: usize) -> bool {
        self.extras.latent_sources.get(layer).is_some_and(|source| *source != layer)
    }

    /// Returns true if `layer` has no V weights and uses its K weights instead.
    pub fn values_are_keys(&self, layer: usize) -> bool {
        self.extras.values_are_keys && self.window(layer).is_none()
    }

    /// See [`Bidirectional`].
    pub fn is_bidirectional(&self, layer: usize) -> bool {
        match self.extras.bidirectional {
            Bidirectional::Never => false,
            Bidirectional::SlidingLayers => self.window(layer).is_some(),
            Bidirectional::AllLayers => true,
        }
    }

    /// Returns the heads and sliding window of `layer`, and the model layer whose KV it uses.
    pub fn layer_attention(&self, layer: usize) -> LayerAttention {
        let window = self.window(layer);
        let heads = self.extras.full_heads.filter(|_| window.is_none()).unwrap_or(self.attention);
        let kv_layers = self.kv_layers();
        let kv = if layer < kv_layers {
            Some(self.extras.latent_sources.get(layer).copied().unwrap_or(layer))
        } else {
            (0..kv_layers).rev().find(|&before| self.window(before) == window)
        };
        let window = window.map(if self.extras.chunks_attention { Window::Chunk } else { Window::Sliding });
        LayerAttention { heads, window, kv: kv.expect("every KV-sharing layer has a source layer") }
    }

    /// The layers that [have KV](Mixer::has_kv).
    pub fn attention_layers(&self) -> impl Iterator<Item = LayerAttention> + '_ {
        self.attention_by_layer().flatten()
    }

    pub(crate) fn attention_by_layer(&self) -> impl Iterator<Item = Option<LayerAttention>> + '_ {
        (0..self.layers).map(move |layer| self.mixers[layer].has_kv().then(|| self.layer_attention(layer)))
    }

    /// The shape of the recurrent layers of a hybrid model.
    pub fn delta_shape(&self) -> Option<DeltaShape> {
        self.mixers.iter().find_map(|mixer| if let Mixer::Recurrent(shape) = mixer { Some(*shape) } else { None })
    }

    /// The shape of the indexers of a model with sparse attention.
    pub fn index_shape(&self) -> Option<IndexShape> {
        self.mixers.iter().find_map(Mixer::indexer)
    }

    /// Makes the indexers select about this many tokens. A window of compressed attention gets no longer than a selection.
    pub fn select_tokens(&mut self, tokens: usize) {
        let pooling = self.index_shape().map(|index| index.pooling);
        for mixer in &mut self.mixers {
            if let Mixer::Latent(LatentKind { sparse: Some(Sparse { index, .. }), .. })
            | Mixer::Attention(AttentionKind { index: Some(index), .. }) = mixer
            {
                index.top_k = tokens / index.pooling;
            }
            if let (Mixer::Compressed(layer), Some(pooling)) = (mixer, pooling) {
                layer.window = layer.window.min(tokens / pooling);
                if let History::Selected(index) = &mut layer.history {
                    index.top_k = tokens / pooling;
                }
            }
        }
    }

    /// The distinct RoPEs of the layers, and the index of each layer's among them.
    pub fn position_encoding(&self) -> (PositionEncoding, Vec<usize>) {
        let mut ropes = Vec::new();
        let none = Rope { inv_freq: Vec::new(), ..self.rope };
        let index = |layer: usize| {
            let rope = match self.mixers[layer] {
                Mixer::Attention(AttentionKind { rope: false, .. }) => &none,
                Mixer::Latent(LatentKind { shape: LatentShape { padding: 1.., .. }, .. }) => &none,
                Mixer::Compressed(Compressed { history: History::Nothing | History::Tokens, .. }) => {
                    self.extras.local_rope.as_ref().unwrap_or(&self.rope)
                }
                _ => self.extras.local_rope.as_ref().filter(|_| self.window(layer).is_some()).unwrap_or(&self.rope),
            };
            if !ropes.contains(rope) {
                ropes.push(rope.clone());
            }
            ropes.iter().position(|known| known == rope).expect("it was just added")
        };
        let indices = (0..self.layers).map(index).collect();
        (
            PositionEncoding { ropes, query_scaling: self.extras.query_scaling, axes: self.extras.rope_axes.clone() },
            indices,
        )
    }

    /// Specializes the configuration for sequences of up to `tokens` tokens.
    pub fn with_max_len(&self, tokens: usize) -> Self {
        let mut config = self.clone();
        if let Some((_, rope)) = config.extras.short_rope.take().filter(|(limit, _)| tokens <= *limit) {
            config.rope = Rope { interleaved: config.rope.interleaved, ..rope };
        }
        // Position-dependent query scaling has no effect within the original context length.
        config.extras.query_scaling =
            config.extras.query_scaling.filter(|query_scaling| tokens > query_scaling.unscaled());
        config
    }

    /// Returns the MoE configuration if `layer` is a MoE layer.
    pub fn experts(&self, layer: usize) -> Option<&Mixture> {
        self.mixture.as_ref().filter(|mixture| match self.extras.feed_forwards.get(layer) {
            Some(kind) => *kind == FeedForwardKind::Experts,
            None => layer >= mixture.dense_layers && self.assistant_at(layer).is_none(),
        })
    }

    pub fn has_feed_forward(&self, layer: usize) -> bool {
        self.extras.feed_forwards.get(layer) != Some(&FeedForwardKind::Absent)
    }

    /// The number that the checkpoint gives to the mixer of `layer`; for `self.layers`, the count of its blocks.
    pub fn stored_block(&self, layer: usize) -> usize {
        layer + (0..layer).filter(|&earlier| self.extras.numbers_blocks && self.has_feed_forward(earlier)).count()
    }

    /// Intermediate size of the dense MLP or shared expert of `layer`; 0 if it has neither.
    pub fn dense_ffn(&self, layer: usize) -> usize {
        if !self.has_feed_forward(layer) {
            return 0;
        }
        if let Some(assistant) = self.assistant_at(layer) {
            return assistant.ffn;
        }
        let wide = self.extras.wide_ffn && layer >= self.kv_layers();
        self.experts(layer).map_or(if wide { 2 * self.ffn } else { self.ffn }, |mixture| mixture.shared)
    }
}
