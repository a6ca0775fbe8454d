//! Gathers the tokens that sparse attention has selected from a pool in host memory, for one copy to the GPU.

use std::sync::Arc;

use distkv_compute::device::{AttnSeq, DeviceError, HeldStep, Result};
use distkv_fabric::Memory;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, KvRun};

use crate::driver::Stream;
use crate::driver::memory::copy_in;
use crate::driver::registered::Registered;

/// The part of a step's KV that is on the GPU at one time.
pub struct Piece {
    pub id: u64,
    pub seqs: Vec<AttnSeq>,
    pub runs: Vec<KvRun>,
    /// Block `from[i]` of the host pool is copied to block `i` on the GPU.
    pub from: Vec<BlockIndex>,
}

/// Splits a step into pieces of at most `tokens` distinct tokens, with ids that continue after `last_id`. The rows of a
/// prefill select mostly the same tokens, and each is copied once.
pub fn split_by_tokens(step: &HeldStep<'_>, tokens: u32, last_id: &mut u64) -> Vec<Piece> {
    let mut distinct: Vec<_> = step.runs.iter().map(|run| run.block).collect();
    distinct.sort_unstable();
    distinct.dedup();
    let piece = |from: &[BlockIndex]| {
        let mut runs = Vec::new();
        let here = |seq: &AttnSeq| {
            let first = runs.len();
            let all = &step.runs[seq.run as usize..][..seq.runs as usize];
            let copied = all.iter().filter_map(|run| from.binary_search(&run.block).ok());
            runs.extend(copied.zip(0..).map(|(block, position)| KvRun { block: block as u32, position, tokens: 1 }));
            AttnSeq { run: first as u32, runs: (runs.len() - first) as u32, ..*seq }
        };
        let seqs = step.seqs.iter().map(here).collect();
        *last_id += 1;
        Piece { id: *last_id, seqs, runs, from: from.to_vec() }
    };
    // A step without keys still needs a piece, to produce its empty partials.
    distinct.chunks(tokens as usize).chain(distinct.is_empty().then_some(&[][..])).map(piece).collect()
}

/// Pinned memory in which tokens are collected.
#[derive(Default)]
pub struct GatherBuffer(Option<Registered>);

impl GatherBuffer {
    /// Copies one layer of the `tokens` of `pool` to the device address `to`.
    pub fn copy(&mut self, stream: &Stream, pool: &KvPool, layer: usize, tokens: &[BlockIndex], to: u64) -> Result<()> {
        let bytes = pool.shape().layer_bytes();
        let system = |error: distkv_fabric::Error| DeviceError::System(error.to_string());
        // The previous copy may still be reading the buffer.
        stream.synchronize()?;
        if self.0.as_ref().is_none_or(|buffer| buffer.memory().len() < tokens.len() * bytes) {
            let memory = Memory::new((tokens.len().max(1) * bytes).next_power_of_two()).map_err(system)?;
            self.0 = Some(Registered::new(stream.context(), &memory)?);
        }
        let buffer: &Arc<Memory> = self.0.as_ref().expect("allocated above").memory();
        pool.gather(layer, tokens.iter().copied(), buffer, 0).map_err(system)?;
        if tokens.is_empty() { Ok(()) } else { copy_in(stream, to, buffer, 0, tokens.len() * bytes) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_token_is_copied_once_and_every_row_keeps_its_tokens() {
        let rows = [vec![9, 4, 7], vec![], vec![4, 2, 9, 30]];
        let mut lists = distkv_kv::step::TokenLists::default();
        rows.iter().zip(0..).for_each(|(tokens, row)| lists.add_tokens(row, tokens.iter().copied()));
        let pieces = split_by_tokens(&HeldStep { id: 0, seqs: &lists.seqs, runs: &lists.runs }, 2, &mut 0);
        assert_eq!(pieces.iter().map(|piece| &piece.from[..]).collect::<Vec<_>>(), [&[2, 4][..], &[7, 9], &[30]]);
        for (row, mut expected) in rows.into_iter().enumerate() {
            let tokens = |piece: &Piece| {
                let runs = &piece.runs[piece.seqs[row].run as usize..][..piece.seqs[row].runs as usize];
                runs.iter().map(|run| piece.from[run.block as usize]).collect::<Vec<_>>()
            };
            let mut found: Vec<_> = pieces.iter().flat_map(tokens).collect();
            found.sort_unstable();
            expected.sort_unstable();
            assert_eq!(found, expected);
        }
    }
}
