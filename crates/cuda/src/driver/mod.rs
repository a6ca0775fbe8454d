//! A thin wrapper of the CUDA driver API: contexts, streams, events, CUDA graphs and kernel launches. The library is
//! loaded when a GPU is first requested, so the program also runs without it.

#![allow(unsafe_code)]

pub(super) mod bandwidth;
pub(super) mod clock;
pub(super) mod cublaslt;
pub(super) mod deferred_free;
pub mod environment;
pub mod errors;
pub(super) mod graphs;
pub mod images;
mod kernel_code;
pub(super) mod kernels;
pub mod launch_log;
pub(super) mod memory;
mod modules;
pub mod queues;
pub(super) mod registered;
pub(super) mod staged;
pub(super) mod step_lock;
pub(super) mod symbols;
pub(super) mod versions;

use std::ffi::c_int;
use std::mem::MaybeUninit;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use cudarc::driver::result;
use cudarc::driver::sys;

use crate::driver::deferred_free::DeferredFree;
pub use crate::driver::errors::failed;
pub use crate::driver::kernel_code::KernelCode;
use distkv_compute::device::{DeviceError, Result};

/// The number of GPUs, or the reason why none is usable.
pub fn count() -> Result<usize> {
    // SAFETY: only tries to load the driver library.
    if !unsafe { sys::is_culib_present() } {
        return Err(DeviceError::Unsupported("CUDA: libcuda.so.1, NVIDIA's driver library, was not found".into()));
    }
    crate::driver::symbols::check_driver()?;
    result::init().map_err(|e| failed("initializing the CUDA driver", e))?;
    result::device::get_count().map(|n| n as usize).map_err(|e| failed("counting GPUs", e))
}

/// The PCI address of GPU `ordinal`, as `domain:bus:device.0`. Creates no context.
pub fn address(ordinal: usize) -> Result<String> {
    pci(device(ordinal)?)
}

/// The attributes of GPU `ordinal`. Creates no context.
pub fn describe(ordinal: usize) -> Result<Properties> {
    properties(device(ordinal)?)
}

fn device(ordinal: usize) -> Result<sys::CUdevice> {
    let count = count()?;
    if ordinal >= count {
        return Err(DeviceError::Unsupported(format!("there is no GPU {ordinal}: found {count}, numbered from 0")));
    }
    result::device::get(ordinal as c_int).map_err(|e| failed("opening the GPU", e))
}

/// A GPU's attributes, as reported by the driver.
#[derive(Clone, Debug)]
pub struct Properties {
    pub name: String,
    /// Compute capability, major and minor. Kernels are selected by [`KernelCode`] instead.
    pub capability: (u32, u32),
    /// Number of SMs.
    pub multiprocessors: u32,
    /// Total memory in bytes.
    pub memory: usize,
    /// Maximum shared memory per thread block, in bytes.
    pub shared_memory: u32,
    /// Theoretical bytes per second, from the memory clock and bus width; 0 if the driver does not report them.
    pub memory_bandwidth: u64,
    /// L2 cache size in bytes.
    pub l2: usize,
    /// The driver's CUDA version; 13.0 is 13000.
    pub driver: u32,
    /// PCI address, as `domain:bus:device.0`.
    pub pci: String,
    /// The host NUMA node that the GPU is attached to, if known.
    pub numa: Option<u32>,
    /// Memory can be exported as a dma-buf, for GPUDirect RDMA.
    pub dma_buf: bool,
    pub nic_writes: NicWrites,
}

/// The scope in which GPUDirect RDMA writes to a GPU's memory are ordered without a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NicWrites {
    /// Not ordered, and the host cannot flush them.
    Unordered,
    /// Not ordered; the host must flush them (`cuFlushGPUDirectRDMAWrites`).
    Flushed,
    /// Ordered for the GPU that owns the memory.
    Owner,
    /// Ordered for all GPUs.
    All,
}

/// A GPU's primary context, retained until this value is dropped.
pub struct Context {
    device: sys::CUdevice,
    context: sys::CUcontext,
    properties: Properties,
    deferred_free: DeferredFree,
}

