//! Opens the files of an update: only below the allowed directory, and without waiting for a file system that hangs.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_model::config::ModelConfig;
use distkv_model::fingerprint::hash_config;
use distkv_model::load::{self, ModelFiles};
use distkv_model::order::possible_params;
use distkv_model::weights::WeightSource;

use super::{Checkpoint, Result, UpdateConfig, UpdateError};
use crate::watchdog::read_files;

/// What a checkpoint must be like to replace the running weights.
pub struct Fit {
    /// Equal for the instances of one model, whichever of its checkpoints they have started with.
    pub identity: [u8; 32],
    config: ModelConfig,
    first: Checkpoint,
    /// Describes each possible parameter.
    params: Vec<String>,
    has_tower: bool,
    /// If the model has a prediction head: its first weights, whose head stays if a checkpoint has none.
    head: Option<Arc<dyn WeightSource>>,
    root: Option<PathBuf>,
}

impl Fit {
    /// `None` if the node takes no weights.
    pub fn new(updates: &UpdateConfig, weights: &Arc<dyn WeightSource>, has_tower: bool) -> Option<Self> {
        let checkpoint = updates.checkpoint.as_ref()?;
        let config = comparable(&checkpoint.config);
        let root = updates.root.clone();
        let params = describe(&config, &**weights);
        let text = format!("{:?} {params:?} {:?}", hash_config(&config), checkpoint.name);
        Some(Self {
            identity: blake3::derive_key("distkv model identity v1", text.as_bytes()),
            head: config.has_head().then(|| weights.clone()),
            config,
            first: checkpoint.clone(),
            params,
            has_tower,
            root,
        })
    }

    /// Opens a checkpoint, and compares its headers with the model.
    pub fn open(self: &Arc<Self>, path: String) -> Result<ModelFiles> {
        let fit = self.clone();
        read_confined(Path::new(&path), self.root.clone(), move |path| fit.compare(&path))
    }

    fn compare(&self, path: &Path) -> Result<ModelFiles> {
        let invalid = |problem: &str| Err(UpdateError::Invalid(format!("{}: {problem}", path.display())));
        if self.has_tower {
            return invalid("unsupported: a vision tower cannot be updated; start with --language-model-only");
        }
        let has = |name: &str| path.join(name).exists();
        let has_only_weights = !has("config.json") && distkv_model::safetensors::WEIGHT_FILES.into_iter().any(has);
        let files = match self.first.params.filter(|_| has_only_weights) {
            Some(params) => load::open_weights(path, &self.first.config, params),
            None => load::open_with(path, &self.first.overrides),
        };
        let files = files.map_err(|error| UpdateError::Invalid(error.to_string()))?;
        let files = self.head.iter().cloned().fold(files, |files, head| files.with_head_of(&self.config, head));
        if hash_config(&comparable(&files.config)) != hash_config(&self.config) {
            return invalid("the checkpoint's configuration differs from the running model's");
        }
        let pairs = self.params.iter().zip(describe(&self.config, &*files.weights));
        let differing = possible_params(&self.config).zip(pairs).find(|(_, (old, new))| *old != new);
        match differing {
            Some((param, (old, new))) => {
                invalid(&format!("parameter {param:?} is {new}, but in the running model it is {old}"))
            }
            None => Ok(files),
        }
    }
}

/// Without what trainers often change and the forward pass does not use.
fn comparable(config: &ModelConfig) -> ModelConfig {
    ModelConfig { eos: Vec::new(), bos: None, ..config.clone() }
}

/// Equal for tensors that take the same kernels.
fn describe(config: &ModelConfig, weights: &dyn WeightSource) -> Vec<String> {
    let describe = |RawTensor { dtype, rows, cols, scales, .. }: RawTensor<'_>| match (dtype, scales) {
        (DType::F32 | DType::F16 | DType::Bf16, _) => format!("[{rows}, {cols}], unquantized"),
        (_, Some(scales)) => format!("[{rows}, {cols}] in {dtype} with blocks of {:?}", scales.block),
        (_, None) => format!("[{rows}, {cols}] in {dtype}"),
    };
    possible_params(config).map(|param| weights.get(param).map_or_else(|| "absent".into(), describe)).collect()
}

/// Calls `read` with the canonical form of `path`, if the path and the files in it are within `root`.
pub fn read_confined<T: Send + 'static>(
    path: &Path,
    root: Option<PathBuf>,
    read: impl FnOnce(PathBuf) -> Result<T> + Send + 'static,
) -> Result<T> {
    let given = path.to_owned();
    let result = read_files(move || read(confine(&given, root.as_deref())?));
    result.map_err(|cause| UpdateError::Unavailable(format!("{}: {cause}", path.display())))?
}

fn confine(path: &Path, root: Option<&Path>) -> Result<PathBuf> {
    let is_outside = |path: &Path| root.is_some_and(|root| !path.starts_with(root));
    let forbidden = || UpdateError::Forbidden(format!("{} is not within --allowed-update-path", path.display()));
    let canonical = path.canonicalize().map_err(|error| {
        // The error must not tell which paths exist outside the root.
        match is_outside(&path.ancestors().find_map(|it| it.canonicalize().ok()).unwrap_or_else(|| path.into())) {
            true => forbidden(),
            false => UpdateError::NotFound(format!("{}: {error}", path.display())),
        }
    })?;
    let mut files = std::fs::read_dir(&canonical).into_iter().flatten().flatten();
    if is_outside(&canonical) || files.any(|file| file.path().canonicalize().is_ok_and(|it| is_outside(&it))) {
        return Err(forbidden());
    }
    Ok(canonical)
}
