//! A vision tower's tensors in safetensors or `mmproj` files, by their [names](TowerConfig::tensors).

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::tensor::DType;
use distkv_error::Problem;
use safetensors::{Dtype, SafeTensors};

use super::config::{LIMITS, Shape, TowerConfig};
use super::families::Description;
use crate::fingerprint::{Feed, crcs, digest};
use crate::gguf::Gguf;
use crate::mapping::Mapping;
use crate::owned::{CowTensor, OwnedTensor};
use crate::params::Extent;
use crate::safetensors::weight_files;
use distkv_error::model::{ModelError, Result};

/// How a file stores a weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    Plain,
    /// A convolution, `[out, 3, patch, patch]`.
    Kernel,
    /// `[out, 3, 2, patch, patch]`, for two frames.
    TwoKernels,
    /// `[out, patch · patch · 3]`.
    ChannelsLast,
    /// `[2, rows / 2, cols]`.
    Halves,
    Transposed,
    /// An RMSNorm's weights less one.
    MinusOne,
}

impl Layout {
    fn stored_shape(self, shape: &[usize], patch: usize) -> Shape {
        match self {
            Self::Kernel => vec![shape[0], 3, patch, patch],
            Self::TwoKernels => vec![shape[0], 3, 2, patch, patch],
            Self::Halves => vec![2, shape[0] / 2, shape[1]],
            Self::Transposed => vec![shape[1], shape[0]],
            Self::Plain | Self::ChannelsLast | Self::MinusOne => shape.to_vec(),
        }
    }
}

pub(super) struct Tensors {
    files: Vec<Mapping>,
    located: Located,
}

/// By name: the file, the place in it, and the layout.
type Located = BTreeMap<String, (usize, Extent, Layout)>;

impl Tensors {
    pub fn new(files: Vec<Mapping>, located: Located) -> Self {
        Self { files, located }
    }

    pub fn of_safetensors(dir: &Path, family: &Description, config: &TowerConfig) -> Result<Self> {
        let files = weight_files(dir)?.iter().map(|path| Mapping::open(path)).collect::<Result<Vec<_>>>()?;
        let mut found = HashMap::new();
        let mut located = Located::new();
        for (index, file) in files.iter().enumerate() {
            let parsed = SafeTensors::deserialize(file.bytes());
            for (name, view) in parsed.map_err(|error| ModelError::file(file.name(), error.to_string()))?.iter() {
                // These prefixes differ between releases of transformers.
                let name = name.strip_prefix("model.").unwrap_or(name).replace("tower.vision_model.", "tower.");
                found.insert(name, (index, view));
            }
        }
        for (name, shape) in config.tensors() {
            let (stored, layout) = hf_name(family, config, &name);
            let missing = || ModelError::tensor(files[0].name(), &stored, "the tensor is missing");
            let (file, view) = found.get(&stored).ok_or_else(missing)?;
            let error = |problem| ModelError::tensor(files[*file].name(), &stored, problem);
            let dtype = match view.dtype() {
                Dtype::F32 => DType::F32,
                Dtype::F16 => DType::F16,
                Dtype::BF16 => DType::Bf16,
                other => return Err(error(format!("a tower must have F32, F16 or BF16 weights, not {other:?}"))),
            };
            let start = view.data().as_ptr() as usize - files[*file].bytes().as_ptr() as usize;
            let expected = layout.stored_shape(&shape, config.patch);
            let extent = extent(dtype, view.shape(), &expected, (start, view.data().len()))
                .map_err(|mismatch| error(mismatch.0))?;
            located.insert(name, (*file, extent, layout));
        }
        Ok(Self::new(files, located))
    }

    pub fn locate_in_gguf(gguf: &Gguf<'_>, family: &Description, config: &TowerConfig) -> Result<Located> {
        // Early converters gave the MLP's two matrices each other's names.
        let is_swapped = gguf.tensor("v.blk.0.ffn_up.weight").is_some_and(|up| up.dims.first() != Some(&config.hidden));
        let locate = |(name, shape): (String, Shape)| {
            let stored = match is_swapped {
                true if name.contains("ffn_up") => name.replace("ffn_up", "ffn_down"),
                true => name.replace("ffn_down", "ffn_up"),
                false => name.clone(),
            };
            let layout = match hf_name(family, config, &name).1 {
                Layout::TwoKernels | Layout::ChannelsLast => Layout::Kernel,
                Layout::MinusOne => Layout::Plain,
                same => same,
            };
            let error = |problem: String| ModelError::tensor(gguf.file, &stored, problem);
            let tensor = gguf.tensor(&stored).ok_or_else(|| error("the tensor is missing".into()))?;
            let unsupported = || error(format!("type {} is not supported", tensor.kind_name()));
            let (dtype, len) = tensor.dtype().zip(tensor.len).ok_or_else(unsupported)?;
            let found = tensor.dims.iter().rev().copied().collect::<Shape>();
            let expected = layout.stored_shape(&shape, config.patch);
            Ok((
                name,
                (
                    0,
                    extent(dtype, &found, &expected, (tensor.start, len)).map_err(|mismatch| error(mismatch.0))?,
                    layout,
                ),
            ))
        };
        config.tensors().into_iter().map(locate).collect()
    }

