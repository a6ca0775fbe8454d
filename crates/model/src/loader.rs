//! Uploads a model's parameters to a device.

use std::ops::Range;

use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::tensor::RawTensor;
use distkv_compute::device::{self, Device, Norm};
use distkv_error::Problem;
use distkv_kv::groups::{LayerGroups, LocalGroups};

use super::buffers::LayerBuffers;
use super::config::ModelConfig;
use super::kv_scales;
use super::linear::Linear;
use super::owned::{CowTensor, OwnedTensor};
use super::share::{Cut, Input, Share};
use super::sites::{Part, Sites};
use super::stream::{TensorBytes, WeightStream};
use super::weights::{Param, WeightSource};

/// A model could not be loaded onto a device.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The files lack a parameter that the configuration requires.
    #[error("parameter {0:?} is missing from the model's weights")]
    Missing(Param),
    /// A part of a parameter could not be read from its file.
    #[error("cannot read parameter {param:?}: {problem}")]
    Read { param: Param, problem: String },
    #[error("{0}")]
    Stream(Problem),
    /// The device failed to load a parameter.
    #[error("cannot load parameter {param:?}: {source}")]
    Device { param: Param, source: device::DeviceError },
    /// The device failed to allocate activation buffers.
    #[error("cannot allocate activation buffers: {0}")]
    Activations(#[from] device::DeviceError),
}

/// An RMSNorm on a device.
pub(super) struct NormWeights<D: Device> {
    pub weight: D::Vector,
    pub eps: f32,
}

impl<D: Device> NormWeights<D> {
    pub fn view(&self) -> Norm<'_, D::Vector> {
        Norm { weight: &self.weight, eps: self.eps }
    }
}

/// Layers are numbered within the share.
pub(super) struct Loader<'a, D: Device> {
    pub device: &'a mut D,
    source: &'a dyn WeightSource,
    stream: &'a mut WeightStream,
    pub share: &'a Share,
    /// The share's configuration.
    pub config: &'a ModelConfig,
    pub groups: LayerGroups,
    /// The local groups that steps have, if they may exceed those of `groups`.
    pub local_groups: Option<LocalGroups>,
    /// Maximum rows (tokens) per step.
    pub rows: usize,
    pub buffers: LayerBuffers<'a>,
    pub sites: Sites,
    loaded: u64,
    progress: &'a mut dyn FnMut(u64),
}

impl<'a, D: Device> Loader<'a, D> {
    pub fn new(
        device: &'a mut D,
        (source, stream): (&'a dyn WeightSource, &'a mut WeightStream),
        share: &'a Share,
        local_groups: Option<LocalGroups>,
        rows: usize,
        progress: &'a mut dyn FnMut(u64),
    ) -> Self {
        let config = &share.config;
        let groups = config.layer_groups();
        let buffers = LayerBuffers::new(share, source, device.reduces_in_compute_dtype());
        let sites = Sites::default();
        let loaded = 0;
        Self { device, source, stream, share, config, groups, local_groups, rows, buffers, sites, loaded, progress }
    }

    pub fn has(&self, param: Param) -> bool {
        self.buffers.has(param)
    }

    fn kv_factor(&self, param: Param) -> f32 {
        kv_scales::factor(self.config, |param| self.has(param), param)
    }

