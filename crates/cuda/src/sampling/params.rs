//! Serializes a step's sampling requests for the kernels: per-row parameters, per-row logprob counts, scales and given
//! tokens, then the per-token bias and penalty entries.
//!
//! This runs in every step while the GPU computes the logits. With a repetition penalty there is one entry per distinct
//! token of every context, so an entry must cost no more than a copy.

use bytemuck::Zeroable;
use distkv_compute::device::SampleRequest;

use crate::api::{SampleEntry, SampleRow};

/// No logprobs, or no given token, for this row.
const NONE: u32 = u32::MAX;

/// Byte offset of the per-row logprob counts.
pub const fn counts_at(rows: usize) -> usize {
    rows * size_of::<SampleRow>()
}

/// Byte offset of the per-row factors of the logits for logprobs.
pub const fn scales_at(rows: usize) -> usize {
    counts_at(rows) + rows * 4
}

/// Byte offset of the per-row given tokens.
pub const fn given_at(rows: usize) -> usize {
    scales_at(rows) + rows * 4
}

/// Byte offset of the per-token bias and penalty entries.
pub const fn entries_at(rows: usize) -> usize {
    (given_at(rows) + rows * 4).next_multiple_of(16)
}

/// Total size in bytes.
pub const fn bytes(rows: usize, entries: usize) -> usize {
    entries_at(rows) + entries * size_of::<SampleEntry>()
}

/// Upper bound on the bytes that [`write`] uses.
pub fn max_bytes(rows: usize, requests: &[SampleRequest<'_>]) -> usize {
    bytes(rows, requests.iter().map(|request| request.seen.len() + request.bias.len()).sum())
}

/// Serializes `requests` for `rows` logit rows, with at most `top` top logprobs each. Returns the bytes used.
pub fn write(to: &mut [u8], rows: usize, requests: &[SampleRequest<'_>], top: u32) -> usize {
    let (head, entries) = to[..max_bytes(rows, requests)].split_at_mut(entries_at(rows));
    let (params, counts) = head.split_at_mut(counts_at(rows));
    let (counts, scales) = counts.split_at_mut(rows * 4);
    let (scales, given) = scales.split_at_mut(rows * 4);
    let given: &mut [u32] = bytemuck::cast_slice_mut(given);
    let scales: &mut [f32] = bytemuck::cast_slice_mut(scales);
    let params: &mut [SampleRow] = bytemuck::cast_slice_mut(params);
    let counts: &mut [u32] = bytemuck::cast_slice_mut(counts);
    let entries: &mut [SampleEntry] = bytemuck::cast_slice_mut(entries);
    params.fill(SampleRow { top_p: 1.0, repetition: 1.0, ..SampleRow::zeroed() });
    counts.fill(NONE);
    let mut used = 0;
    let mut masks = 0;
    for request in requests {
        masks += u32::from(request.allowed.is_some());
        let count = fold(request.seen, request.bias, &mut entries[used..]);
        params[request.row as usize] = SampleRow {
            // The conversion is exact, because the random number is a multiple of 2⁻⁵³.
            unit: (request.uniform * (1u64 << 53) as f64) as u64,
            entry: used as u32,
            entries: count as u32,
            temperature: request.temperature,
            top_p: request.top_p,
            min_p: request.min_p,
            top_k: request.top_k,
            repetition: request.repetition,
            presence: request.presence,
            frequency: request.frequency,
            mask: if request.allowed.is_some() { masks } else { 0 },
            rewrites: u32::from(request.is_processed && request.logprobs.is_some()),
            reserved: 0,
        };
        counts[request.row as usize] = request.logprobs.map_or(NONE, |n| n.min(top));
        let is_scaled = request.is_processed && request.temperature > 0.0;
        scales[request.row as usize] = if is_scaled { request.temperature.recip() } else { 1.0 };
        given[request.row as usize] = request.given.unwrap_or(NONE);
        used += count;
    }
    bytes(rows, used)
}

/// Writes one bias and penalty entry per distinct token in `seen` or `bias`. Returns the number of entries.
fn fold(seen: &[(u32, u32)], bias: &[(u32, f32)], to: &mut [SampleEntry]) -> usize {
    let (seen_entries, bias_entries) = to[..seen.len() + bias.len()].split_at_mut(seen.len());
    for (entry, &(token, generated)) in seen_entries.iter_mut().zip(seen) {
        *entry = SampleEntry { token, generated, seen: 1, bias: 0.0 };
    }
    for (entry, &(token, bias)) in bias_entries.iter_mut().zip(bias) {
        *entry = SampleEntry { token, generated: 0, seen: 0, bias };
    }
    bias_entries.sort_by_key(|entry| entry.token);
    let mut kept = 0;
    for i in 0..bias_entries.len() {
        let entry = bias_entries[i];
        match seen_entries.binary_search_by_key(&entry.token, |entry| entry.token) {
            Ok(at) => seen_entries[at].bias += entry.bias,
            Err(_) if kept > 0 && bias_entries[kept - 1].token == entry.token => {
                bias_entries[kept - 1].bias += entry.bias
            }
            Err(_) => {
                bias_entries[kept] = entry;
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
