//! An encoder's weights, as a tree. Building it lists the tensors that a checkpoint must have, or loads them, depending on
//! the [`Source`].

use distkv_compute::device::{EmbeddingTables, Mlp, Norm, Projection, Result, Rope};

use crate::config::encoder::{Block, EncoderConfig, Function, NormKind, Positions, Stage};

/// The buckets of MPNet's relative positions. Half are for keys before the query, and half for keys after it.
const BUCKETS: usize = 32;
/// The distance from which all keys are in the last bucket.
const MAX_DISTANCE: usize = 128;

/// A tensor's name and shape. A vector has one row.
#[derive(Clone, Debug)]
pub(super) struct Spec {
    pub name: String,
    pub rows: usize,
    pub cols: usize,
}

pub(super) trait Source {
    type Table;
    type Matrix;
    type Vector;

    fn table(&mut self, tensor: Spec) -> Result<Self::Table>;

    fn matrix(&mut self, parts: Vec<Spec>) -> Result<Self::Matrix>;

    /// A vector of `len` elements that `derive` computes from the concatenated values of `parts`.
    fn vector(&mut self, parts: Vec<Spec>, len: usize, derive: &dyn Fn(Vec<f32>) -> Vec<f32>) -> Result<Self::Vector>;
}

pub(super) struct NormWeights<V> {
    pub weight: V,
    /// `None` for an RMSNorm.
    pub bias: Option<V>,
    pub eps: f32,
}

impl<V> NormWeights<V> {
    pub fn view(&self) -> Norm<'_, V> {
        Norm { weight: &self.weight, eps: self.eps }
    }
}

/// See [`Block`].
pub(super) struct BlockNorms<V> {
    pub pre: Option<NormWeights<V>>,
    pub output: Option<NormWeights<V>>,
    pub post: Option<NormWeights<V>>,
}

pub(super) struct Layer<M, V> {
    pub attention_norms: BlockNorms<V>,
    pub qkv: Projection<M, V>,
    pub head_norms: Option<[NormWeights<V>; 2]>,
    pub output: Projection<M, V>,
    pub mlp_norms: BlockNorms<V>,
    pub mlp: Mlp<M, V>,
}

/// Everything before the pooling.
pub(super) struct Body<T, M, V> {
    pub tables: EmbeddingTables<T>,
    pub first_norm: Option<NormWeights<V>>,
    /// The tables of RoPE for full attention, and for sliding windows if they have their own.
    pub ropes: [Option<V>; 2],
    pub relative_bias: Option<V>,
    pub layers: Vec<Layer<M, V>>,
    pub last_norm: Option<NormWeights<V>>,
}

/// A loaded [`Stage`].
pub(super) enum HeadStage<M, V> {
    /// `residual` is `Some(None)` if the input is added as it is.
    Linear {
        layer: Projection<M, V>,
        function: Function,
        residual: Option<Option<M>>,
    },
    LayerNorm(NormWeights<V>),
    Normalize,
}

pub(super) struct Builder<'a, S> {
    pub source: &'a mut S,
    pub config: &'a EncoderConfig,
}

type BodyOf<S> = Body<<S as Source>::Table, <S as Source>::Matrix, <S as Source>::Vector>;

