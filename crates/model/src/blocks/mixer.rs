//! The part of a layer that mixes tokens. It runs in two phases, between which its queries are at creditors.

use distkv_compute::device::nvtx::range;
use distkv_compute::device::{Device, StepImages};
use distkv_kv::groups::LocalGroups;
use distkv_kv::pool::KvPool;

use super::attention::Attention;
use super::compressed::CompressedAttention;
use super::latent::LatentAttention;
use super::recurrent::Recurrent;
use crate::buffers::{Buffers, Slot};
use crate::config;
use crate::hook::LayerHook;
use crate::loader::{LoadError, Loader};
use crate::share::StageRanks;

pub(crate) enum Mixer<D: Device> {
    Attention(Attention<D>),
    Latent(LatentAttention<D>),
    Recurrent(Recurrent<D>),
    Compressed(Box<CompressedAttention<D>>),
}

/// The context of a mixer during a step.
pub(crate) struct MixerPass<'a, D: Device, H> {
    pub device: &'a mut D,
    pub pool: &'a KvPool,
    pub local_groups: LocalGroups,
    pub hook: &'a mut H,
    pub rows: usize,
    pub images: &'a StepImages,
    /// No row has keys on a creditor.
    pub is_local: bool,
}

impl<D: Device, H: LayerHook<D>> MixerPass<'_, D, H> {
    /// Call this once a layer's KV is in the pool. `pooled` is its index among the layers whose KV can be lent.
    pub fn send(&mut self, pooled: Option<usize>, queries: &D::Buffer) {
        if let Some(pooled) = pooled {
            let _sending = (!self.is_local).then(|| range(c"exchange"));
            self.hook.queries_ready(pooled, self.device, queries);
        }
    }

    pub fn merge(&mut self, pooled: Option<usize>, o: &mut D::Buffer, lse: &mut D::Buffer) {
        if let Some(pooled) = pooled {
            let _merging = (!self.is_local).then(|| range(c"exchange"));
            self.hook.local_done(pooled, self.device, o, lse);
        }
    }
}

impl<D: Device> Mixer<D> {
    pub fn load(loader: &mut Loader<'_, D>, layer: usize, rope: usize) -> Result<Self, LoadError> {
        Ok(match loader.config.mixers[layer] {
            config::Mixer::Attention(kind) => Self::Attention(Attention::load(loader, layer, kind, rope)?),
            config::Mixer::Latent(kind) => Self::Latent(LatentAttention::load(loader, layer, kind, rope)?),
            config::Mixer::Recurrent(shape) => Self::Recurrent(Recurrent::load(loader, layer, shape)?),
            config::Mixer::Compressed(shape) => {
                Self::Compressed(Box::new(CompressedAttention::load(loader, layer, shape, rope)?))
            }
        })
    }

    /// True if a single linear layer reads the mixer's input, and can therefore finish a fused norm.
    pub fn accepts_fused_norm(&self) -> bool {
        matches!(self, Self::Attention(attention) if attention.has_one_reader())
    }

    /// Projects `x`, updates the pool, sends the queries to creditors, and attends to the local keys.
    pub fn start(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        ranks: Option<&mut StageRanks<'_, D>>,
        x: &D::Buffer,
        scratch: &mut Buffers<D>,
        kept: &mut Buffers<D>,
    ) {
        match self {
            Self::Attention(attention) => attention.start(pass, ranks, x, scratch, kept),
            Self::Latent(latent) => latent.start(pass, ranks, x, scratch, kept),
            Self::Recurrent(recurrent) => recurrent.run(pass, x, scratch, kept),
            Self::Compressed(compressed) => compressed.start(pass, x, scratch, kept),
        }
    }

    /// Like [`start`](Self::start), but only updates the pool. The mixer must attend, to the whole context.
    pub fn store(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        ranks: Option<&mut StageRanks<'_, D>>,
        x: &D::Buffer,
        [scratch, kept]: [&mut Buffers<D>; 2],
    ) {
        match self {
            Self::Attention(attention) => attention.store(pass, ranks, x, [scratch, kept]),
            Self::Latent(latent) => latent.store(pass, x, scratch),
            Self::Compressed(compressed) => compressed.store(pass, x, scratch),
            Self::Recurrent(_) => unreachable!("a recurrent layer has no KV"),
        }
    }

    /// Ends the layer in a step that does not attend in it. In a CUDA graph, creditors expect queries in every layer, so
    /// they get those that an earlier layer has left in the buffer.
    pub fn skip(&self, pass: &mut MixerPass<'_, D, impl LayerHook<D>>, [scratch, kept]: [&mut Buffers<D>; 2]) {
        let (pooled, queries, partial) = match self {
            Self::Attention(attention) => attention.exchanged(),
            Self::Latent(latent) => latent.exchanged(),
            Self::Compressed(compressed) => compressed.exchanged(),
            Self::Recurrent(_) => return,
        };
        if pass.is_local || !pass.device.is_capturing() {
            return pooled.into_iter().for_each(|pooled| pass.hook.stored(pooled));
        }
        pass.send(pooled, scratch.get([queries])[0]);
        let [o, lse] = kept.get(partial);
        pass.merge(pooled, o, lse);
    }

    /// Merges the creditors' partials, and returns which of the `kept` buffers is the input of the output projection.
    pub fn finish(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        ranks: Option<&mut StageRanks<'_, D>>,
        kept: &mut Buffers<D>,
    ) -> Slot {
        match self {
            Self::Attention(attention) => attention.finish(pass, ranks, kept),
            Self::Latent(latent) => latent.finish(pass, ranks, kept),
            Self::Recurrent(recurrent) => recurrent.out,
            Self::Compressed(compressed) => compressed.finish(pass, kept),
        }
    }
}
