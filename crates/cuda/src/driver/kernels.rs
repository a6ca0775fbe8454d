//! Kernel lookup and launch, and TMA tensor maps.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::sync::Arc;

use cudarc::driver::sys::CUtensorMap;
use distkv_compute::device::{DeviceError, Result};

use super::images::{self, IMAGES};
use super::kernel_code::{self, KernelCode};
use super::launch_log;
use crate::driver::{Context, Function, LaunchConfig, Module, Stream};
use crate::element::Element;

/// All embedded kernels, loaded on one GPU.
pub struct Kernels {
    modules: Arc<[Module]>,
    code: KernelCode,
    element: Element,
}

impl Kernels {
    pub fn load(context: &Context, element: Element) -> Result<Self> {
        let (modules, code) = kernel_code::load(context, IMAGES.len())?;
        Ok(Self { modules: modules.into(), code, element })
    }

    /// The same kernels, for another compute dtype.
    pub fn with_element(&self, element: Element) -> Self {
        Self { modules: self.modules.clone(), code: self.code, element }
    }

    pub fn code(&self) -> KernelCode {
        self.code
    }

    /// Looks up a kernel by its full name, and allows it `shared` bytes of dynamic shared memory.
    pub fn plain(&self, name: &str, shared: u32) -> Result<Kernel> {
        let missing = || DeviceError::System(format!("CUDA kernel {name} is not in this build"));
        let (image, name) = images::find(name).ok_or_else(missing)?;
        Ok(Kernel { name, function: self.modules[image].function(name, shared)?, shared, code: self.code })
    }

    /// Looks up the instantiation of a kernel for the compute dtype, such as `<name>_bf16`.
    pub fn typed(&self, name: &str, shared: u32) -> Result<Kernel> {
        self.plain(&format!("{name}_{}", self.element.suffix()), shared)
    }
}

/// A kernel and its dynamic shared memory size.
#[derive(Clone, Copy)]
pub struct Kernel {
    name: &'static str,
    function: Function,
    shared: u32,
    code: KernelCode,
}

/// Grid, thread block and cluster dimensions of a launch.
#[derive(Clone, Copy, Debug)]
pub struct Grid {
    /// Thread blocks per dimension.
    pub blocks: (u32, u32, u32),
    /// Threads per thread block.
    pub threads: u32,
    /// Thread blocks per cluster, along x.
    pub cluster: u32,
}

impl Grid {
    /// A one-dimensional grid of at least one thread block, without clusters.
    pub fn new(blocks: usize, threads: u32) -> Self {
        Self { blocks: (blocks.max(1) as u32, 1, 1), threads, cluster: 1 }
    }
}

impl Kernel {
    /// Sets the dynamic shared memory size, up to the size allowed at lookup.
    pub fn with_shared(self, shared: u32) -> Self {
        assert!(shared <= self.shared, "shared memory size exceeds the kernel's limit");
        Self { shared, ..self }
    }

    /// For a kernel that shares SMs with kernels needing nearly all shared memory: see
    /// [`Function::prefer_max_carveout`].
    pub fn with_max_carveout(self) -> Result<Self> {
        self.function.prefer_max_carveout()?;
        Ok(self)
    }

    /// Enqueues the kernel, to start after the stream's earlier work has finished.
    ///
    /// # Safety
    ///
    /// `arguments` must be the kernel's argument struct, and every address in it must be valid for the kernel's
    /// accesses (`cuda/api.h`).
    pub unsafe fn launch<T: bytemuck::Pod>(self, stream: &Stream, grid: Grid, arguments: &T) -> Result<()> {
        // SAFETY: guaranteed by the caller.
        unsafe { self.start(stream, grid, &mut [std::ptr::from_ref(arguments).cast_mut().cast()], false) }
    }

    /// Like [`launch`](Self::launch), with programmatic dependent launch (PDL): the kernel may start before its
    /// predecessor has finished. An ordinary launch if the loaded code lacks PDL.
    ///
    /// # Safety
    ///
    /// As for `launch`. The kernel must also wait for its predecessor before it touches data that others write.
    pub unsafe fn launch_pdl<T: bytemuck::Pod>(self, stream: &Stream, grid: Grid, arguments: &T) -> Result<()> {
        // SAFETY: guaranteed by the caller.
        unsafe { self.start(stream, grid, &mut [std::ptr::from_ref(arguments).cast_mut().cast()], true) }
    }

    /// Like [`launch`](Self::launch), or [`launch_pdl`](Self::launch_pdl) if `pdl` is set, with a TMA tensor map as the
    /// second argument.
    ///
    /// # Safety
    ///
    /// As for those functions. The memory that `map` describes must also be valid.
    pub unsafe fn launch_with_map<T: bytemuck::Pod>(
        self,
        stream: &Stream,
        grid: Grid,
        arguments: &T,
        map: &TensorMap,
        pdl: bool,
    ) -> Result<()> {
        let arguments = std::ptr::from_ref(arguments).cast_mut().cast();
        // SAFETY: guaranteed by the caller.
        unsafe { self.start(stream, grid, &mut [arguments, std::ptr::from_ref(&map.0).cast_mut().cast()], pdl) }
    }

