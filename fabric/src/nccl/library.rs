//! Bindings to `libnccl.so.2`, loaded at first use, and communicators.
//!
//! The bindings are not cudarc's, because its loader keeps one library per process, cannot load from a given path (as
//! tests do), and panics on a missing library or symbol.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::OnceLock;

use crate::gpu::StreamReservation;
use crate::{GpuError, GpuQueue, Unusable};

const LIBRARY: &str = "libnccl.so.2";

/// The oldest NCCL that knows all fields of [`Config`].
const OLDEST: Version = Version(2, 17, 0);

const SUCCESS: c_int = 0;
const IN_PROGRESS: c_int = 7;
/// `ncclInt8`: bytes.
const BYTES: c_int = 0;
/// `ncclSum`.
const SUM: c_int = 0;

/// `ncclUniqueId`: identifies a communicator to its ranks.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Id(pub [u8; 128]);

/// An NCCL release: major, minor and patch number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u16, pub u16, pub u16);

impl Version {
    /// Before 2.9, the minor number had one digit.
    fn decode(code: c_int) -> Self {
        let major = if code < 10_000 { 1000 } else { 10_000 };
        Self((code / major) as u16, (code % major / 100) as u16, (code % 100) as u16)
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

/// `ncclConfig_t` as of NCCL 2.17. Newer libraries use their defaults for the fields added since.
#[repr(C)]
struct Config {
    size: usize,
    magic: u32,
    version: u32,
    blocking: c_int,
    cga_cluster_size: c_int,
    min_ctas: c_int,
    max_ctas: c_int,
    net_name: *const c_char,
}

const MAGIC: u32 = 0xcafe_beef;
const VERSION: u32 = 21_700;
/// `NCCL_CONFIG_UNDEF_INT`: use the library's default.
const UNDEFINED: c_int = c_int::MIN;

/// The default configuration (`NCCL_CONFIG_INITIALIZER`).
const CONFIG: Config = Config {
    size: size_of::<Config>(),
    magic: MAGIC,
    version: VERSION,
    blocking: 1,
    cga_cluster_size: UNDEFINED,
    min_ctas: UNDEFINED,
    max_ctas: UNDEFINED,
    net_name: std::ptr::null(),
};

/// The NCCL functions in use.
pub struct Lib {
    pub version: Version,
    get_unique_id: unsafe extern "C" fn(*mut Id) -> c_int,
    init: unsafe extern "C" fn(*mut *mut c_void, c_int, Id, c_int, *mut Config) -> c_int,
    state: unsafe extern "C" fn(*mut c_void, *mut c_int) -> c_int,
    abort: unsafe extern "C" fn(*mut c_void) -> c_int,
    destroy: unsafe extern "C" fn(*mut c_void) -> c_int,
    send: unsafe extern "C" fn(*const c_void, usize, c_int, c_int, *mut c_void, *mut c_void) -> c_int,
    receive: unsafe extern "C" fn(*mut c_void, usize, c_int, c_int, *mut c_void, *mut c_void) -> c_int,
    all_reduce:
        unsafe extern "C" fn(*const c_void, *mut c_void, usize, c_int, c_int, *mut c_void, *mut c_void) -> c_int,
    all_gather: unsafe extern "C" fn(*const c_void, *mut c_void, usize, c_int, *mut c_void, *mut c_void) -> c_int,
    reduce_scatter:
        unsafe extern "C" fn(*const c_void, *mut c_void, usize, c_int, c_int, *mut c_void, *mut c_void) -> c_int,
    broadcast: unsafe extern "C" fn(*const c_void, *mut c_void, usize, c_int, c_int, *mut c_void, *mut c_void) -> c_int,
    group_start: unsafe extern "C" fn() -> c_int,
    group_end: unsafe extern "C" fn() -> c_int,
    text: unsafe extern "C" fn(c_int) -> *const c_char,
    last_error: unsafe extern "C" fn(*mut c_void) -> *const c_char,
}

impl Lib {
    /// Loads the library on the first call. The result, or the error, is cached.
    pub fn get() -> Result<&'static Self, Unusable> {
        static LIB: OnceLock<Result<Lib, Unusable>> = OnceLock::new();
        let of_wheel = || crate::wheels::libraries(LIBRARY).iter().find_map(|path| Self::open(path.to_str()?).ok());
        LIB.get_or_init(|| Self::open(LIBRARY).or_else(|error| of_wheel().ok_or(error)))
            .as_ref()
            .map_err(Unusable::clone)
    }

    /// Loads the library with this name or path.
    #[allow(clippy::missing_transmute_annotations, reason = "the types are those of the fields")]
    pub fn open(name: &str) -> Result<Self, Unusable> {
        // SAFETY: NCCL's initializers have no preconditions; a user who substitutes another library is responsible for
        // it.
        let library = unsafe { libloading::os::unix::Library::new(name) };
        let library = library
            .map_err(|_| format!("{name} cannot be opened: install the wheel as distkv[cuda], or add the directory of NCCL to LD_LIBRARY_PATH"))?;
        /// Looks up a function by name.
        macro_rules! function {
            ($name:literal) => {
                // SAFETY: the symbol has had this type since NCCL 2.14, and the library is never unloaded.
                unsafe {
                    let found = library.get::<*mut c_void>(concat!($name, "\0").as_bytes());
                    let lacks = |_| format!("{name} lacks {}: it is not NCCL", $name);
                    std::mem::transmute::<*mut c_void, _>(*found.map_err(lacks)?)
                }
            };
        }
        let get_version: unsafe extern "C" fn(*mut c_int) -> c_int = function!("ncclGetVersion");
        let mut code = 0;
        // SAFETY: `code` is valid for writing, which is the only way for the call to fail.
        unsafe { get_version(&mut code) };
        let version = Version::decode(code);
        if version < OLDEST {
            return Err(Unusable(format!(
                "{name} is NCCL {version}, but {OLDEST} or later is required: install a newer one (nvidia-nccl-cu13 on \
                 PyPI) and put its directory first in LD_LIBRARY_PATH"
            )));
        }
        let lib = Self {
            version,
            get_unique_id: function!("ncclGetUniqueId"),
            init: function!("ncclCommInitRankConfig"),
            state: function!("ncclCommGetAsyncError"),
            abort: function!("ncclCommAbort"),
            destroy: function!("ncclCommDestroy"),
            send: function!("ncclSend"),
            receive: function!("ncclRecv"),
            all_reduce: function!("ncclAllReduce"),
            all_gather: function!("ncclAllGather"),
            reduce_scatter: function!("ncclReduceScatter"),
            broadcast: function!("ncclBroadcast"),
            group_start: function!("ncclGroupStart"),
            group_end: function!("ncclGroupEnd"),
            text: function!("ncclGetErrorString"),
            last_error: function!("ncclGetLastError"),
        };
        // Never unload the library: the function pointers refer to it.
        let _ = library.into_raw();
        Ok(lib)
    }

    /// Converts an `ncclResult_t` to a `Result`. `ncclInProgress` is not an error.
    fn check(&self, what: &str, result: c_int) -> Result<(), GpuError> {
        if result == SUCCESS || result == IN_PROGRESS {
            return Ok(());
        }
        // SAFETY: `ncclGetErrorString` accepts any code, and `ncclGetLastError` ignores its communicator. Both return
        // null or a C string in static memory.
        let [kind, cause] = unsafe {
            [(self.text)(result), (self.last_error)(std::ptr::null_mut())]
                .map(|text| (!text.is_null()).then(|| CStr::from_ptr(text).to_string_lossy().into_owned()))
        };
        let kind = kind.unwrap_or_else(|| format!("error {result}"));
        let cause =
            cause.filter(|it| !it.is_empty()).map_or(String::new(), |it| format!(" (last error: {})", it.trim()));
        Err(GpuError(format!("NCCL: {what} failed: {kind}{cause}")))
    }

    /// Creates the unique id of a new communicator. The GPU's context must be current.
    pub fn id(&self) -> Result<Id, GpuError> {
        let mut id = Id([0; 128]);
        // SAFETY: `id` is valid for writing an `ncclUniqueId`.
        self.check("creating a unique id", unsafe { (self.get_unique_id)(&mut id) })?;
        Ok(id)
    }
}

/// A range of GPU memory: (address, length in bytes).
pub type Part = (u64, u64);

/// The values are those of `ncclDataType_t`.
#[derive(Clone, Copy, Debug)]
pub enum DataType {
    U32 = 3,
    F16 = 6,
    F32 = 7,
    Bf16 = 9,
}

impl DataType {
    /// Size in bytes.
    pub const fn size(self) -> usize {
        match self {
            Self::U32 | Self::F32 => 4,
            Self::F16 | Self::Bf16 => 2,
        }
    }
}

/// An array in GPU memory.
#[derive(Clone, Copy, Debug)]
pub struct Elements {
    pub address: u64,
    pub count: usize,
    pub data_type: DataType,
}

#[derive(Clone, Copy, Debug)]
pub enum Operation {
    /// An all-reduce in place.
    Sum,
    /// An all-gather in place: the array consists of one equal part per rank.
    Gather,
    /// Like [`Gather`](Self::Gather), with this rank's part at this address, outside the array.
    GatherFrom(u64),
    /// A reduce-scatter: the sum of this rank's part of all ranks' arrays goes to this address, outside the array.
    ScatterTo(u64),
    /// From rank 0, in place.
    Broadcast,
    /// To this rank of the communicator.
    Send(usize),
    /// From this rank of the communicator.
    Receive(usize),
}

/// The streams that NCCL creates for each communicator and runs work on: its device stream and its host stream.
pub const COMMUNICATOR_STREAMS: usize = 2;

/// A communicator between the local GPU and its peers. In non-blocking mode, an operation is in progress until
/// [`is_ready`](Self::is_ready) returns true.
pub struct Communicator {
    lib: &'static Lib,
    comm: *mut c_void,
    rank: c_int,
    size: c_int,
    /// Covers the communicator's streams, until an abort in the background has destroyed them.
    streams: Option<StreamReservation>,
}

// SAFETY: the handle has a single owner, so only one thread uses it at a time.
unsafe impl Send for Communicator {}

impl Communicator {
    /// Starts opening a non-blocking communicator of two ranks as rank 0, or as rank 1 if `second`. The GPU's context must be
    /// current.
    pub fn open(lib: &'static Lib, id: Id, second: bool, streams: StreamReservation) -> Result<Self, GpuError> {
        // Limit NCCL to one thread block, to leave the other SMs to the model.
        Self::configured(
            lib,
            id,
            (second.into(), 2),
            Config { blocking: 0, min_ctas: 1, max_ctas: 1, ..CONFIG },
            streams,
        )
    }