impl<S: Source> Builder<'_, S> {
    /// `longest` is the length of the longest input.
    pub fn body(&mut self, longest: usize) -> Result<BodyOf<S>> {
        let model = &self.config.model;
        let architecture = &self.config.architecture;
        let mut table = |name: &str, rows| self.source.table(weight(name, rows, model.hidden));
        let is_rotary = architecture.positions == Positions::Rotary;
        let types = architecture.token_types;
        let positions = architecture.positions.first() + model.max_positions;
        let tables = EmbeddingTables {
            words: table(architecture.names.words, model.vocab)?,
            scale: model.extras.embedding_scale,
            positions: (!is_rotary).then(|| table("embeddings.position_embeddings", positions)).transpose()?,
            types: (types > 0).then(|| table("embeddings.token_type_embeddings", types)).transpose()?,
        };
        let mut rope = |rope: Option<&Rope>| {
            let len = longest * model.attention.head_dim;
            let load = |rope| self.source.vector(Vec::new(), len, &|_| rope_table(rope, longest));
            rope.filter(|_| is_rotary).map(load).transpose()
        };
        let ropes = [rope(Some(&model.rope))?, rope(model.extras.local_rope.as_ref())?];
        let heads = model.attention.heads;
        let relative_bias = architecture.has_relative_bias.then(|| {
            let buckets = vec![weight("encoder.relative_attention_bias", BUCKETS, heads)];
            self.source.vector(buckets, heads * (2 * longest - 1), &|buckets| relative_bias(&buckets, longest))
        });
        Ok(Body {
            tables,
            ropes,
            relative_bias: relative_bias.transpose()?,
            first_norm: self.optional_norm("", architecture.names.first_norm)?,
            layers: (0..model.layers).map(|index| self.layer(index)).collect::<Result<_>>()?,
            last_norm: self.optional_norm("", architecture.names.last_norm)?,
        })
    }

    pub fn head(&mut self) -> Result<Vec<HeadStage<S::Matrix, S::Vector>>> {
        let config = self.config;
        let load = |stage: &Stage| {
            Ok(match stage {
                Stage::Linear(linear) => {
                    let ins = linear.ins;
                    let outs = linear.outs;
                    let layer = self.projection("", &[&linear.name], &[outs], ins, linear.has_bias)?;
                    let residual = weight(&format!("{}/residual", linear.folder().unwrap_or_default()), outs, ins);
                    let residual = (linear.is_residual && ins != outs).then(|| self.source.matrix(vec![residual]));
                    let residual = linear.is_residual.then_some(residual.transpose()?);
                    HeadStage::Linear { layer, function: linear.function, residual }
                }
                Stage::LayerNorm(name) => HeadStage::LayerNorm(self.norm(name, config.model.hidden)?),
                Stage::Normalize => HeadStage::Normalize,
            })
        };
        config.head.iter().map(load).collect()
    }

    fn layer(&mut self, index: usize) -> Result<Layer<S::Matrix, S::Vector>> {
        let model = &self.config.model;
        let architecture = &self.config.architecture;
        let names = &architecture.names;
        let heads = &model.attention;
        let hidden = model.hidden;
        let prefix = &format!("{}.{index}.", names.layers);
        let mut attention = names.attention;
        attention.pre_norm = attention.pre_norm.filter(|_| index > 0 || names.first_norm.is_none());
        let qkv = [heads.q_width(), heads.kv_width(), heads.kv_width()];
        let up = &[model.ffn; 2][..1 + usize::from(architecture.is_gated)];
        let mut head_norm = |name: &str| self.norm(&format!("{prefix}{name}"), heads.head_dim);
        let head_norms = match names.head_norms {
            Some([query, key]) => Some([head_norm(query)?, head_norm(key)?]),
            None => None,
        };
        let attention_bias = architecture.attention_bias;
        let mlp_bias = architecture.mlp_bias;
        Ok(Layer {
            attention_norms: self.block_norms(prefix, &attention)?,
            qkv: self.projection(prefix, attention.inputs, &qkv, hidden, attention_bias)?,
            head_norms,
            output: self.projection(prefix, &[attention.output], &[hidden], heads.q_width(), attention_bias)?,
            mlp_norms: self.block_norms(prefix, &names.mlp)?,
            mlp: Mlp {
                up: self.projection(prefix, names.mlp.inputs, up, hidden, mlp_bias)?,
                activation: architecture.activation,
                is_gated: architecture.is_gated,
                down: self.projection(prefix, &[names.mlp.output], &[hidden], model.ffn, mlp_bias)?,
            },
        })
    }

    /// Stacks `modules`, which have these numbers of outputs. A single module has them all.
    fn projection(
        &mut self,
        prefix: &str,
        modules: &[&str],
        outs: &[usize],
        ins: usize,
        has_bias: bool,
    ) -> Result<Projection<S::Matrix, S::Vector>> {
        let all = outs.iter().sum();
        let parts =
            || modules.iter().zip(outs).map(|(name, &outs)| (name, if modules.len() == 1 { all } else { outs }));
        let weights = parts().map(|(name, outs)| weight(&format!("{prefix}{name}"), outs, ins)).collect();
        let biases = parts().map(|(name, outs)| bias(&format!("{prefix}{name}"), outs)).collect();
        let bias = has_bias.then(|| self.source.vector(biases, all, &|values| values)).transpose()?;
        Ok(Projection { weight: self.source.matrix(weights)?, bias })
    }

    fn block_norms(&mut self, prefix: &str, block: &Block) -> Result<BlockNorms<S::Vector>> {
        Ok(BlockNorms {
            pre: self.optional_norm(prefix, block.pre_norm)?,
            output: self.optional_norm(prefix, block.output_norm)?,
            post: self.optional_norm(prefix, block.post_norm)?,
        })
    }

    fn optional_norm(&mut self, prefix: &str, name: Option<&str>) -> Result<Option<NormWeights<S::Vector>>> {
        name.map(|name| self.norm(&format!("{prefix}{name}"), self.config.model.hidden)).transpose()
    }

    fn norm(&mut self, name: &str, len: usize) -> Result<NormWeights<S::Vector>> {
        let offset = self.config.model.extras.norm_offset;
        let with_offset = |values: Vec<f32>| values.iter().map(|value| value + offset).collect();
        let bias = match self.config.architecture.norm {
            NormKind::Layer { has_bias: true } => Some(self.source.vector(vec![bias(name, len)], len, &|it| it)?),
            NormKind::Layer { has_bias: false } => Some(self.source.vector(Vec::new(), len, &|_| vec![0.0; len])?),
            NormKind::Rms => None,
        };
        let weight = self.source.vector(vec![weight(name, 1, len)], len, &with_offset)?;
        Ok(NormWeights { weight, bias, eps: self.config.model.norm_eps })
    }
}

