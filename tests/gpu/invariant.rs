//! With `--batch-invariant` an answer is the same to the last bit, alone and in a crowd.

use distkv::device::cpu::Math;
use distkv::device::cuda::Element;
use distkv::device::tensor::DType;
use distkv::kv::rblock::KvDtype;
use distkv::model::load::{self, ModelFiles};
use distkv::model::synth::{Scaling, synth_fp8_to};
use distkv::node::transports::FabricChoice;
use serde_json::json;

use crate::cluster::{Setup, model_of};
use crate::crowd::Crowd;
use crate::goldens::models;
use crate::kernels::gpu;
use crate::{SKIPPED, Settings};

/// The golden models; where none are named, also heads of all widths, FP8, and a larger crowd.
pub fn invariant(settings: &Settings) -> Result<String, String> {
    if gpu(settings, Element::Bf16)?.properties().capability != (9, 0) {
        return Ok(format!("{SKIPPED}it is for Hopper"));
    }
    let all = settings.models.is_empty();
    let others = |crowd: &Crowd, files: &ModelFiles, kv, batch_invariant| {
        let setup = Setup::new(FabricChoice::Shm, kv, &[]);
        let chunk = 2 * crowd.longest;
        crowd.others(&Setup { device: settings.device, math: Math::Fast, chunk, batch_invariant, ..setup }, files)
    };
    let folder = || tempfile::tempdir().expect("a folder");
    let mut found = Vec::new();
    let crowd = if all {
        Crowd { requests: 70, longest: 100, answer: 12 }
    } else {
        Crowd { requests: 6, longest: 20, answer: 2 }
    };
    for model in models(settings) {
        let (dir, fp8) = (folder(), folder());
        found.push((model.name.clone(), others(&crowd, &model.open(dir.path(), DType::Bf16), KvDtype::Bf16, true)));
        if all && model.name == "qwen3" {
            synth_fp8_to(fp8.path(), &model.config, model.seed, Scaling::Tensor).map_err(|e| e.to_string())?;
            let files = load::open(fp8.path()).map_err(|e| e.to_string())?;
            found.push(("FP8 weights".into(), others(&crowd, &files, KvDtype::Bf16, true)));
        }
    }
    let crowd = Crowd { requests: 256, longest: 1500, answer: 40 };
    let heads = [64, 80, 96, 128, 256, 512].map(|width| (width, KvDtype::Bf16));
    for (width, kv) in heads.into_iter().chain([(128, KvDtype::F16), (128, KvDtype::Fp8)]).filter(|_| all) {
        let (dir, mut sizes) = (folder(), json!({"hidden_size": 1024, "intermediate_size": 2816, "vocab_size": 5001}));
        sizes["head_dim"] = width.into();
        let files = model_of(dir.path(), sizes, DType::Bf16);
        found.push((format!("heads of {width} in {kv:?}"), others(&crowd, &files, kv, true)));
        if width == 64 && others(&crowd, &files, kv, false) == [0; 3] {
            return Err("the answers are the same without the option: this check says nothing".into());
        }
    }
    let count = found.len();
    if count == 0 {
        return Err(format!("no golden model is called {:?}", settings.models));
    }
    found.retain(|(_, others)| *others != [0; 3]);
    if !found.is_empty() {
        return Err(format!("answers that differ, in a crowd, cached, and computed again: {found:?}"));
    }
    Ok(format!("{count} models give the same tokens and logprobs alone, in a crowd, and from the cache"))
}