// SAFETY: a context is a handle that any thread may make current.
unsafe impl Send for Context {}
// SAFETY: as above; the driver API is thread-safe.
unsafe impl Sync for Context {}

static CONTEXTS: AtomicUsize = AtomicUsize::new(0);

/// True while this process has a [`Context`]. Without one, all of its buffers and kernels have been freed.
pub fn is_in_use() -> bool {
    CONTEXTS.load(Ordering::Acquire) > 0
}

impl Context {
    /// Opens GPU `ordinal`.
    pub fn open(ordinal: usize) -> Result<Arc<Self>> {
        environment::check()?;
        let device = device(ordinal)?;
        let properties = properties(device)?;
        // SAFETY: the driver just returned `device`.
        let context =
            unsafe { result::primary_ctx::retain(device) }.map_err(|e| failed("creating the CUDA context", e))?;
        CONTEXTS.fetch_add(1, Ordering::Relaxed);
        modules::retain(device);
        let context = Arc::new(Self { device, context, properties, deferred_free: DeferredFree::for_device(device) });
        context.bind()?;
        Ok(context)
    }

    /// Makes this context current on the calling thread. Every thread must do so before it uses the GPU.
    pub fn bind(&self) -> Result<()> {
        // SAFETY: the context is retained while `self` lives.
        unsafe { result::ctx::set_current(self.context) }.map_err(|e| failed("binding the CUDA context", e))
    }

    /// The driver's `CUdevice` handle.
    pub(crate) fn ordinal(&self) -> c_int {
        self.device
    }

    pub fn sm_count(&self) -> usize {
        self.properties().multiprocessors as usize
    }

    pub fn properties(&self) -> &Properties {
        &self.properties
    }

    pub fn deferred_free(&self) -> &DeferredFree {
        &self.deferred_free
    }

    /// See [`DeferredFree::free`]. It may be called on any thread, and the context is current when `free` runs.
    pub fn defer_free(self: &Arc<Self>, free: impl FnOnce() + Send + 'static) {
        // Without the context, the driver cannot tell whether a stream is waiting.
        if self.bind().is_err() {
            return;
        }
        let context = self.clone();
        self.deferred_free.free(move || {
            free();
            drop(context);
        });
    }

    /// Free GPU memory in bytes, taking all processes into account.
    pub fn free_memory(&self) -> Result<usize> {
        self.bind()?;
        self.deferred_free.free_pending();
        result::mem_get_info().map(|(free, _)| free).map_err(|e| failed("querying free GPU memory", e))
    }

    /// Waits for all work enqueued in this context. It fails, and invalidates the capture, if any thread is capturing a
    /// CUDA graph.
    pub fn synchronize(&self) -> Result<()> {
        self.bind()?;
        result::ctx::synchronize().map_err(|e| failed("waiting for the GPU", e))
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        modules::release(self);
        // SAFETY: retained once, in `open`. An error cannot be handled here.
        let _ = unsafe { result::primary_ctx::release(self.device) };
        CONTEXTS.fetch_sub(1, Ordering::Release);
    }
}

fn attribute(device: sys::CUdevice, which: sys::CUdevice_attribute) -> Result<u32> {
    // SAFETY: the driver returned `device`.
    unsafe { result::device::get_attribute(device, which) }
        .map(|value| value.max(0) as u32)
        .map_err(|e| failed("querying a GPU attribute", e))
}

fn pci(device: sys::CUdevice) -> Result<String> {
    use sys::CUdevice_attribute as A;
    Ok(format!(
        "{:04x}:{:02x}:{:02x}.0",
        attribute(device, A::CU_DEVICE_ATTRIBUTE_PCI_DOMAIN_ID)?,
        attribute(device, A::CU_DEVICE_ATTRIBUTE_PCI_BUS_ID)?,
        attribute(device, A::CU_DEVICE_ATTRIBUTE_PCI_DEVICE_ID)?
    ))
}

