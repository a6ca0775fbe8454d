//! Bindings to `libnccl.so.2`, loaded when the first transport is created, and two-rank communicators.
//!
//! The bindings are not cudarc's, because its loader keeps one library per process, cannot load from a given path (as
//! tests do), and panics on a missing library or symbol.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::OnceLock;

use crate::GpuQueue;

const LIBRARY: &str = "libnccl.so.2";

const SUCCESS: c_int = 0;
const IN_PROGRESS: c_int = 7;
/// `ncclInt8`: bytes.
const BYTES: c_int = 0;

/// What both sides of a communicator name it by: `ncclUniqueId`.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Id(pub [u8; 128]);

/// `ncclConfig_t` as of 2.17; the library takes what it adds since from its own defaults.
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
/// `NCCL_CONFIG_UNDEF_INT`: the library chooses.
const OPEN: c_int = c_int::MIN;

/// What the library chooses unless told otherwise.
const CONFIG: Config = Config {
    size: size_of::<Config>(),
    magic: MAGIC,
    version: VERSION,
    blocking: 1,
    cga_cluster_size: OPEN,
    min_ctas: OPEN,
    max_ctas: OPEN,
    net_name: std::ptr::null(),
};

/// The library.
pub struct Lib {
    get_unique_id: unsafe extern "C" fn(*mut Id) -> c_int,
    init: unsafe extern "C" fn(*mut *mut c_void, c_int, Id, c_int, *mut Config) -> c_int,
    state: unsafe extern "C" fn(*mut c_void, *mut c_int) -> c_int,
    abort: unsafe extern "C" fn(*mut c_void) -> c_int,
    send: unsafe extern "C" fn(*const c_void, usize, c_int, c_int, *mut c_void, *mut c_void) -> c_int,
    receive: unsafe extern "C" fn(*mut c_void, usize, c_int, c_int, *mut c_void, *mut c_void) -> c_int,
    begin: unsafe extern "C" fn() -> c_int,
    end: unsafe extern "C" fn() -> c_int,
    text: unsafe extern "C" fn(c_int) -> *const c_char,
}

impl Lib {
    /// Opens it, once; the error says what is missing, and is the same at every call.
    pub fn get() -> Result<&'static Self, &'static str> {
        static LIB: OnceLock<Result<Lib, String>> = OnceLock::new();
        LIB.get_or_init(|| Self::open(LIBRARY)).as_ref().map_err(String::as_str)
    }

    /// Opens the library of this name or path.
    #[allow(clippy::missing_transmute_annotations, reason = "the types are those of the fields")]
    pub fn open(name: &str) -> Result<Self, String> {
        // SAFETY: NCCL has no initialisation that asks anything of its caller; a library
        // that the user names instead is the user's choice.
        let library = unsafe { libloading::os::unix::Library::new(name) };
        let library = library
            .map_err(|_| format!("{name} cannot be opened: install NCCL (from PyPI nvidia-nccl-cu13, and name its folder in LD_LIBRARY_PATH)"))?;
        /// A function of this name.
        macro_rules! function {
            ($name:literal) => {
                // SAFETY: the symbol of this name has this type since NCCL 2.14, and the library
                // stays open: see below.
                unsafe {
                    let found = library.get::<*mut c_void>(concat!($name, "\0").as_bytes());
                    let lacks = |_| format!("{name} lacks {}: it is older than NCCL 2.14, or no NCCL", $name);
                    std::mem::transmute::<*mut c_void, _>(*found.map_err(lacks)?)
                }
            };
        }
        let lib = Self {
            get_unique_id: function!("ncclGetUniqueId"),
            init: function!("ncclCommInitRankConfig"),
            state: function!("ncclCommGetAsyncError"),
            abort: function!("ncclCommAbort"),
            send: function!("ncclSend"),
            receive: function!("ncclRecv"),
            begin: function!("ncclGroupStart"),
            end: function!("ncclGroupEnd"),
            text: function!("ncclGetErrorString"),
        };
        // Open for good, as the pointers into it are kept.
        let _ = library.into_raw();
        Ok(lib)
    }

    /// What a result says, where it is neither success nor to be waited for.
    fn check(&self, what: &str, result: c_int) -> Result<(), String> {
        if result == SUCCESS || result == IN_PROGRESS {
            return Ok(());
        }
        // SAFETY: a text of the library's for any number.
        let text = unsafe { (self.text)(result) };
        let text = if text.is_null() {
            format!("error {result}")
        } else {
            // SAFETY: as above.
            unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
        };
        Err(format!("NCCL: {what}: {text}"))
    }