    pub fn file_name(&self) -> &str {
        self.files[0].name()
    }

    /// The tensor `name`, if the tower has it, with the shape that [`TowerConfig::tensors`] lists.
    pub fn get(&self, name: &str) -> Option<CowTensor<'_>> {
        let (file, extent, layout) = self.located.get(name)?;
        let Extent { dtype, rows, cols, start, len } = *extent;
        let bytes = self.files[*file].bytes()[start..start + len].into();
        let stored = CowTensor { dtype, rows, cols, bytes, scales: None };
        let rearranged = |(rows, cols): (usize, usize), index: &dyn Fn(usize, usize) -> usize| {
            let values = dequantize(&stored.view());
            OwnedTensor::dense(
                dtype,
                cols,
                &(0..rows * cols).map(|i| values[index(i / cols, i % cols)]).collect::<Vec<_>>(),
            )
        };
        Some(match layout {
            Layout::Plain | Layout::Kernel | Layout::Halves => stored,
            Layout::TwoKernels => {
                let area = cols / 6;
                let frame = usize::from(name.ends_with(".1"));
                rearranged((rows, cols / 2), &|row, col| row * cols + (col / area * 2 + frame) * area + col % area)
            }
            Layout::ChannelsLast => {
                rearranged((rows, cols), &|row, col| row * cols + col % (cols / 3) * 3 + col / (cols / 3))
            }
            Layout::Transposed => rearranged((cols, rows), &|row, col| col * cols + row),
            Layout::MinusOne => {
                OwnedTensor::vector(&dequantize(&stored.view()).iter().map(|x| x + 1.0).collect::<Vec<_>>())
            }
        })
    }

    /// Drops the tensors' pages from this process's resident set.
    pub fn release(&self) {
        self.files.iter().for_each(|file| file.release(0, file.bytes().len()));
    }
}

impl Feed for Tensors {
    fn feed(&self, hasher: &mut blake3::Hasher) {
        for (name, (file, Extent { dtype, start, len, .. }, _)) in &self.located {
            name.feed(hasher);
            dtype.to_string().feed(hasher);
            hasher.update(digest(&crcs(&self.files[*file].bytes()[*start..start + len])).as_bytes());
            self.files[*file].release(*start, *len);
        }
    }
}

/// Checks a tensor's shape, and views it as a matrix with its first dimension as rows, or as one row.
fn extent(
    dtype: DType,
    found: &[usize],
    expected: &[usize],
    (start, len): (usize, usize),
) -> std::result::Result<Extent, Problem> {
    let rows = if expected.len() > 1 { expected[0] } else { 1 };
    let elements = expected.iter().product::<usize>();
    if !found.iter().filter(|size| **size != 1).eq(expected.iter().filter(|size| **size != 1)) {
        return Err(Problem(format!("found shape {found:?}, but the configuration requires {expected:?}")));
    }
    if dtype.bytes(elements / rows).and_then(|row| row.checked_mul(rows)) != Some(len) {
        return Err(Problem(format!("{len} bytes do not match its shape")));
    }
    Ok(Extent { dtype, rows, cols: elements / rows, start, len })
}

/// The name and the shape of each tensor of a tower in safetensors files.
pub(super) fn stored_tensors(family: &Description, config: &TowerConfig) -> Vec<(String, Shape)> {
    let stored = |(name, shape): (String, Shape)| {
        let (name, layout) = hf_name(family, config, &name);
        (name, layout.stored_shape(&shape, config.patch))
    };
    Vec::from_iter(config.tensors().into_iter().map(stored).collect::<BTreeMap<_, _>>())
}

/// The name and the layout of a tensor in safetensors files.
fn hf_name(family: &Description, config: &TowerConfig, name: &str) -> (String, Layout) {
    let name = name.strip_suffix(".1").unwrap_or(name);
    let (layers, modules) = family.layer_names;
    if let ["v", "blk", layer, module, part] = name.split('.').collect::<Vec<_>>()[..] {
        let module = modules.iter().find(|(own, _)| *own == module).expect("the family names its modules").1;
        let module = if LIMITS.contains(&part) { module.trim_end_matches(".linear") } else { module };
        return (format!("{layers}.{layer}.{module}.{part}"), Layout::Plain);
    }
    let renamed = |&(own, stored, layout): &(&str, &str, Layout)| {
        // `mmproj` files number a deepstack projector by its layer, and safetensors files by its rank.
        let indices = config.projectors[1..].iter().map(|projector| projector.layer).enumerate().chain([(0, 0)]);
        indices.into_iter().find_map(|(rank, layer)| {
            let rest = name.strip_prefix(&own.replace('#', &layer.to_string()))?;
            let layout = if rest == ".bias" { Layout::Plain } else { layout };
            Some((stored.replace('#', &rank.to_string()) + rest, layout))
        })
    };
    family.names.iter().find_map(renamed).expect("the family names its tensors")
}