fn properties(device: sys::CUdevice) -> Result<Properties> {
    use sys::CUdevice_attribute as A;
    let get = |which| attribute(device, which);
    // SAFETY: the driver returned `device`.
    let memory = unsafe { result::device::total_mem(device) }.map_err(|e| failed("querying the GPU memory size", e))?;
    let mut driver = 0;
    // SAFETY: writes one integer to `driver`.
    unsafe { sys::cuDriverGetVersion(&mut driver) }.result().map_err(|e| failed("querying the driver version", e))?;
    // SAFETY: the driver returned `device`. A negative result means unknown.
    let numa = unsafe { result::device::get_attribute(device, A::CU_DEVICE_ATTRIBUTE_HOST_NUMA_ID) };
    let numa = numa.ok().and_then(|node| u32::try_from(node).ok());
    // The clock is in kHz, with two transfers per cycle; the width is in bits.
    let clock = get(A::CU_DEVICE_ATTRIBUTE_MEMORY_CLOCK_RATE).unwrap_or(0);
    let width = get(A::CU_DEVICE_ATTRIBUTE_GLOBAL_MEMORY_BUS_WIDTH).unwrap_or(0);
    Ok(Properties {
        name: result::device::get_name(device).map_err(|e| failed("querying the GPU name", e))?,
        capability: (
            get(A::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR)?,
            get(A::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR)?,
        ),
        multiprocessors: get(A::CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT)?,
        memory,
        shared_memory: get(A::CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN)?,
        memory_bandwidth: 2 * 1000 * u64::from(clock) * u64::from(width) / 8,
        l2: get(A::CU_DEVICE_ATTRIBUTE_L2_CACHE_SIZE)? as usize,
        driver: driver.max(0) as u32,
        pci: pci(device)?,
        numa,
        dma_buf: get(A::CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED).unwrap_or(0) != 0,
        // Values of CUGPUDirectRDMAWritesOrdering.
        nic_writes: match get(A::CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING) {
            Ok(200..) => NicWrites::All,
            Ok(100..) => NicWrites::Owner,
            // Bit 0 of CUflushGPUDirectRDMAWritesOptions: the host can flush.
            Ok(_) | Err(_) => match get(A::CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_FLUSH_WRITES_OPTIONS) {
                Ok(options) if options & 1 != 0 => NicWrites::Flushed,
                Ok(_) | Err(_) => NicWrites::Unordered,
            },
        },
    })
}

/// A CUDA stream. Its constructors are in [`queues`].
pub struct Stream {
    context: Arc<Context>,
    stream: sys::CUstream,
    origin: queues::Origin,
    /// The stream is being captured into a CUDA graph.
    capturing: AtomicBool,
    free_sms: AtomicUsize,
}

// SAFETY: a stream is a handle that any thread with the context may use.
unsafe impl Send for Stream {}
// SAFETY: as above; the driver API is thread-safe.
unsafe impl Sync for Stream {}

impl Stream {
    pub fn context(&self) -> &Arc<Context> {
        &self.context
    }

    /// Makes the persistent kernels launched from now on leave `count` SMs to other streams. Unless that is 0, there is
    /// no programmatic dependent launch, because a kernel that starts early would wait on the free SMs.
    pub(crate) fn leave_sms_free(&self, count: usize) {
        self.free_sms.store(count, Ordering::Relaxed);
    }

    pub(crate) fn free_sms(&self) -> usize {
        self.free_sms.load(Ordering::Relaxed)
    }

    /// The SMs that a persistent kernel may fill.
    pub(crate) fn usable_sms(&self) -> usize {
        self.context.properties.multiprocessors as usize - self.free_sms()
    }

    /// How many of the GPU's `resident` clusters of `size` thread blocks, one per SM, a persistent kernel may use.
    pub(crate) fn usable_clusters(&self, resident: u32, size: u32) -> u32 {
        resident.saturating_sub((self.free_sms() as u32).div_ceil(size)).max(1)
    }

    /// Waits for all enqueued work.
    pub fn synchronize(&self) -> Result<()> {
        // SAFETY: the stream is valid.
        unsafe { result::stream::synchronize(self.stream) }.map_err(|e| failed("running a step on the GPU", e))
    }

