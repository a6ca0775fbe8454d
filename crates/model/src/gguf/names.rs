//! Tensor names in GGUF files, and the location of parameters within fused tensors.

use crate::config::ModelConfig;
use crate::families::MAMBA_INPUTS;
use crate::naming::GgufNaming;
use crate::params::{Location, OptionalParams};
use crate::weights::{LayerParam as P, Param};

/// The key of the array that holds `param` of every layer, if that is not a tensor.
pub fn metadata_key(param: P) -> Option<&'static str> {
    match param {
        P::XieluPositive => Some("xielu.alpha_p"),
        P::XieluNegative => Some("xielu.alpha_n"),
        P::XieluBeta => Some("xielu.beta"),
        P::XieluEps => Some("xielu.eps"),
        _ => None,
    }
}

/// Finds the parameters of a model in a file.
pub struct Locator<'a> {
    pub naming: GgufNaming,
    pub config: &'a ModelConfig,
    pub params: &'a OptionalParams,
    /// Returns true if the file has this tensor. Most fusions are optional, and depend on the converter's version and
    /// options.
    pub has_tensor: &'a dyn Fn(&str) -> bool,
}

impl Locator<'_> {
    /// Locates `param`, which has `rows` rows.
    pub fn locate(&self, param: Param, rows: usize) -> Location {
        let name = match param {
            // An adapter may update it even if it is tied.
            Param::LmHead => "output.weight",
            Param::Layer(layer, P::HeadNorm) if !(self.has_tensor)(&self.in_layer(layer, P::HeadNorm, rows).tensor) => {
                self.usual_name(Param::FinalNorm)
            }
            Param::Layer(layer, P::V) if self.config.values_are_keys(layer) => return self.in_layer(layer, P::K, rows),
            Param::Layer(layer, param) => return self.in_layer(layer, param, rows),
            _ => self.usual_name(param),
        };
        Location { tensor: name.into(), first: 0, rows }
    }

    fn in_layer(&self, layer: usize, param: P, rows: usize) -> Location {
        // A prediction head is one block, even where the model's mixers and feed-forward blocks are separate ones.
        let is_head = self.config.head_layer() == Some(layer);
        let block = if is_head { self.config.stored_block(layer) } else { self.config.stored_block_of(layer, param) };
        let in_block = |name: &str| format!("blk.{block}.{name}");
        let rows_of = |part: &P| self.params.shape(self.config, Param::Layer(layer, *part)).map_or(0, |(rows, _)| rows);
        let fused: Option<(&str, &[P])> = match param {
            P::Q | P::K | P::V => Some(("attn_qkv.weight", &[P::Q, P::K, P::V])),
            P::Gate | P::Up if self.naming.fused_gate_up => Some(("ffn_up.weight", &[P::Gate, P::Up])),
            P::ExpertGate(_) | P::ExpertUp(_) => Some(("ffn_gate_up_exps.weight", &[P::ExpertGate(0), P::ExpertUp(0)])),
            _ if MAMBA_INPUTS.contains(&param) && rows_of(&P::MambaX) > 0 => Some(("ssm_in.weight", MAMBA_INPUTS)),
            P::DeltaQkv | P::DeltaZ => Some(("attn_qkv_gate.weight", &[P::DeltaQkv, P::DeltaZ])),
            P::DeltaB | P::DeltaA => Some(("ssm_beta_alpha.weight", &[P::DeltaB, P::DeltaA])),
            _ => None,
        };
        let (part, expert) = match param {
            P::ExpertGate(e) => (P::ExpertGate(0), Some(e)),
            P::ExpertUp(e) => (P::ExpertUp(0), Some(e)),
            P::ExpertDown(e) | P::ExpertGateBias(e) | P::ExpertUpBias(e) | P::ExpertDownBias(e) => (param, Some(e)),
            _ => (param, None),
        };
        let (tensor, first, rows) = match fused.filter(|(name, _)| (self.has_tensor)(&in_block(name))) {
            Some((name, parts)) => {
                let first = parts.iter().take_while(|other| **other != part).map(rows_of).sum();
                (in_block(name), first, parts.iter().map(rows_of).sum())
            }
            None => (in_block(self.name(layer, param)), 0, rows),
        };
        // A tensor holds all experts of a layer, one after another.
        let (expert, experts) =
            expert.zip(self.config.experts(layer)).map_or((0, 1), |(e, mixture)| (e as usize, mixture.experts));
        Location { tensor, first: expert * rows + first, rows: experts * rows }
    }

    /// The name of a parameter that is not fused with others.
    fn name(&self, layer: usize, param: P) -> &'static str {
        let is_joined = self.config.head_layer() == Some(layer) && self.config.extras.numbers_blocks;
        let naming = if is_joined { GgufNaming::POST_ATTENTION_NORM } else { self.naming };
        let renamed = naming.renamed.iter().find(|(of, _)| *of == param);
        renamed.map_or_else(|| self.usual_name(Param::Layer(layer, param)), |(_, name)| name)
    }

    fn usual_name(&self, param: Param) -> &'static str {
        let name = self.config.tensor(param).map(|tensor| tensor.gguf_name).filter(|name| !name.is_empty());
        name.unwrap_or_else(|| unreachable!("{param:?} belongs to a family that is never read from GGUF"))
    }
}
