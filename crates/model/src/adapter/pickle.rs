//! The weights of an adapter that PEFT has saved with `torch.save`. The reader takes only tensors from the pickle, and runs
//! none of its code.

mod screen;

use std::path::Path;

use pytorch_reader::{DType, PytorchReader};
use safetensors::Dtype;
use safetensors::tensor::TensorView;

use distkv_error::model::{ModelError, Result};

/// The same tensors as a safetensors file. A pickle's tensors may be views that are far larger than the file, so
/// `max_bytes` limits their sum.
pub(super) fn to_safetensors(path: &Path, max_bytes: usize) -> Result<Vec<u8>> {
    let file = path.display().to_string();
    let refuse = |reason: String| {
        ModelError::file(
            &file,
            format!("this is truncated or not a dictionary of float tensors from torch.save: {reason}"),
        )
    };
    let items = screen::screen(path).map_err(|error| refuse(error.to_string()))?;
    let tensors = PytorchReader::new(path).map_err(|error| refuse(error.to_string()))?.into_tensors();
    if tensors.len() != items {
        return Err(refuse(format!("it has {items} items, but {} tensors", tensors.len())));
    }
    let total = tensors.values().fold(0usize, |sum, tensor| sum.saturating_add(tensor.byte_len()));
    if total > max_bytes {
        let problem = format!("the tensors have {total} bytes, more than any adapter within --max-lora-rank");
        return Err(ModelError::file(&file, problem));
    }
    let mut contents = Vec::new();
    for (name, tensor) in &tensors {
        let dtype = match tensor.dtype() {
            DType::F32 => Dtype::F32,
            DType::F16 => Dtype::F16,
            DType::BF16 => Dtype::BF16,
            other => return Err(ModelError::tensor(&file, name, format!("unsupported: the type {other:?}"))),
        };
        let bytes = tensor.read().map_err(|error| ModelError::tensor(&file, name, error.to_string()))?;
        contents.push((name, dtype, tensor.shape(), bytes));
    }
    let views = contents.iter().map(|(name, dtype, shape, bytes)| {
        TensorView::new(*dtype, shape.to_vec(), bytes).map(|view| (name.as_str(), view))
    });
    (views.collect::<std::result::Result<Vec<_>, _>>())
        .and_then(|views| safetensors::serialize(views, None))
        .map_err(|error| ModelError::file(&file, error.to_string()))
}
