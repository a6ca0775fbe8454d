//! The device trait of a [`Probe`] for compressed attention.

use distkv_compute::device::prelude::*;
use distkv_compute::device::{Compressor, EndRotation, SelectedSlots, StateRows, WindowAttention};
use distkv_kv::entries::EntryLayer;
use distkv_kv::pool::KvPool;

use super::{Probe, Probed, Stage, decode, encode};

/// The recurrent state and the stored entries are not forced, and are checked through the attention of later steps.
impl<D: Probed> CompressedKernels for Probe<D> {
    fn rotate_ends(&mut self, rope: usize, how: EndRotation<'_, D::Vector>, dim: usize, x: &mut Self::Buffer) {
        self.attempt(|probe| {
            let input = if matches!(how, EndRotation::Backward) { Stage::Attention } else { Stage::Qkv };
            probe.check_and_force(input, x, x.cols)?;
            probe.device.rotate_ends(rope, how, dim, &mut x.lock());
            probe.check_and_force(Stage::Queries, x, x.cols)
        });
    }

    fn compress(
        &mut self,
        compressor: &Compressor<D::Vector>,
        rope: usize,
        state: StateRows,
        pool: &KvPool,
        x: &Self::Buffer,
        entries: &mut Self::Buffer,
    ) {
        self.attempt(|probe| {
            probe.check_and_force(Stage::Qkv, x, x.cols)?;
            probe.device.compress(compressor, rope, state, pool, &x.lock(), &mut entries.lock());
            probe.check_and_force(Stage::Kv, entries, entries.cols)
        });
    }

    fn store_entries(&mut self, layer: &EntryLayer, pool: &KvPool, entries: &Self::Buffer) {
        self.attempt(|probe| {
            // The reference's pool is f32, so both runs store what the GPU's pool can hold.
            let mut values = probe.read(entries)?;
            let dtype = probe.rules.kv;
            values.iter_mut().for_each(|value| *value = decode(dtype, &encode(dtype, *value)));
            probe.device.write(&mut entries.lock(), &values)?;
            probe.device.store_entries(layer, pool, &entries.lock());
            Ok(())
        });
    }

    fn select_slots(&mut self, slots: SelectedSlots, selection: &mut Self::Buffer) {
        self.device.select_slots(slots, &mut selection.lock());
        self.attempt(|probe| probe.check_selection(selection));
    }

    fn attend_window(
        &mut self,
        attention: &WindowAttention,
        pool: &KvPool,
        q: &Self::Buffer,
        keys: &Self::Buffer,
        o: &mut Self::Buffer,
        lse: &mut Self::Buffer,
    ) {
        self.device.attend_window(attention, pool, &q.lock(), &keys.lock(), &mut o.lock(), &mut lse.lock());
    }
}