    /// Opens a communicator with NCCL's defaults, so that each call blocks until its operation is enqueued.
    pub fn open_blocking(
        lib: &'static Lib,
        id: Id,
        second: bool,
        streams: StreamReservation,
    ) -> Result<Self, GpuError> {
        Self::configured(lib, id, (second.into(), 2), CONFIG, streams)
    }

    /// Opens a blocking communicator, and returns when all `size` ranks have joined. The GPU's context must be current.
    pub fn join(
        lib: &'static Lib,
        id: Id,
        rank: usize,
        size: usize,
        streams: StreamReservation,
    ) -> Result<Self, GpuError> {
        Self::configured(lib, id, (rank as c_int, size as c_int), CONFIG, streams)
    }

    fn configured(
        lib: &'static Lib,
        id: Id,
        (rank, size): (c_int, c_int),
        mut config: Config,
        streams: StreamReservation,
    ) -> Result<Self, GpuError> {
        let mut comm = std::ptr::null_mut();
        // SAFETY: `config` is initialized and `comm` is valid for writing.
        lib.check("opening a communicator", unsafe { (lib.init)(&mut comm, size, id, rank, &mut config) })?;
        if comm.is_null() {
            return Err("NCCL: ncclCommInitRankConfig returned a null communicator".into());
        }
        Ok(Self { lib, comm, rank, size, streams: Some(streams) })
    }