    /// True if all enqueued work has finished. Reports asynchronous GPU errors.
    pub fn is_done(&self) -> Result<bool> {
        // SAFETY: the stream is valid.
        match unsafe { sys::cuStreamQuery(self.stream) } {
            sys::CUresult::CUDA_ERROR_NOT_READY => Ok(false),
            result => result.result().map(|()| true).map_err(|e| failed("running a step on the GPU", e)),
        }
    }

    /// Makes later work wait for the most recent recording of `event`.
    pub fn wait_for(&self, event: &Event) -> Result<()> {
        self.assert_may_wait();
        // SAFETY: both handles are valid.
        unsafe { sys::cuStreamWaitEvent(self.stream, event.event, 0) }
            .result()
            .map_err(|e| failed("waiting for another stream", e))
    }

    /// Makes later work wait until the u32 at `address` is at least `value`. The wait occupies no SM.
    ///
    /// # Safety
    ///
    /// The u32 must stay accessible to this GPU until the stream has passed the wait, and must eventually reach
    /// `value`.
    pub unsafe fn wait_for_word(&self, address: u64, value: u32) -> Result<()> {
        let flags = sys::CUstreamWaitValue_flags::CU_STREAM_WAIT_VALUE_GEQ as u32;
        // SAFETY: guaranteed by the caller.
        let status =
            self.enqueue_blocking(|| unsafe { sys::cuStreamWaitValue32_v2(self.stream, address, value, flags) });
        status.result().map_err(|e| failed("enqueuing cuStreamWaitValue32", e))
    }

    /// Sets the u32 at `address` to 1 and waits for that, which shows whether streams can wait on this memory.
    ///
    /// # Safety
    ///
    /// The u32 must stay accessible to this GPU, and nothing else may write it, until the stream has passed the wait.
    pub(crate) unsafe fn try_gate(&self, address: u64) -> Result<()> {
        let flags = sys::CUstreamWaitValue_flags::CU_STREAM_WAIT_VALUE_GEQ as u32;
        // SAFETY: guaranteed by the caller.
        let status = unsafe {
            self.write_word(address, 1)?;
            sys::cuStreamWaitValue32_v2(self.stream, address, 1, flags)
        };
        status.result().map_err(|e| failed("enqueuing cuStreamWaitValue32", e))
    }

    /// Enqueues work that may block on a peer, and registers the stream with [`DeferredFree`].
    pub fn enqueue_blocking<T>(&self, enqueue: impl FnOnce() -> T) -> T {
        self.assert_may_wait();
        if self.capturing.load(Ordering::Relaxed) {
            enqueue()
        } else {
            self.context.deferred_free.enqueue_blocking(self.stream, enqueue)
        }
    }

    /// Writes `value` to `address` once all earlier work has finished and is visible system-wide.
    ///
    /// # Safety
    ///
    /// The u32 at `address` must stay accessible to this GPU until the stream has written it.
    pub unsafe fn write_word(&self, address: u64, value: u32) -> Result<()> {
        // SAFETY: guaranteed by the caller.
        unsafe { sys::cuStreamWriteValue32_v2(self.stream, address, value, 0) }
            .result()
            .map_err(|e| failed("enqueuing cuStreamWriteValue32", e))
    }

    /// Begins capturing enqueued work into a CUDA graph instead of running it.
    pub fn begin_capture(&self) -> Result<()> {
        self.assert_may_wait();
        // A capturing stream must not be queried.
        self.context.deferred_free.forget(self.stream);
        self.capturing.store(true, Ordering::Relaxed);
        let mode = sys::CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_THREAD_LOCAL;
        // SAFETY: the stream is valid.
        unsafe { result::stream::begin_capture(self.stream, mode) }.map_err(|e| failed("capturing a CUDA graph", e))
    }

