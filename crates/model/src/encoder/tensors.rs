//! An encoder's tensors in safetensors files, and their upload to a device.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::tensor::RawTensor;
use distkv_compute::device::{self, DeviceError, EncoderKernels};

use super::weights::{Inventory, Source, Spec};
use crate::config::encoder::EncoderConfig;
use crate::mapping::Mapping;
use crate::owned::OwnedTensor;
use crate::params::Extent;
use crate::safetensors::{check, read_header, weight_files};
use crate::weights::{Param, WeightSource};
use distkv_error::model::{ModelError, Result};

/// Empty for a model that was opened without its weights.
#[derive(Default)]
pub(crate) struct Tensors {
    files: Vec<Mapping>,
    /// By name: the file, and the place in it.
    located: BTreeMap<String, (usize, Extent)>,
}

impl Tensors {
    /// Opens the weights of `dir` and of its modules' folders, and checks them against the configuration.
    pub fn open(dir: &Path, config: &EncoderConfig) -> Result<Self> {
        let names = &config.architecture.names;
        let mut files = Vec::new();
        let mut found = HashMap::new();
        for folder in [""].into_iter().chain(config.linear_stages().filter_map(|linear| linear.folder())) {
            let mut of_folder = HashMap::new();
            for path in weight_files(&dir.join(folder))? {
                let mapping = Mapping::open(&path)?;
                read_header((mapping.name(), mapping.bytes()), files.len(), &mut of_folder)?;
                files.push(mapping);
            }
            let rename = |name: String| match folder {
                // The first checkpoints of BERT have TensorFlow's names for a norm's parameters.
                "" => name.trim_start_matches(names.root).replace(".gamma", ".weight").replace(".beta", ".bias"),
                _ => format!("{folder}/{name}"),
            };
            found.extend(of_folder.into_iter().map(|(name, tensor)| (rename(name), tensor)));
        }
        let mut located = BTreeMap::new();
        for Spec { name, rows, cols } in Inventory::tensors(config) {
            let tensor =
                found.get(&name).ok_or_else(|| ModelError::tensor(files[0].name(), &name, "the tensor is missing"))?;
            let extent = check(files[tensor.file].name(), &name, tensor, (rows, cols), false)?;
            located.insert(name, (tensor.file, extent));
        }
        // Heads that are not used may be left over, but nothing of a layer.
        let is_unexpected = |name: &&String| name.starts_with(names.layers) && !located.contains_key(*name);
        if let Some(name) = found.keys().filter(is_unexpected).filter(|name| !name.ends_with("inv_freq")).min() {
            let problem = "the tensor is unexpected: the configured model has no such tensor";
            return Err(ModelError::tensor(files[found[name].file].name(), name, problem));
        }
        Ok(Self { files, located })
    }

    pub fn find(&self, name: &str) -> Option<RawTensor<'_>> {
        let (file, extent) = self.located.get(name)?;
        extent.view(&self.files[*file])
    }

    /// Drops the files' pages from this process's resident set.
    pub fn release(&self) {
        self.files.iter().for_each(|file| file.release(0, file.bytes().len()));
    }
}

/// An encoder has none of a decoder's parameters.
impl WeightSource for Tensors {
    fn get(&self, _: Param) -> Option<RawTensor<'_>> {
        None
    }

    fn total_bytes(&self) -> u64 {
        self.located.values().map(|(_, extent)| extent.len as u64).sum()
    }
}

/// A [`Source`] that loads tensors onto a device.
pub(super) struct Upload<'a, D> {
    pub device: &'a mut D,
    pub tensors: &'a Tensors,
}

impl<'a, D> Upload<'a, D> {
    pub fn find(&self, parts: &[Spec]) -> device::Result<Vec<RawTensor<'a>>> {
        let missing = || DeviceError::Unsupported("the encoder was opened without its weights".into());
        parts.iter().map(|part| self.tensors.find(&part.name).ok_or_else(missing)).collect()
    }
}

impl<D: EncoderKernels> Source for Upload<'_, D> {
    type Table = D::Table;
    type Matrix = D::Weights;
    type Vector = D::Vector;

    fn table(&mut self, tensor: Spec) -> device::Result<D::Table> {
        let rows = 0..tensor.rows;
        self.device.load_table(self.find(&[tensor])?[0].row_range(rows))
    }

    fn matrix(&mut self, parts: Vec<Spec>) -> device::Result<D::Weights> {
        self.device.load_weights(&self.find(&parts)?)
    }

    fn vector(
        &mut self,
        parts: Vec<Spec>,
        _: usize,
        derive: &dyn Fn(Vec<f32>) -> Vec<f32>,
    ) -> device::Result<D::Vector> {
        let values = derive(self.find(&parts)?.iter().flat_map(dequantize).collect());
        self.device.load_vector(&[OwnedTensor::vector(&values).view()])
    }
}
