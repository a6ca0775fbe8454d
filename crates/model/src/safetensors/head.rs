//! The tensors of a multi-token prediction (MTP) head in Hugging Face checkpoints.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use super::{TensorInfo, read_header};
use crate::config::ModelConfig;
use crate::families;
use crate::mapping::Mapping;
use crate::naming::HeadNaming;
use crate::order::HEAD_PARAMS;
use crate::weights::LayerParam;
use distkv_error::model::Result;

/// Some checkpoints have their head in one of these files, which no index lists.
pub const HEAD_FILES: [&str; 2] = ["mtp.safetensors", "model_mtp.safetensors"];

impl HeadNaming {
    const ASSISTANT: Self =
        Self { blocks: Some("model.layers"), params: &["pre_projection", "model.norm", "post_projection", "lm_head"] };
    const TIED_ASSISTANT: Self =
        Self { params: &["pre_projection", "model.norm", "post_projection", "model.embed_tokens"], ..Self::ASSISTANT };

    /// The naming and the number that the head's first block would have as a layer, if `layer` is in the head of `config`.
    pub(super) fn of_layer(config: &ModelConfig, layer: usize) -> Option<(Self, usize)> {
        if let Some(assistant) = config.assistant_at(layer) {
            return Some((
                if assistant.tied_embeddings { Self::TIED_ASSISTANT } else { Self::ASSISTANT },
                config.model_layers(),
            ));
        }
        let naming = families::of(config.family).head.filter(|_| config.head_layer() == Some(layer))?;
        Some((naming, config.stored_block(layer)))
    }

    /// The tensor of `param`, if that is one of the head's `own` parameters.
    pub(super) fn own_tensor(self, first: usize, own: &[LayerParam], param: LayerParam) -> Option<String> {
        let module = self.params[own.iter().position(|own| *own == param)?];
        let is_bare = matches!(param, LayerParam::HeadScores | LayerParam::HeadScoreBias | LayerParam::HeadScoreFactor);
        let name = format!("{module}{}", if is_bare { "" } else { ".weight" });
        Some(if self.blocks.is_some() { name } else { format!("model.layers.{first}.{name}") })
    }

    /// The name in the head of what an ordinary layer would call `name`.
    pub(super) fn rename(self, first: usize, name: String) -> String {
        let renamed = || {
            let (block, rest) = name.strip_prefix("model.layers.")?.split_once('.')?;
            Some(format!("{}.{}.{rest}", self.blocks?, block.parse::<usize>().ok()?.checked_sub(first)?))
        };
        renamed().unwrap_or(name)
    }
}

/// The files in `dir` that may hold a head, and are not among the `listed` ones.
pub(super) fn unlisted_files(dir: &Path, listed: &[PathBuf]) -> Vec<PathBuf> {
    HEAD_FILES.iter().map(|name| dir.join(name)).filter(|path| path.is_file() && !listed.contains(path)).collect()
}

/// Fails if a file in `dir` that may hold a head is damaged. Unless a head is wanted, such a file is ignored.
pub(crate) fn check_head_files(dir: &Path) -> Result<()> {
    let check = |path: &PathBuf| {
        Mapping::open(path).and_then(|it| read_header((it.name(), it.bytes()), 0, &mut HashMap::new()))
    };
    unlisted_files(dir, &[]).iter().try_for_each(check)
}

/// The bytes of the head that `config` could have, among the tensors that it has left `unused`.
pub(super) fn unused_bytes(unused: &HashMap<String, TensorInfo>, config: &ModelConfig) -> u64 {
    let with_head = config.with_head();
    let Some((naming, first)) = with_head.and_then(|with| HeadNaming::of_layer(&with, config.layers)) else { return 0 };
    let module = naming.blocks.map_or(format!("model.layers.{first}."), |_| "mtp.".into());
    // The head uses the model's embedding and LM head, of which some checkpoints have copies.
    let is_own = |name: &str| name.starts_with(&module) && !name.contains("embed_tokens") && !name.contains(".head.");
    let has_norm = naming
        .own_tensor(first, &HEAD_PARAMS, LayerParam::HeadHiddenNorm)
        .is_some_and(|name| unused.contains_key(&name));
    unused.iter().filter(|(name, _)| has_norm && is_own(name)).map(|(_, tensor)| tensor.len as u64).sum()
}
