//! Changes the tensors of a checkpoint that has one safetensors file.

use std::collections::BTreeMap;
use std::path::Path;

use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensors};

/// Shapes and values by name, of a checkpoint in f32.
pub type Tensors = BTreeMap<String, (Vec<usize>, Vec<f32>)>;

/// Tensors of other types, such as tables of integers, stay as they are.
pub fn edit(dir: &Path, change: impl FnOnce(&mut Tensors)) {
    edit_stored(dir, |stored| {
        let values = |bytes: Vec<u8>| bytes.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect();
        let floats: Stored;
        (floats, *stored) = std::mem::take(stored).into_iter().partition(|(_, (dtype, ..))| *dtype == Dtype::F32);
        let mut tensors: Tensors =
            floats.into_iter().map(|(name, (_, shape, bytes))| (name, (shape, values(bytes)))).collect();
        change(&mut tensors);
        for (name, (shape, values)) in tensors {
            stored.insert(name, (Dtype::F32, shape, bytemuck::cast_slice(&values).to_vec()));
        }
    });
}

/// Types, shapes and bytes by name.
pub type Stored = BTreeMap<String, (Dtype, Vec<usize>, Vec<u8>)>;

/// As [`edit`], for tensors of any type.
pub fn edit_stored(dir: &Path, change: impl FnOnce(&mut Stored)) {
    let path = dir.join("model.safetensors");
    let bytes = std::fs::read(&path).unwrap();
    let file = SafeTensors::deserialize(&bytes).unwrap();
    let mut tensors: Stored =
        file.iter().map(|(name, it)| (name.into(), (it.dtype(), it.shape().to_vec(), it.data().to_vec()))).collect();
    change(&mut tensors);
    let views = tensors
        .iter()
        .map(|(name, (dtype, shape, bytes))| (name, TensorView::new(*dtype, shape.clone(), bytes).unwrap()));
    std::fs::write(path, safetensors::serialize(views, None).unwrap()).unwrap();
}

pub fn write(file: &Path, tensors: &Tensors) {
    let views = tensors.iter().map(|(name, (shape, values))| {
        (name, TensorView::new(Dtype::F32, shape.clone(), bytemuck::cast_slice(values)).unwrap())
    });
    std::fs::write(file, safetensors::serialize(views, None).unwrap()).unwrap();
}

/// Stores the experts of each layer in two tensors, as transformers 5 does.
pub fn stack_experts(tensors: &mut Tensors) {
    let modules = tensors.keys().filter_map(|name| name.strip_suffix("0.down_proj.weight"));
    let modules: Vec<String> = modules.filter(|name| name.ends_with(".experts.")).map(String::from).collect();
    assert!(!modules.is_empty());
    for module in modules {
        for (stacked, parts) in [("gate_up_proj", &["gate", "up"][..]), ("down_proj", &["down"])] {
            let names = (0..).flat_map(|expert| parts.iter().map(move |part| format!("{expert}.{part}_proj")));
            let all: Vec<_> = names.map_while(|name| tensors.remove(&format!("{module}{name}.weight"))).collect();
            let shape = vec![all.len() / parts.len(), parts.len() * all[0].0[0], all[0].0[1]];
            let values = all.into_iter().flat_map(|(_, values)| values).collect();
            tensors.insert(format!("{module}{stacked}"), (shape, values));
        }
    }
}