    /// Ends the capture and instantiates the CUDA graph.
    pub fn end_capture(&self) -> Result<Graph> {
        self.capturing.store(false, Ordering::Relaxed);
        // SAFETY: the stream is valid; the graph is instantiated and then destroyed exactly once.
        unsafe {
            let graph = result::stream::end_capture(self.stream).map_err(|e| failed("capturing a CUDA graph", e))?;
            if graph.is_null() {
                return Err(DeviceError::System("capturing a CUDA graph: the capture was invalidated".into()));
            }
            let instantiated = result::graph::instantiate(graph, sys::CUgraphInstantiate_flags(0));
            let _ = result::graph::destroy(graph);
            instantiated.map(|exec| Graph { exec }).map_err(|e| failed("instantiating a CUDA graph", e))
        }
    }

    /// Replays a CUDA graph.
    pub fn launch(&self, graph: &Graph) -> Result<()> {
        // SAFETY: both handles are valid, and the memory that the graph uses lives as long as the device.
        let launch = || unsafe { result::graph::launch(graph.exec, self.stream) };
        // The graph may wait for creditors.
        self.context
            .deferred_free
            .enqueue_blocking(self.stream, launch)
            .map_err(|e| failed("launching a CUDA graph", e))
    }

    /// The driver's handle.
    pub(crate) fn raw(&self) -> sys::CUstream {
        self.stream
    }
}

/// An instantiated CUDA graph of one step.
pub struct Graph {
    exec: sys::CUgraphExec,
}

// SAFETY: a handle, used by one thread at a time.
unsafe impl Send for Graph {}

impl Drop for Graph {
    fn drop(&mut self) {
        // SAFETY: created in `end_capture` and not used afterwards.
        let _ = unsafe { result::graph::exec_destroy(self.exec) };
    }
}

/// A CUDA event.
pub struct Event {
    event: sys::CUevent,
}

// SAFETY: a handle; the driver API is thread-safe.
unsafe impl Send for Event {}
// SAFETY: as above.
unsafe impl Sync for Event {}

impl Event {
    /// Creates an event; [`since`](Self::since) needs `timed` events.
    pub fn new(context: &Context, timed: bool) -> Result<Self> {
        context.bind()?;
        let flags = match timed {
            true => sys::CUevent_flags::CU_EVENT_DEFAULT,
            false => sys::CUevent_flags::CU_EVENT_DISABLE_TIMING,
        };
        result::event::create(flags).map(|event| Self { event }).map_err(|e| failed("creating a CUDA event", e))
    }

    /// Records the event after the work enqueued on `stream` so far.
    pub fn record(&self, stream: &Stream) -> Result<()> {
        // SAFETY: both handles are valid.
        unsafe { result::event::record(self.event, stream.stream) }.map_err(|e| failed("recording a CUDA event", e))
    }

    /// True if the event has completed, or was never recorded.
    pub fn is_done(&self) -> Result<bool> {
        // SAFETY: the event is valid.
        match unsafe { sys::cuEventQuery(self.event) } {
            sys::CUresult::CUDA_ERROR_NOT_READY => Ok(false),
            result => result.result().map(|()| true).map_err(|e| failed("querying a CUDA event", e)),
        }
    }

    /// Waits until the event has completed.
    pub fn synchronize(&self) -> Result<()> {
        // SAFETY: the event is valid.
        unsafe { result::event::synchronize(self.event) }.map_err(|e| failed("running a step on the GPU", e))
    }

    /// Milliseconds from `earlier` to this event. Both must be timed and complete.
    pub fn since(&self, earlier: &Self) -> Result<f32> {
        let elapsed_time = symbols::versioned().event_elapsed_time;
        let mut milliseconds = 0.0;
        // SAFETY: both events are valid; the call writes one float.
        let status = unsafe { elapsed_time(&mut milliseconds, earlier.event, self.event) };
        status.result().map(|()| milliseconds).map_err(|e| failed("timing CUDA events", e))
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        // SAFETY: created in `new` and not used afterwards.
        let _ = unsafe { result::event::destroy(self.event) };
    }
}

