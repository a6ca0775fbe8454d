//! The chunked form of the gated delta rule.

use super::{AMPERE, check_with};

/// Exhaustive variants of the tests above, for `scripts/test --long`.
mod long {
    use super::*;

    /// With 48 Mamba-2 heads, one row is within the limit only of a reference that rounds its activations to bf16.
    #[test]
    fn recurrent_layers_are_right_at_published_sizes() {
        check_with(AMPERE, &[], "delta");
    }

    /// The check compares it with the CPU and with the recurrent form.
    #[test]
    fn the_chunked_form_is_right_with_99_kib_of_shared_memory() {
        let trace =
            check_with(AMPERE, &[("FAKE_CUDA_CAPABILITY", "89"), ("FAKE_CUDA_TRACE", "1")], "delta --models fused");
        for kernel in ["delta_chunk_prepare_bf16", "delta_chunk_scan_bf16", "delta_chunk_scan_f16", "delta_recur_bf16"]
        {
            assert!(trace.contains(kernel), "{kernel} was not launched");
        }
    }

    /// A reference that does not round is 0.011 away in these cases, and beyond the limit at published sizes.
    #[test]
    fn the_reference_rounds_as_the_gpu_does() {
        let output = check_with(AMPERE, &[], "delta --models fused");
        let worst: f64 = output.split_once("rows within ").unwrap().1.split_once(';').unwrap().0.parse().unwrap();
        assert!(worst < 0.006, "{output}");
    }
}