    /// The name of a new communicator. The calling thread has the GPU.
    pub fn id(&self) -> Result<Id, String> {
        let mut id = Id([0; 128]);
        // SAFETY: writes the name.
        self.check("naming a communicator", unsafe { (self.get_unique_id)(&mut id) })?;
        Ok(id)
    }
}

/// A part of a GPU's memory: address and bytes.
pub type Part = (u64, u64);

/// Between this side's GPU and the other's. Nothing of it blocks: what is asked for is under way
/// until [`is_ready`](Self::is_ready).
pub struct Communicator {
    lib: &'static Lib,
    comm: *mut c_void,
    rank: c_int,
}

// SAFETY: a handle that one thread at a time uses: it belongs to a transport.
unsafe impl Send for Communicator {}

impl Communicator {
    /// Begins to open this side's end: the first's, or the second's. The calling thread has the
    /// GPU.
    pub fn open(lib: &'static Lib, id: Id, second: bool) -> Result<Self, String> {
        // One multiprocessor at a time: others are needed for steps.
        Self::configured(lib, id, second, Config { blocking: 0, min_ctas: 1, max_ctas: 1, ..CONFIG })
    }

    /// As programs use NCCL that have nothing else to do: whoever calls waits until what was asked for is under way.
    pub fn open_waiting(lib: &'static Lib, id: Id, second: bool) -> Result<Self, String> {
        Self::configured(lib, id, second, CONFIG)
    }

    fn configured(lib: &'static Lib, id: Id, second: bool, mut config: Config) -> Result<Self, String> {
        let (mut comm, rank) = (std::ptr::null_mut(), c_int::from(second));
        // SAFETY: reads the name and the config, and writes the handle.
        lib.check("opening a communicator", unsafe { (lib.init)(&mut comm, 2, id, rank, &mut config) })?;
        if comm.is_null() {
            return Err("NCCL: opening a communicator gave none".into());
        }
        Ok(Self { lib, comm, rank })
    }

    /// Whether all that was asked for is with the GPU.
    pub fn is_ready(&self) -> Result<bool, String> {
        let mut state = SUCCESS;
        // SAFETY: the handle lives; writes one number.
        self.lib.check("asking a communicator", unsafe { (self.lib.state)(self.comm, &mut state) })?;
        self.lib.check("a communicator", state)?;
        Ok(state == SUCCESS)
    }

    /// Gives a queue the sending of parts to the other side, or their receiving.
    ///
    /// # Safety
    ///
    /// The parts are memory of the queue's GPU until the queue is done, and nobody else uses what
    /// is received.
    pub unsafe fn copy(
        &self,
        queue: &dyn GpuQueue,
        parts: impl Iterator<Item = Part>,
        sends: bool,
    ) -> Result<(), String> {
        let (lib, other) = (self.lib, 1 - self.rank);
        // SAFETY: takes nothing.
        lib.check("beginning copies", unsafe { (lib.begin)() })?;
        let mut given = Ok(());
        for (address, len) in parts {
            let (at, len) = (address as *mut c_void, len as usize);
            // SAFETY: the caller's promise; the handles live.
            let result = unsafe {
                match sends {
                    true => (lib.send)(at, len, BYTES, other, self.comm, queue.handle()),
                    false => (lib.receive)(at, len, BYTES, other, self.comm, queue.handle()),
                }
            };
            given = given.and_then(|()| lib.check("copying between GPUs", result));
        }
        // SAFETY: takes nothing; a group that was begun is ended in any case.
        let ended = lib.check("copying between GPUs", unsafe { (lib.end)() });
        given.and(ended)
    }
}

impl Drop for Communicator {
    fn drop(&mut self) {
        // SAFETY: the handle is not used afterwards. What still waits for the other side ends.
        let _ = unsafe { (self.lib.abort)(self.comm) };
    }
}

#[cfg(test)]
impl Lib {
    /// A library none of whose functions works.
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
        Box::leak(Box::new(Self {
            get_unique_id: fails!(*mut Id),
            init: fails!(*mut *mut c_void, c_int, Id, c_int, *mut Config),
            state: fails!(*mut c_void, *mut c_int),
            abort: fails!(*mut c_void),
            send: fails!(*const c_void, usize, c_int, c_int, *mut c_void, *mut c_void),
            receive: fails!(*mut c_void, usize, c_int, c_int, *mut c_void, *mut c_void),
            begin: fails!(),
            end: fails!(),
            text,
        }))
    }
}