/// A kernel launch configuration.
#[derive(Clone, Copy, Debug)]
pub struct LaunchConfig {
    /// Thread blocks per dimension.
    pub grid: (u32, u32, u32),
    /// Threads per thread block.
    pub block: u32,
    /// Bytes of dynamic shared memory.
    pub shared: u32,
    /// Thread blocks per cluster, along x; 1 disables clusters.
    pub cluster: u32,
    /// Programmatic dependent launch (PDL): the kernel may start before its predecessor ends, and waits for it itself.
    pub pdl: bool,
}

/// A kernel in a loaded module.
#[derive(Clone, Copy)]
pub struct Function {
    function: sys::CUfunction,
}

// SAFETY: a handle into a module that lives as long as its context.
unsafe impl Send for Function {}
// SAFETY: as above.
unsafe impl Sync for Function {}

/// A loaded CUDA module.
pub struct Module {
    module: sys::CUmodule,
}

// SAFETY: a handle, read by any thread.
unsafe impl Send for Module {}
// SAFETY: as above.
unsafe impl Sync for Module {}

impl Module {
    /// Loads a fatbin and eagerly loads all its `kernels`. The driver's lazy loading would wait for all enqueued GPU
    /// work at each kernel's first use.
    pub fn load<'a>(
        context: &Context,
        name: &str,
        image: &[u8],
        kernels: impl Iterator<Item = &'a str>,
    ) -> Result<Self> {
        context.bind()?;
        // SAFETY: `image` is a complete fatbin from nvcc, which encodes its own length.
        let module = unsafe { result::module::load_data(image.as_ptr().cast()) }
            .map(|module| Self { module })
            .map_err(|e| versions::load_failed(&format!("the kernels of {name}"), context.properties(), e))?;
        modules::add(context.device, module.module);
        for kernel in kernels {
            let function = module.function(kernel, 0)?.function;
            // In drivers without `cuFuncLoad`, the lookup has loaded the kernel.
            if symbols::versioned().has_func_load {
                // SAFETY: the driver just returned `function`.
                let status = unsafe { sys::cuFuncLoad(function) };
                status.result().map_err(|e| versions::load_failed(kernel, context.properties(), e))?;
            }
        }
        Ok(module)
    }

    /// Looks up a kernel and allows it `shared` bytes of dynamic shared memory.
    pub fn function(&self, name: &str, shared: u32) -> Result<Function> {
        let c_name = std::ffi::CString::new(name).expect("kernel names contain no NUL");
        // SAFETY: the module is valid.
        let function = unsafe { result::module::get_function(self.module, c_name) }
            .map_err(|e| failed(&format!("looking up kernel {name}"), e))?;
        // Without opting in, a thread block gets 48 KiB of static and dynamic shared memory together.
        let static_size = sys::CUfunction_attribute::CU_FUNC_ATTRIBUTE_SHARED_SIZE_BYTES;
        if shared > 0 && shared + (Function { function }).attribute(static_size)? > 48 << 10 {
            let attribute = sys::CUfunction_attribute::CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES;
            // SAFETY: the driver just returned `function`.
            unsafe { result::function::set_function_attribute(function, attribute, shared as i32) }
                .map_err(|e| failed(&format!("allowing kernel {name} {shared} bytes of shared memory"), e))?;
        }
        Ok(Function { function })
    }
}

impl Function {
    fn attribute(self, which: sys::CUfunction_attribute) -> Result<u32> {
        let mut value = 0;
        // SAFETY: the function's module lives as long as the context; the call writes one integer.
        let status = unsafe { sys::cuFuncGetAttribute(&mut value, which, self.function) };
        status.result().map(|()| value.max(0) as u32).map_err(|e| failed("querying a kernel attribute", e))
    }

    /// Requests the maximum shared memory carveout, so that thread blocks that need nearly all shared memory can run on
    /// an SM alongside this kernel. An SM's carveout changes only while the SM is empty.
    pub fn prefer_max_carveout(self) -> Result<()> {
        let attribute = sys::CUfunction_attribute::CU_FUNC_ATTRIBUTE_PREFERRED_SHARED_MEMORY_CARVEOUT;
        // SAFETY: the function's module lives as long as the context.
        unsafe { result::function::set_function_attribute(self.function, attribute, 100) }
            .map_err(|e| failed("setting the shared memory carveout", e))
    }

