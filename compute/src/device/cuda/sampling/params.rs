//! Serializes a step's sampling requests for the kernels: per-row parameters, per-row logprob counts, then the
//! per-token bias and penalty entries.
//!
//! This runs in every step while the GPU computes the logits. With a repetition penalty there is one entry per distinct
//! token of every context, so an entry must cost no more than a copy.

use bytemuck::Zeroable;

use crate::device::Choice;
use crate::device::cuda::api::{SampleEntry, SampleRow};

/// No logprobs for this row.
const NONE: u32 = u32::MAX;

/// Offset of the logprob counts.
pub const fn counts_at(rows: usize) -> usize {
    rows * size_of::<SampleRow>()
}

/// Offset of the entries.
pub const fn entries_at(rows: usize) -> usize {
    (counts_at(rows) + rows * 4).next_multiple_of(16)
}

/// Total size in bytes.
pub const fn bytes(rows: usize, entries: usize) -> usize {
    entries_at(rows) + entries * size_of::<SampleEntry>()
}

/// Upper bound on the bytes that [`write`] uses.
pub fn room(rows: usize, choices: &[Choice<'_>]) -> usize {
    bytes(rows, choices.iter().map(|choice| choice.seen.len() + choice.bias.len()).sum())
}

/// Serializes `requests` for `rows` logit rows, with at most `top` top logprobs each. Returns the bytes used.
pub fn write(to: &mut [u8], rows: usize, choices: &[Choice<'_>], top: u32) -> usize {
    let (head, entries) = to[..room(rows, choices)].split_at_mut(entries_at(rows));
    let (params, counts) = head.split_at_mut(counts_at(rows));
    let params: &mut [SampleRow] = bytemuck::cast_slice_mut(params);
    let counts: &mut [u32] = bytemuck::cast_slice_mut(counts);
    let entries: &mut [SampleEntry] = bytemuck::cast_slice_mut(entries);
    params.fill(SampleRow { top_p: 1.0, repetition: 1.0, ..SampleRow::zeroed() });
    counts.fill(NONE);
    let (mut used, mut masks) = (0, 0);
    for choice in choices {
        masks += u32::from(choice.allowed.is_some());
        let own = fold(choice.seen, choice.bias, &mut entries[used..]);
        params[choice.row as usize] = SampleRow {
            // Exact, because the value is a multiple of 2⁻⁵³.
            unit: (choice.unit * (1u64 << 53) as f64) as u64,
            entry: used as u32,
            entries: own as u32,
            temperature: choice.temperature,
            top_p: choice.top_p,
            min_p: choice.min_p,
            top_k: choice.top_k,
            repetition: choice.repetition,
            presence: choice.presence,
            frequency: choice.frequency,
            mask: if choice.allowed.is_some() { masks } else { 0 },
        };
        counts[choice.row as usize] = choice.logprobs.map_or(NONE, |n| n.min(top));
        used += own;
    }
    bytes(rows, used)
}

/// Writes one entry per distinct token that was seen or has a bias. Returns the number of entries.
fn fold(seen: &[(u32, u32)], bias: &[(u32, f32)], to: &mut [SampleEntry]) -> usize {
    let (of_seen, others) = to[..seen.len() + bias.len()].split_at_mut(seen.len());
    for (entry, &(token, generated)) in of_seen.iter_mut().zip(seen) {
        *entry = SampleEntry { token, generated, seen: 1, bias: 0.0 };
    }
    for (entry, &(token, bias)) in others.iter_mut().zip(bias) {
        *entry = SampleEntry { token, generated: 0, seen: 0, bias };
    }
    others.sort_by_key(|entry| entry.token);
    let mut kept = 0;
    for i in 0..others.len() {
        let entry = others[i];
        match of_seen.binary_search_by_key(&entry.token, |entry| entry.token) {
            Ok(at) => of_seen[at].bias += entry.bias,
            Err(_) if kept > 0 && others[kept - 1].token == entry.token => others[kept - 1].bias += entry.bias,
            Err(_) => {
                others[kept] = entry;
                kept += 1;
            }
        }
    }
    seen.len() + kept
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Two entries for one token would race in the kernel.
        #[test]
        fn a_token_has_one_entry_with_all_of_its_bias(
            seen in btree_map(0u32..24, 0u32..4, 0..12),
            bias in vec((0u32..24, -100f32..100.0), 0..12),
        ) {
            let mut entries = vec![SampleEntry::zeroed(); seen.len() + bias.len()];
            let count = fold(&Vec::from_iter(seen.clone()), &bias, &mut entries);
            for token in 0..24 {
                let sum = bias.iter().filter(|b| b.0 == token).map(|b| b.1).reduce(|a, b| a + b);
                let want = match seen.get(&token) {
                    Some(&generated) => Some((1, generated, sum.unwrap_or(0.0))),
                    None => sum.map(|sum| (0, 0, sum)),
                };
                let got = entries[..count].iter().filter(|e| e.token == token).map(|e| (e.seen, e.generated, e.bias));
                prop_assert_eq!(Vec::from_iter(got), Vec::from_iter(want));
            }
        }
    }
}
