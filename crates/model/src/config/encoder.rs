//! What an encoder computes, independent of its family.

use distkv_compute::device::{Activation, PoolingMode};
use serde::{Deserialize, Serialize};

use crate::config::ModelConfig;

#[derive(Clone, Debug)]
pub(crate) struct EncoderConfig {
    /// The sizes, windows and RoPE. Its `max_positions` is the length of the longest input.
    pub model: ModelConfig,
    pub architecture: Architecture,
    pub pooling: Pooling,
    /// What is applied to the pooled vector.
    pub head: Vec<Stage>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Architecture {
    pub names: Names,
    pub norm: NormKind,
    pub positions: Positions,
    /// Entries of the table of token types; 0 if there is none.
    pub token_types: usize,
    /// MPNet's bias on the attention scores.
    pub has_relative_bias: bool,
    pub activation: Activation,
    pub is_gated: bool,
    /// The projections of attention have biases.
    pub attention_bias: bool,
    pub mlp_bias: bool,
}

/// The modules of a checkpoint. A norm without a name does not exist.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Names {
    /// What the names begin with in a checkpoint that has a head.
    pub root: &'static str,
    pub words: &'static str,
    /// The norm of the embeddings. It takes the place of the first layer's first pre-norm.
    pub first_norm: Option<&'static str>,
    /// The list of layers. The names of the blocks and of the head norms are relative to its entries.
    pub layers: &'static str,
    pub attention: Block,
    /// The RMSNorms of each query and key head.
    pub head_norms: Option<[&'static str; 2]>,
    pub mlp: Block,
    pub last_norm: Option<&'static str>,
}

/// Attention or an MLP, `f`, with its norms: `x = post_norm(x + output_norm(f(pre_norm(x))))`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Block {
    pub pre_norm: Option<&'static str>,
    /// The projections to Q, K and V, or to the gate and the up features, or one module that has them all.
    pub inputs: &'static [&'static str],
    pub output: &'static str,
    pub output_norm: Option<&'static str>,
    pub post_norm: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NormKind {
    Layer { has_bias: bool },
    Rms,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Positions {
    /// A learned table.
    FromZero,
    /// A learned table. The padding token, whose id this is, has the entry of that number and is not counted. The other
    /// tokens have the entries after it.
    AfterPadding(u32),
    Rotary,
}

impl Positions {
    /// The position of an input's first token.
    pub fn first(self) -> usize {
        if let Self::AfterPadding(padding) = self { padding as usize + 1 } else { 0 }
    }
}

/// How the hidden states of an input become one vector.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pooling {
    /// Their results are concatenated.
    pub modes: Vec<PoolingMode>,
    /// False if the tokens of the prompt are left out.
    pub include_prompt: bool,
}

impl From<PoolingMode> for Pooling {
    fn from(mode: PoolingMode) -> Self {
        Self { modes: vec![mode], include_prompt: true }
    }
}

impl Default for Pooling {
    fn default() -> Self {
        PoolingMode::LastToken.into()
    }
}

/// A step of a classifier's head, or a module of sentence-transformers after the pooling.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Stage {
    Linear(Linear),
    /// A norm of the model's kind, with this name.
    LayerNorm(&'static str),
    /// Scales to unit length.
    Normalize,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Linear {
    /// For a module in a folder of its own, the name begins with that folder and a slash.
    pub name: String,
    pub ins: usize,
    pub outs: usize,
    pub has_bias: bool,
    pub function: Function,
    /// The input is added to the result, through the module `residual` if their sizes differ.
    pub is_residual: bool,
}

impl Linear {
    pub fn new(name: &str, ins: usize, outs: usize) -> Self {
        Self { name: name.to_owned(), ins, outs, has_bias: true, function: Function::Identity, is_residual: false }
    }

    /// The folder of a module that has one.
    pub fn folder(&self) -> Option<&str> {
        self.name.rsplit_once('/').map(|(folder, _)| folder)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Function {
    Identity,
    Tanh,
    Sigmoid,
    Of(Activation),
}

impl EncoderConfig {
    pub fn pooled_len(&self) -> usize {
        self.pooling.modes.len() * self.model.hidden
    }

    pub fn linear_stages(&self) -> impl Iterator<Item = &Linear> {
        self.head.iter().filter_map(|stage| if let Stage::Linear(linear) = stage { Some(linear) } else { None })
    }

    pub fn output_len(&self) -> usize {
        self.linear_stages().last().map_or(self.pooled_len(), |linear| linear.outs)
    }

    /// The outputs of the MLP's first projection.
    pub fn up_width(&self) -> usize {
        self.model.ffn * (1 + usize::from(self.architecture.is_gated))
    }

    /// Checks that each linear stage takes what the one before it gives.
    pub fn check_head(&self) -> Result<(), String> {
        let follows = |len: usize, Linear { name, ins, outs, .. }: &Linear| match *ins == len {
            true => Ok(*outs),
            false => Err(format!("{name} takes {ins} features, but gets {len}")),
        };
        self.linear_stages().try_fold(self.pooled_len(), follows).map(drop)
    }
}