    /// Like [`launch_pdl`](Self::launch_pdl), for an argument struct that is not `Pod`.
    ///
    /// # Safety
    ///
    /// As for `launch_pdl`; `arguments` must point to the kernel's argument struct.
    pub unsafe fn launch_pdl_raw(self, stream: &Stream, grid: Grid, arguments: *const c_void) -> Result<()> {
        // SAFETY: guaranteed by the caller.
        unsafe { self.start(stream, grid, &mut [arguments.cast_mut()], true) }
    }

    /// Maximum number of clusters of `cluster` thread blocks that can be resident at once.
    pub fn max_active_clusters(self, threads: u32, cluster: u32) -> Result<u32> {
        self.function.max_active_clusters(threads, self.shared, cluster)
    }

    unsafe fn start(self, stream: &Stream, grid: Grid, arguments: &mut [*mut c_void], pdl: bool) -> Result<()> {
        assert!(grid.cluster == 1 || self.code.has_clusters(), "the loaded kernels do not support clusters");
        launch_log::record(self.name);
        let pdl = pdl && self.code.has_pdl() && stream.free_sms() == 0;
        let config =
            LaunchConfig { grid: grid.blocks, block: grid.threads, shared: self.shared, cluster: grid.cluster, pdl };
        // SAFETY: guaranteed by the caller.
        unsafe { self.function.launch(stream, config, arguments) }
    }

    /// Maximum resident thread blocks per SM.
    pub fn occupancy(self, threads: u32) -> Result<u32> {
        self.function.occupancy(threads, self.shared)
    }
}

/// A TMA descriptor: how to copy tiles of a tensor, and their layout in shared memory.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub struct TensorMap(CUtensorMap);

/// The TMA swizzle mode, which spreads a tile's rows over the shared memory banks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Swizzle {
    None,
    Bytes64,
    Bytes128,
}

/// A tensor in GPU memory and the tile (TMA box) that one copy transfers.
pub struct Tensor<'a> {
    /// Must be 16-byte aligned.
    pub address: u64,
    /// Size of each dimension in elements, innermost first.
    pub dims: &'a [u64],
    /// Stride in bytes of each dimension but the innermost.
    pub strides: &'a [u64],
    /// Size of the box in elements, per dimension.
    pub box_dims: &'a [u32],
    pub swizzle: Swizzle,
    /// L2 promotion size in bytes: 128 or 256.
    pub promotion: u32,
}

impl TensorMap {
    /// The raw descriptor, for kernels that read an array of them from GPU memory.
    pub fn words(self) -> [u64; 16] {
        self.0.opaque
    }

    /// Encodes a descriptor for a tensor of `element` values.
    pub fn new(element: Element, tensor: &Tensor<'_>) -> Result<Self> {
        use cudarc::driver::sys;
        let kind = match element {
            Element::Bf16 => sys::CUtensorMapDataType::CU_TENSOR_MAP_DATA_TYPE_BFLOAT16,
            Element::F16 => sys::CUtensorMapDataType::CU_TENSOR_MAP_DATA_TYPE_FLOAT16,
        };
        let swizzle = match tensor.swizzle {
            Swizzle::None => sys::CUtensorMapSwizzle::CU_TENSOR_MAP_SWIZZLE_NONE,
            Swizzle::Bytes64 => sys::CUtensorMapSwizzle::CU_TENSOR_MAP_SWIZZLE_64B,
            Swizzle::Bytes128 => sys::CUtensorMapSwizzle::CU_TENSOR_MAP_SWIZZLE_128B,
        };
        let promotion = match tensor.promotion {
            256 => sys::CUtensorMapL2promotion::CU_TENSOR_MAP_L2_PROMOTION_L2_256B,
            _ => sys::CUtensorMapL2promotion::CU_TENSOR_MAP_L2_PROMOTION_L2_128B,
        };
        let rank = tensor.dims.len();
        assert!(
            tensor.strides.len() + 1 == rank && tensor.box_dims.len() == rank,
            "dims, strides and box must have matching ranks"
        );
        let steps = &[1u32; 5][..rank];
        // SAFETY: all zeros is a valid value of `CUtensorMap`. The call reads arrays of `rank` elements (strides: one
        // fewer) and writes the map.
        unsafe {
            let mut map: CUtensorMap = std::mem::zeroed();
            sys::cuTensorMapEncodeTiled(
                &mut map,
                kind,
                rank as u32,
                tensor.address as *mut c_void,
                tensor.dims.as_ptr(),
                tensor.strides.as_ptr(),
                tensor.box_dims.as_ptr(),
                steps.as_ptr(),
                sys::CUtensorMapInterleave::CU_TENSOR_MAP_INTERLEAVE_NONE,
                swizzle,
                promotion,
                sys::CUtensorMapFloatOOBfill::CU_TENSOR_MAP_FLOAT_OOB_FILL_NONE,
            )
            .result()
            .map_err(|e| crate::driver::failed("encoding a TMA tensor map", e))?;
            Ok(Self(map))
        }
    }

    /// The descriptor's bytes, for kernels that read it from GPU memory.
    pub fn bytes(&self) -> &[u8] {
        // SAFETY: `CUtensorMap` is plain data of this size, without padding.
        unsafe { std::slice::from_raw_parts(std::ptr::from_ref(&self.0).cast(), size_of::<CUtensorMap>()) }
    }
}