    /// Returns true if initialization has finished and all requested operations are enqueued on the GPU.
    pub fn is_ready(&self) -> Result<bool, GpuError> {
        let mut state = SUCCESS;
        // SAFETY: the handle is live and `state` is valid for writing.
        self.lib.check("querying a communicator", unsafe { (self.lib.state)(self.comm, &mut state) })?;
        self.lib.check("an asynchronous operation", state)?;
        Ok(state == SUCCESS)
    }

    /// Enqueues `operation` on the CUDA stream `stream`.
    ///
    /// # Safety
    ///
    /// The elements, and a part that `operation` names, must stay valid memory of the stream's GPU until the stream is
    /// done, and nothing else may access them meanwhile.
    pub unsafe fn enqueue(
        &self,
        operation: Operation,
        elements: Elements,
        stream: *mut c_void,
    ) -> Result<(), GpuError> {
        let Self { lib, comm, rank, size, .. } = self;
        let Elements { address, count, data_type } = elements;
        let at = address as *mut c_void;
        let part = count / *size as usize;
        let own = at.wrapping_byte_add(*rank as usize * part * data_type.size());
        let data_type = data_type as c_int;
        // SAFETY: the caller guarantees the memory and the stream; the communicator is live.
        let (what, result) = unsafe {
            match operation {
                Operation::Sum => ("an all-reduce", (lib.all_reduce)(at, at, count, data_type, SUM, *comm, stream)),
                Operation::Gather => ("an all-gather", (lib.all_gather)(own, at, part, data_type, *comm, stream)),
                Operation::GatherFrom(own) => {
                    ("an all-gather", (lib.all_gather)(own as *const c_void, at, part, data_type, *comm, stream))
                }
                Operation::ScatterTo(own) => (
                    "a reduce-scatter",
                    (lib.reduce_scatter)(at, own as *mut c_void, part, data_type, SUM, *comm, stream),
                ),
                Operation::Broadcast => ("a broadcast", (lib.broadcast)(at, at, count, data_type, 0, *comm, stream)),
                Operation::Send(to) => ("a send", (lib.send)(at, count, data_type, to as c_int, *comm, stream)),
                Operation::Receive(from) => {
                    ("a receive", (lib.receive)(at, count, data_type, from as c_int, *comm, stream))
                }
            }
        };
        lib.check(what, result)
    }