    /// Launches the kernel; `arguments` holds a pointer to each parameter.
    ///
    /// # Safety
    ///
    /// The arguments must match the kernel's parameters, and every address in them must stay valid for the kernel's
    /// accesses until it has finished.
    pub unsafe fn launch(
        self,
        stream: &Stream,
        options: LaunchConfig,
        arguments: &mut [*mut std::ffi::c_void],
    ) -> Result<()> {
        // SAFETY: all zeros is a valid attribute, which the driver ignores.
        let mut attributes: [sys::CUlaunchAttribute; 2] = unsafe { MaybeUninit::zeroed().assume_init() };
        let mut count = 0;
        if options.pdl {
            attributes[0].id = sys::CUlaunchAttributeID::CU_LAUNCH_ATTRIBUTE_PROGRAMMATIC_STREAM_SERIALIZATION;
            attributes[0].value.programmaticStreamSerializationAllowed = 1;
            count = 1;
        }
        if options.cluster > 1 {
            attributes[count].id = sys::CUlaunchAttributeID::CU_LAUNCH_ATTRIBUTE_CLUSTER_DIMENSION;
            attributes[count].value.clusterDim.x = options.cluster;
            attributes[count].value.clusterDim.y = 1;
            attributes[count].value.clusterDim.z = 1;
            count += 1;
        }
        let config = sys::CUlaunchConfig {
            gridDimX: options.grid.0,
            gridDimY: options.grid.1,
            gridDimZ: options.grid.2,
            blockDimX: options.block,
            blockDimY: 1,
            blockDimZ: 1,
            sharedMemBytes: options.shared,
            hStream: stream.stream,
            attrs: attributes.as_mut_ptr(),
            numAttrs: count as u32,
        };
        // SAFETY: the configuration and the arguments outlive the call; the caller guarantees the rest.
        unsafe { sys::cuLaunchKernelEx(&config, self.function, arguments.as_mut_ptr(), std::ptr::null_mut()) }
            .result()
            .map_err(|e| failed("launching a kernel", e))
    }

    /// Maximum resident clusters of `cluster` thread blocks, each with `block` threads and `shared` bytes.
    pub fn max_active_clusters(self, block: u32, shared: u32, cluster: u32) -> Result<u32> {
        // SAFETY: all zeros is a valid attribute, which the driver ignores.
        let mut attribute: sys::CUlaunchAttribute = unsafe { MaybeUninit::zeroed().assume_init() };
        attribute.id = sys::CUlaunchAttributeID::CU_LAUNCH_ATTRIBUTE_CLUSTER_DIMENSION;
        attribute.value.clusterDim.x = cluster;
        attribute.value.clusterDim.y = 1;
        attribute.value.clusterDim.z = 1;
        let config = sys::CUlaunchConfig {
            gridDimX: cluster,
            gridDimY: 1,
            gridDimZ: 1,
            blockDimX: block,
            blockDimY: 1,
            blockDimZ: 1,
            sharedMemBytes: shared,
            hStream: std::ptr::null_mut(),
            attrs: &mut attribute,
            numAttrs: 1,
        };
        let mut count = 0;
        // SAFETY: the configuration outlives the call, which writes one integer to `count`.
        unsafe { sys::cuOccupancyMaxActiveClusters(&mut count, self.function, &config) }
            .result()
            .map_err(|e| failed("querying cluster occupancy", e))?;
        Ok(count.max(0) as u32)
    }

    /// Maximum resident thread blocks per SM, each with `block` threads and `shared` bytes.
    pub fn occupancy(self, block: u32, shared: u32) -> Result<u32> {
        // SAFETY: the function is valid.
        unsafe { result::occupancy::max_active_block_per_multiprocessor(self.function, block as i32, shared as usize) }
            .map(|n| n.max(0) as u32)
            .map_err(|e| failed("querying kernel occupancy", e))
    }
}