fn weight(module: &str, rows: usize, cols: usize) -> Spec {
    Spec { name: format!("{module}.weight"), rows, cols }
}

fn bias(module: &str, cols: usize) -> Spec {
    Spec { name: format!("{module}.bias"), rows: 1, cols }
}

/// See [`EncoderKernels::rotate`](distkv_compute::device::EncoderKernels::rotate).
fn rope_table(rope: &Rope, positions: usize) -> Vec<f32> {
    let of_position = |position: usize| {
        let angles = rope.inv_freq.iter().map(move |frequency| position as f32 * frequency);
        angles.clone().map(f32::cos).chain(angles.map(f32::sin)).map(|value| value * rope.magnitude)
    };
    (0..positions).flat_map(of_position).collect()
}

/// Expands `buckets`, which is `[BUCKETS, heads]`, to a [`relative_bias`](distkv_compute::device::Visibility).
fn relative_bias(buckets: &[f32], longest: usize) -> Vec<f32> {
    let heads = buckets.len() / BUCKETS;
    let half = BUCKETS / 2;
    let exact = BUCKETS / 4;
    let bucket = |entry: usize| {
        let distance = entry.abs_diff(longest - 1);
        // Beyond the exact buckets, the squared distance doubles from one to the next.
        const { assert!((MAX_DISTANCE / (BUCKETS / 4)).pow(2) == 1 << (BUCKETS / 4)) };
        let within =
            if distance < exact { distance } else { exact + (distance.pow(2) / exact.pow(2)).ilog2() as usize };
        within.min(half - 1) + if entry < longest - 1 { half } else { 0 }
    };
    (0..heads).flat_map(|head| (0..2 * longest - 1).map(move |entry| buckets[bucket(entry) * heads + head])).collect()
}

/// A [`Source`] that only lists what is asked of it.
#[derive(Default)]
pub(super) struct Inventory {
    /// The tensors of tables and matrices.
    pub matrices: Vec<Spec>,
    /// The tensors from which vectors are derived.
    pub vectors: Vec<Spec>,
    /// The lengths of the derived vectors.
    pub lengths: Vec<usize>,
}

impl Inventory {
    pub fn of_body(config: &EncoderConfig, longest: usize) -> Self {
        let mut inventory = Self::default();
        Builder { source: &mut inventory, config }.body(longest).expect("an inventory cannot fail");
        inventory
    }

    /// Every tensor that the checkpoint must have.
    pub fn tensors(config: &EncoderConfig) -> Vec<Spec> {
        let mut inventory = Self::of_body(config, 1);
        Builder { source: &mut inventory, config }.head().expect("an inventory cannot fail");
        [inventory.matrices, inventory.vectors].concat()
    }
}

impl Source for Inventory {
    type Table = ();
    type Matrix = ();
    type Vector = ();

    fn table(&mut self, tensor: Spec) -> Result<()> {
        self.matrix(vec![tensor])
    }

    fn matrix(&mut self, parts: Vec<Spec>) -> Result<()> {
        self.matrices.extend(parts);
        Ok(())
    }

    fn vector(&mut self, parts: Vec<Spec>, len: usize, _: &dyn Fn(Vec<f32>) -> Vec<f32>) -> Result<()> {
        self.vectors.extend(parts);
        self.lengths.push(len);
        Ok(())
    }
}
