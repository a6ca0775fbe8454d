//! The kernels that only one kind of block uses. A device need not have them, and a wrapper passes them on as a whole.

use super::experts::ExpertKernels;
use super::{
    CompressedKernels, DeltaKernels, DeviceError, LatentKernels, NgramKernels, Result, SparseKernels, Storage,
    StreamKernels,
};

/// The type of a reference to one block's kernels, on the device `Self`.
#[macro_export]
macro_rules! kernels_of_self {
    ($kernels:ident) => {
        &mut dyn $kernels<
            Matrix = Self::Matrix,
            Vector = Self::Vector,
            Buffer = Self::Buffer,
            HeadMatrices = Self::HeadMatrices,
        >
    };
}

/// Implements these methods of [`BlockKernels`], with the device itself or with the one in a `field`.
#[macro_export]
macro_rules! provide_kernels {
    ($($find:ident: $kernels:ident $(in $field:ident)?),* $(,)?) => {$(
        fn $find(&mut self) -> $crate::device::Result<$crate::kernels_of_self!($kernels)> {
            Ok(&mut (*self)$(.$field)?)
        }
    )*};
}

macro_rules! declare {
    ($($find:ident, $get:ident: $kernels:ident for $block:literal;)*) => {
        /// A block calls `find_…` when it is loaded, so that a device without its kernels refuses the model. Its steps call
        /// the method that cannot fail.
        pub trait BlockKernels: Storage {$(
            fn $find(&mut self) -> Result<kernels_of_self!($kernels)> {
                Err(DeviceError::Unsupported(format!("{} has no kernels for {}", self.describe(), $block)))
            }

            fn $get(&mut self) -> kernels_of_self!($kernels) {
                self.$find().expect("the block was loaded")
            }
        )*}
    };
}

declare! {
    find_mixture, mixture: ExpertKernels for "experts";
    find_latent, latent: LatentKernels for "latent attention";
    find_recurrent, recurrent: DeltaKernels for "recurrent layers";
    find_sparse, sparse: SparseKernels for "sparse attention";
    find_compressed, compressed: CompressedKernels for "compressed attention";
    find_streams, streams: StreamKernels for "several residual streams";
    find_ngrams, ngrams: NgramKernels for "n-gram embeddings";
}
