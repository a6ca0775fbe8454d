//! The compute dtype of a CUDA device.

use distkv_compute::device::{DeviceError, Result};
use distkv_kv::exchange::QueryDtype;
use distkv_kv::rblock::KvDtype;

/// Element type of activations, unquantized weights, and the KV cache unless that is FP8. The residual stream,
/// accumulators and logits are always f32.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Element {
    Bf16,
    /// IEEE half precision.
    F16,
}

impl Element {
    /// Size in bytes.
    pub const fn size(self) -> usize {
        2
    }

    /// The suffix of kernel names for this type, as in `<kernel>_bf16`.
    pub const fn suffix(self) -> &'static str {
        match self {
            Self::Bf16 => "bf16",
            Self::F16 => "f16",
        }
    }

    /// The compute dtype for a KV cache of `dtype`.
    pub fn for_kv(dtype: KvDtype) -> Result<Self> {
        match dtype {
            KvDtype::Bf16 | KvDtype::Fp8 => Ok(Self::Bf16),
            KvDtype::F16 => Ok(Self::F16),
            KvDtype::F32 => Err(DeviceError::Unsupported(
                "CUDA: the KV cache cannot be f32; use bf16, f16 or fp8 (--kv-dtype)".into(),
            )),
        }
    }

    /// The compute dtype of a GPU that sends queries of `dtype`.
    pub const fn of_queries(dtype: QueryDtype) -> Option<Self> {
        match dtype {
            QueryDtype::Bf16 => Some(Self::Bf16),
            QueryDtype::F16 => Some(Self::F16),
            QueryDtype::F32 => None,
        }
    }

    /// The matching dtype of queries sent to a creditor.
    pub const fn query_dtype(self) -> QueryDtype {
        match self {
            Self::Bf16 => QueryDtype::Bf16,
            Self::F16 => QueryDtype::F16,
        }
    }

    /// Converts to this type's bits, rounding to nearest even.
    pub fn downcast(self, value: f32) -> u16 {
        match self {
            Self::Bf16 => half::bf16::from_f32(value).to_bits(),
            Self::F16 => half::f16::from_f32(value).to_bits(),
        }
    }

    pub fn upcast(self, bits: u16) -> f32 {
        match self {
            Self::Bf16 => half::bf16::from_bits(bits).to_f32(),
            Self::F16 => half::f16::from_bits(bits).to_f32(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compute_dtype_is_16_bit() {
        for dtype in [KvDtype::Bf16, KvDtype::Fp8] {
            assert_eq!(Element::for_kv(dtype).unwrap(), Element::Bf16);
        }
        assert_eq!(Element::for_kv(KvDtype::F16).unwrap(), Element::F16);
        let error = Element::for_kv(KvDtype::F32).unwrap_err().to_string();
        assert!(error.contains("f32") && error.contains("bf16, f16 or fp8 (--kv-dtype)"), "{error}");
    }
}