    /// The share's part of a parameter of the whole model.
    fn slice<'b>(&self, param: Param, read: &'b [TensorBytes]) -> Result<CowTensor<'b>, LoadError>
    where
        'a: 'b,
    {
        let read = read.iter().map(|bytes| &**bytes).collect();
        let input = Input::new(self.source, param, read).ok_or(LoadError::Missing(param))?;
        let cut = self.share.cut(param, &input.tensor);
        Ok(cut.map_or_else(|| CowTensor::whole(&input), |cut| CowTensor::part(&input, &cut)))
    }

    /// Loads `params` as one matrix, concatenated by rows.
    pub fn matrix(&mut self, params: &[Param]) -> Result<D::Matrix, LoadError> {
        self.load(params, D::load_matrix)
    }

    /// Like [`matrix`](Self::matrix), for a layer that adapters may update.
    pub fn linear(&mut self, params: &[Param]) -> Result<Linear<D>, LoadError> {
        Ok(Linear { weight: self.matrix(params)?, site: self.site(params, None) })
    }

    /// Like [`linear`](Self::linear), with only these `rows` of the share's part of `param`.
    pub fn gathered(&mut self, param: Param, rows: Vec<Range<usize>>) -> Result<Linear<D>, LoadError> {
        let load = |device: &mut D, parts: &[RawTensor<'_>]| {
            device.load_matrix(&[OwnedTensor::gather(&parts[0], &rows).view()])
        };
        Ok(Linear { weight: self.load(&[param], load)?, site: self.site(&[param], Some(rows)) })
    }

    /// Registers a site whose matrix was loaded from `params`, with only these `rows` of the first.
    pub fn site(&mut self, params: &[Param], mut rows: Option<Vec<Range<usize>>>) -> usize {
        let part = |&own: &Param| {
            let param = self.share.locate(own).expect("the parameter was loaded");
            let tensor = self.source.get(param).expect("the parameter was loaded");
            let shape = (tensor.rows, tensor.cols);
            let cut = self.share.cut(param, &tensor);
            Part { param, shape, cut, rows: rows.take(), factor: self.kv_factor(own) }
        };
        let parts = params.iter().map(part).collect();
        self.sites.add(parts)
    }

    /// Registers the site of the LM head, whose matrix is the embedding if they are tied.
    pub fn head_site(&mut self) -> usize {
        let model = self.share.model();
        let vocab = self.share.vocab.clone();
        let shape = (model.vocab, model.hidden);
        let cut = Some(Cut::Rows(vec![vocab]));
        self.sites.add(vec![Part { param: Param::LmHead, shape, cut, rows: None, factor: 1.0 }])
    }

    pub fn vector(&mut self, params: &[Param]) -> Result<D::Vector, LoadError> {
        self.load(params, D::load_vector)
    }

    pub fn scalar(&mut self, param: Param) -> Result<f32, LoadError> {
        Ok(self.values(param)?[0])
    }

    /// Reads a parameter that stays on the host.
    pub fn values(&mut self, param: Param) -> Result<Vec<f32>, LoadError> {
        self.load(&[param], |_, parts| Ok(dequantize(&parts[0])))
    }

    /// Loads each of `params` as a vector, if the model has the first.
    pub fn optional_pair(&mut self, params: [Param; 2]) -> Result<Option<[D::Vector; 2]>, LoadError> {
        self.has(params[0]).then(|| Ok([self.vector(&params[..1])?, self.vector(&params[1..])?])).transpose()
    }

    /// Loads `params` as one vector. Returns `None` if the first is absent; otherwise all must be present.
    pub fn optional(&mut self, params: &[Param]) -> Result<Option<D::Vector>, LoadError> {
        self.has(params[0]).then(|| self.vector(params)).transpose()
    }

    /// Loads a vector that is a function of the values of `param`.
    pub fn derived(&mut self, param: Param, derive: impl FnOnce(Vec<f32>) -> Vec<f32>) -> Result<D::Vector, LoadError> {
        self.load(&[param], |device, parts| {
            device.load_vector(&[OwnedTensor::vector(&derive(dequantize(&parts[0]))).view()])
        })
    }

    /// Loads a norm whose weights are `(weight + norm_offset) · factor`.
    pub fn norm(&mut self, param: Param, factor: f32) -> Result<NormWeights<D>, LoadError> {
        // `load` has applied its factor to the stored weights only.
        let offset = self.config.extras.norm_offset * self.kv_factor(param);
        let weight = match (offset, factor) {
            (0.0, 1.0) => self.vector(&[param])?,
            _ => self.derived(param, |weights| weights.iter().map(|weight| (weight + offset) * factor).collect())?,
        };
        Ok(NormWeights { weight, eps: self.config.norm_eps })
    }

    /// A norm of `len` elements that takes the place of `param`, and whose weights would all be 1.
    pub fn weightless_norm(&mut self, param: Param, len: usize) -> Result<NormWeights<D>, LoadError> {
        let weights = OwnedTensor::vector(&vec![self.kv_factor(param); len]);
        Ok(NormWeights { weight: self.device.load_vector(&[weights.view()])?, eps: self.config.norm_eps })
    }

    pub fn optional_norm(&mut self, param: Param) -> Result<Option<NormWeights<D>>, LoadError> {
        self.has(param).then(|| self.norm(param, 1.0)).transpose()
    }

    /// Calls `load` with `params` in a format that devices accept.
    pub fn load<T>(
        &mut self,
        params: &[Param],
        load: impl FnOnce(&mut D, &[RawTensor<'_>]) -> device::Result<T>,
    ) -> Result<T, LoadError> {
        let locate = |&param: &Param| self.share.locate(param).ok_or(LoadError::Missing(param));
        let located: Vec<_> = params.iter().map(locate).collect::<Result<_, _>>()?;
        let take = |&param: &Param| {
            self.stream.take(param).map_err(|problem| LoadError::Read { param, problem: problem.to_string() })
        };
        let read: Vec<_> = located.iter().map(take).collect::<Result<_, _>>()?;
        let slices = located.iter().zip(&read).map(|(&param, read)| self.slice(param, read));
        let mut slices: Vec<_> = slices.collect::<Result<_, _>>()?;
        for (slice, &param) in slices.iter_mut().zip(params) {
            let factor = self.kv_factor(param);
            if factor != 1.0 {
                *slice = OwnedTensor::scaled(&slice.view(), factor);
            }
        }
        let parts: Vec<_> = slices.iter().map(CowTensor::view).collect();
        let loaded = load(self.device, &parts).map_err(|source| LoadError::Device { param: located[0], source })?;
        self.loaded += located.iter().map(|&param| self.share.param_bytes(self.source, param)).sum::<u64>();
        (self.progress)(self.loaded);
        Ok(loaded)
    }
}
