//! What a debtor's device, a creditor's, and the lane between them agree on.

use serde::{Deserialize, Serialize};

/// Slots of a lane's mailbox, each way; a layer's exchange takes that of its number.
pub const SLOTS: usize = 2;

/// Queries that ask for a key, on average, from which on keys in the host's memory are better taken to a GPU.
pub const MANY_QUERIES: u64 = 8;

/// The most keys that a row of sparse attention selects.
pub const MAX_SELECTED: usize = 1 << 14;

/// In which steps a creditor's device takes queries where the debtor's has put them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joins {
    /// In all, and it can answer a whole step by itself.
    Always,
    /// In those of [`MANY_QUERIES`] a sequence; the host's cores answer the others.
    Prompts,
}

/// Element type of queries, and of the output of partials, on their way between
/// instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum QueryDtype {
    /// IEEE single precision: of a device that computes in it.
    F32,
    /// bfloat16.
    Bf16,
    /// IEEE half precision.
    F16,
}

impl QueryDtype {
    /// Bytes of one element.
    pub const fn size(self) -> usize {
        match self {
            Self::F32 => 4,
            Self::Bf16 | Self::F16 => 2,
        }
    }
}

impl QueryDtype {
    /// Hands every element of `bytes` on, with its index.
    pub fn each(self, bytes: &[u8], mut f: impl FnMut(usize, f32)) {
        let pairs = bytes.as_chunks().0.iter().enumerate();
        match self {
            Self::F32 => bytes.as_chunks().0.iter().enumerate().for_each(|(i, b)| f(i, f32::from_le_bytes(*b))),
            Self::Bf16 => pairs.for_each(|(i, b)| f(i, half::bf16::from_le_bytes(*b).to_f32())),
            Self::F16 => pairs.for_each(|(i, b)| f(i, half::f16::from_le_bytes(*b).to_f32())),
        }
    }

    /// Writes elements to `bytes`, rounded to nearest even.
    pub fn put(self, bytes: &mut [u8], values: impl Iterator<Item = f32>) {
        let places = bytes.chunks_exact_mut(self.size()).zip(values);
        match self {
            Self::F32 => places.for_each(|(to, value)| to.copy_from_slice(&value.to_le_bytes())),
            Self::Bf16 => {
                places.for_each(|(to, value)| to.copy_from_slice(&half::bf16::from_f32(value).to_le_bytes()));
            }
            Self::F16 => places.for_each(|(to, value)| to.copy_from_slice(&half::f16::from_f32(value).to_le_bytes())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_come_back_as_their_type_holds_them() {
        let values = [1.0, -0.1, 65504.0, f32::NEG_INFINITY];
        for dtype in [QueryDtype::F32, QueryDtype::Bf16, QueryDtype::F16] {
            let mut bytes = vec![0; 4 * dtype.size()];
            dtype.put(&mut bytes, values.into_iter());
            let mut count = 0;
            dtype.each(&bytes, |i, value| {
                let close = value == values[i] || (value - values[i]).abs() <= values[i].abs() / 256.0;
                assert!(close, "{dtype:?}: {value} for {}", values[i]);
                count += 1;
            });
            assert_eq!(count, 4);
        }
    }
}