    /// Frees the communicator once the peers have what was sent to them, which an abort might discard.
    pub fn close(self) -> Result<(), GpuError> {
        let mut this = std::mem::ManuallyDrop::new(self);
        let _streams = this.streams.take();
        // SAFETY: the handle is live, and is not used afterwards.
        this.lib.check("closing a communicator", unsafe { (this.lib.destroy)(this.comm) })
    }

    /// Enqueues one group of sends to the other of two ranks (if `sends`), or of receives from it, on `queue`.
    ///
    /// # Safety
    ///
    /// The address ranges in `parts` must stay valid memory of the stream's GPU until the stream is done, and nothing
    /// else may access the ranges being received into.
    pub unsafe fn copy(
        &self,
        queue: &dyn GpuQueue,
        parts: impl Iterator<Item = Part>,
        sends: bool,
    ) -> Result<(), GpuError> {
        let lib = self.lib;
        let other = 1 - self.rank;
        // SAFETY: `ncclGroupStart` has no preconditions.
        lib.check("starting a group of copies", unsafe { (lib.group_start)() })?;
        let mut enqueued = Ok(());
        for (address, len) in parts {
            let at = address as *mut c_void;
            let len = len as usize;
            // SAFETY: the caller guarantees the memory; the communicator and the stream are live.
            let result = unsafe {
                match sends {
                    true => (lib.send)(at, len, BYTES, other, self.comm, queue.handle()),
                    false => (lib.receive)(at, len, BYTES, other, self.comm, queue.handle()),
                }
            };
            enqueued = enqueued.and_then(|()| lib.check("copying between GPUs", result));
        }
        // SAFETY: pairs with `ncclGroupStart` above; `ncclGroupEnd` is required even after an error.
        let ended = lib.check("copying between GPUs", unsafe { (lib.group_end)() });
        enqueued.and(ended)
    }
}

/// Aborts all operations, also those that wait for a peer.
impl Drop for Communicator {
    fn drop(&mut self) {
        // SAFETY: the handle is live, and is not used afterwards.
        let _ = unsafe { (self.lib.abort)(self.comm) };
    }
}

#[cfg(test)]
impl Lib {
    /// A stub library whose functions all fail.
    pub fn broken() -> &'static Self {
        macro_rules! fails {
            ($($argument:ty),*) => {{
                unsafe extern "C" fn fails($(_: $argument),*) -> c_int {
                    1
                }
                fails
            }};
        }
        unsafe extern "C" fn text(_: c_int) -> *const c_char {
            c"broken".as_ptr()
        }
        unsafe extern "C" fn last_error(_: *mut c_void) -> *const c_char {
            c"".as_ptr()
        }
        Box::leak(Box::new(Self {
            version: OLDEST,
            get_unique_id: fails!(*mut Id),
            init: fails!(*mut *mut c_void, c_int, Id, c_int, *mut Config),
            state: fails!(*mut c_void, *mut c_int),
            abort: fails!(*mut c_void),
            destroy: fails!(*mut c_void),
            send: fails!(*const c_void, usize, c_int, c_int, *mut c_void, *mut c_void),
            receive: fails!(*mut c_void, usize, c_int, c_int, *mut c_void, *mut c_void),
            all_reduce: fails!(*const c_void, *mut c_void, usize, c_int, c_int, *mut c_void, *mut c_void),
            all_gather: fails!(*const c_void, *mut c_void, usize, c_int, *mut c_void, *mut c_void),
            reduce_scatter: fails!(*const c_void, *mut c_void, usize, c_int, c_int, *mut c_void, *mut c_void),
            broadcast: fails!(*const c_void, *mut c_void, usize, c_int, c_int, *mut c_void, *mut c_void),
            group_start: fails!(),
            group_end: fails!(),
            text,
            last_error,
        }))
    }
}
