//! Measures the cost of granting and revoking one peer's access to memory, either with a dedicated memory region or
//! with a type 2 memory window on an existing one. The baseline is the transport's method: a copy out of a staging
//! buffer.
//!
//!     cargo run --release -p distkv-fabric --example window_cost -- [DEVICE [ROUNDS]]
//!
//! `benches/verbs-perf --windows` runs this in a VM with a software device, where the times are meaningful only
//! relative to each other. The device must support type 2 windows. The program first checks that binding a window
//! grants access and invalidating it revokes access.
#![allow(unsafe_code)]

use std::path::Path;
use std::process::ExitCode;
use std::ptr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_fabric::Memory;
use distkv_fabric::verbs::device::{
    Context, LinkLayer, Location, Mr, MrAccess, Pd, Rail, SYSFS, VerbsConfig, check, discover, mtu_number, rails,
};
use distkv_fabric::verbs::sys::*;

/// Sizes of the exposed range: one layer of an 8B model, for 1 and for 32 rBlocks.
const SIZES: [usize; 2] = [64 << 10, 2 << 20];
/// Windows needed to expose one rBlock: one per layer.
const LAYERS: usize = 32;
const PSN: u32 = 77;
/// Maximum wait for a completion.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(20);

type Outcome<T> = Result<T, String>;

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    let device = arguments.next();
    let rounds = arguments.next().map_or(Ok(200), |text| text.parse::<usize>());
    let Ok(rounds @ 1..) = rounds else {
        eprintln!("usage: window_cost [DEVICE [ROUNDS]]");
        return ExitCode::from(2);
    };
    match run(device, rounds) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("error: {reason}");
            ExitCode::FAILURE
        }
    }
}

fn run(device: Option<String>, rounds: usize) -> Outcome<()> {
    let lib = Lib::get().map_err(text)?;
    let found = discover(lib, Path::new(SYSFS)).map_err(text)?;
    let config = VerbsConfig { devices: device.into_iter().collect(), ..VerbsConfig::default() };
    let mut chosen = rails(&found.devices, &Location::default(), &config);
    if chosen.selected.is_empty() {
        return Err(format!("no port can be used: {:?} {:?}", chosen.skipped, found.failed));
    }
    let rail = chosen.selected.remove(0);
    let pair = Pair::new(lib, &rail)?;
    let limits = pair.context.attributes().map_err(text)?;
    if limits.device_cap_flags & IBV_DEVICE_MEM_WINDOW_TYPE_2B == 0 {
        return Err(format!("{} does not support type 2B memory windows", rail.device));
    }
    Pair::new(lib, &rail)?.verify_windows()?;
    let memory = Memory::new(LAYERS * SIZES[1]).map_err(text)?;
    // Fault in every page before timing.
    (0..memory.len()).step_by(4096).try_for_each(|at| memory.write(at, &[1])).map_err(text)?;
    println!("{}:{}, {rounds} rounds, memory on {}", rail.device, rail.port, memory.pages());
    println!("{:46} {:>9} {:>9}", "microseconds", "min", "median");
    for size in SIZES {
        let name = format!("{} KiB", size >> 10);
        registrations(&pair, &memory, size, rounds, &name)?;
        windows(&pair, &memory, size, rounds, &name)?;
        let staging = Memory::new(size).map_err(text)?;
        staging.copy_to(0, &memory, 0, size).map_err(text)?;
        let copies = times(rounds, |_| staging.copy_to(0, &memory, 0, size).map_err(text))?;
        report(&format!("{name}: copy"), copies, 1);
    }
    Ok(())
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Times each of `rounds` calls of `act`.
fn times(rounds: usize, mut act: impl FnMut(usize) -> Outcome<()>) -> Outcome<Vec<Duration>> {
    (0..rounds)
        .map(|round| {
            let start = Instant::now();
            act(round)?;
            Ok(start.elapsed())
        })
        .collect()
}

/// Prints the minimum and median time per operation, where each sample covers `each` operations.
fn report(what: &str, mut times: Vec<Duration>, each: usize) {
    times.sort_unstable();
    let micros = |time: Duration| time.as_secs_f64() * 1e6 / each as f64;
    println!("{what:46} {:9.2} {:9.2}", micros(times[0]), micros(times[times.len() / 2]));
}

fn registrations(pair: &Pair, memory: &Arc<Memory>, size: usize, rounds: usize, name: &str) -> Outcome<()> {
    let mut register_times = Vec::new();
    let mut release_times = Vec::new();
    for _ in 0..rounds {
        let start = Instant::now();
        // SAFETY: the range is inside `memory`, which is passed as the owner.
        let region = unsafe {
            Mr::register_raw(&pair.pd, memory.as_ptr(), size, MrAccess::RemoteWrite, Arc::new(memory.clone()))
        };
        let region = region.map_err(text)?;
        register_times.push(start.elapsed());
        let start = Instant::now();
        drop(region);
        release_times.push(start.elapsed());
    }
    report(&format!("{name}: register"), register_times, 1);
    report(&format!("{name}: deregister"), release_times, 1);
    Ok(())
}

fn windows(pair: &Pair, memory: &Arc<Memory>, size: usize, rounds: usize, name: &str) -> Outcome<()> {
    let region = Mr::register(&pair.pd, memory, MrAccess::Windows).map_err(text)?;
    let allocations = times(rounds, |_| Window::new(&pair.pd).map(drop))?;
    report(&format!("{name}: allocate and free a window"), allocations, 1);
    for count in [1, LAYERS] {
        let mut windows = (0..count).map(|_| Window::new(&pair.pd)).collect::<Outcome<Vec<_>>>()?;
        let mut bound = Vec::new();
        let mut release_times = Vec::new();
        for _ in 0..rounds {
            let binds: Vec<ibv_send_wr> =
                windows.iter_mut().enumerate().map(|(i, w)| w.bind(&region, i * size, size)).collect();
            let start = Instant::now();
            pair.execute(binds)?;
            bound.push(start.elapsed());
            windows.iter_mut().for_each(Window::mark_bound);
            let ends: Vec<ibv_send_wr> = windows.iter().map(Window::invalidate).collect();
            let start = Instant::now();
            pair.execute(ends)?;
            release_times.push(start.elapsed());
        }
        let many = if count == 1 { String::new() } else { format!(", per window in a batch of {count}") };
        report(&format!("{name}: bind{many}"), bound, count);
        report(&format!("{name}: invalidate{many}"), release_times, count);
    }
    Ok(())
}

/// A work request with no payload.
fn request(opcode: ibv_enum) -> ibv_send_wr {
    ibv_send_wr {
        wr_id: 0,
        next: ptr::null_mut(),
        sg_list: ptr::null_mut(),
        num_sge: 0,
        opcode,
        send_flags: 0,
        imm_data: 0,
        wr: ibv_wr_target { rdma: ibv_wr_rdma { remote_addr: 0, rkey: 0 } },
        xrc_remote_srqn: 0,
        extra: ibv_wr_extra { tso: ibv_wr_tso { hdr: ptr::null_mut(), hdr_sz: 0, mss: 0 } },
    }
}

struct Window {
    raw: *mut ibv_mw,
    rkey: u32,
    _pd: Arc<Pd>,
}

impl Window {
    fn new(pd: &Arc<Pd>) -> Outcome<Self> {
        // SAFETY: the protection domain is alive.
        let raw = unsafe { alloc_mw(pd.raw(), IBV_MW_TYPE_2) };
        if raw.is_null() {
            return Err(format!("allocating a memory window: {}", std::io::Error::last_os_error()));
        }
        // SAFETY: `raw` is a live window.
        Ok(Self { raw, rkey: unsafe { (*raw).rkey }, _pd: pd.clone() })
    }

    /// Returns a work request that binds the window to a range of `region` with a new rkey.
    fn bind(&mut self, region: &Mr, at: usize, len: usize) -> ibv_send_wr {
        self.rkey = (self.rkey & !0xff) | (self.rkey.wrapping_add(1) & 0xff);
        let bind_info = ibv_mw_bind_info {
            mr: region.raw(),
            addr: region.address() + at as u64,
            length: len as u64,
            mw_access_flags: IBV_ACCESS_REMOTE_WRITE,
        };
        let bind_mw = ibv_wr_bind_mw { mw: self.raw, rkey: self.rkey, bind_info };
        ibv_send_wr { extra: ibv_wr_extra { bind_mw }, ..request(IBV_WR_BIND_MW) }
    }

    /// Records the new rkey in the `ibv_mw` after a bind, because some drivers look the window up by that field.
    fn mark_bound(&mut self) {
        // SAFETY: the window is alive.
        unsafe { (*self.raw).rkey = self.rkey };
    }

    fn invalidate(&self) -> ibv_send_wr {
        // `invalidate_rkey` shares a union with `imm_data`.
        ibv_send_wr { imm_data: self.rkey, ..request(IBV_WR_LOCAL_INV) }
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        // SAFETY: allocated by `new`, and no work request refers to it any more.
        unsafe { dealloc_mw(self.raw) };
    }
}

/// Two connected queue pairs on one device. `owner` exposes memory to `peer`.
struct Pair {
    owner: *mut ibv_qp,
    peer: *mut ibv_qp,
    cq: *mut ibv_cq,
    pd: Arc<Pd>,
    context: Arc<Context>,
    lib: &'static Lib,
}

impl Pair {
    fn new(lib: &'static Lib, rail: &Rail) -> Outcome<Self> {
        let context = Context::open(lib, &rail.device).map_err(text)?;
        let pd = Pd::new(&context).map_err(text)?;
        let failed = |what: &str| format!("{what}: {}", std::io::Error::last_os_error());
        // SAFETY: the context is open, and the completion channel may be null.
        let cq = unsafe { (lib.ibv_create_cq)(context.raw(), 2 * LAYERS as i32, ptr::null_mut(), ptr::null_mut(), 0) };
        if cq.is_null() {
            return Err(failed("creating a completion queue"));
        }
        let mut pair = Self { owner: ptr::null_mut(), peer: ptr::null_mut(), cq, pd, context, lib };
        let cap = ibv_qp_cap {
            max_send_wr: 2 * LAYERS as u32,
            max_recv_wr: 1,
            max_send_sge: 1,
            max_recv_sge: 1,
            max_inline_data: 0,
        };
        let qp_context = ptr::null_mut();
        let srq = ptr::null_mut();
        for qp in [&mut pair.owner, &mut pair.peer] {
            let mut init =
                ibv_qp_init_attr { qp_context, send_cq: cq, recv_cq: cq, srq, cap, qp_type: IBV_QPT_RC, sq_sig_all: 0 };
            // SAFETY: the protection domain and completion queue are alive.
            *qp = unsafe { (lib.ibv_create_qp)(pair.pd.raw(), &mut init) };
            if qp.is_null() {
                return Err(failed("creating a queue pair"));
            }
        }
        pair.connect(pair.owner, pair.peer, rail)?;
        pair.connect(pair.peer, pair.owner, rail)?;
        Ok(pair)
    }

    fn connect(&self, qp: *mut ibv_qp, to: *mut ibv_qp, rail: &Rail) -> Outcome<()> {
        let modify = |mut attr: ibv_qp_attr, mask| {
            // SAFETY: `qp` is alive, and `attr` is read only during the call.
            check("connecting a queue pair", unsafe { (self.lib.ibv_modify_qp)(qp, &mut attr, mask) }).map_err(text)
        };
        let attr = ibv_qp_attr {
            qp_state: IBV_QPS_INIT,
            port_num: rail.port,
            qp_access_flags: IBV_ACCESS_REMOTE_WRITE,
            ..Default::default()
        };
        modify(attr, IBV_QP_STATE | IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS)?;
        let grh =
            ibv_global_route { dgid: rail.gid.raw, sgid_index: rail.gid.index, hop_limit: 64, ..Default::default() };
        let is_global = u8::from(rail.global || rail.link == LinkLayer::Ethernet);
        let attr = ibv_qp_attr {
            qp_state: IBV_QPS_RTR,
            ah_attr: ibv_ah_attr { grh, dlid: rail.lid, is_global, port_num: rail.port, ..Default::default() },
            path_mtu: mtu_number(rail.mtu).ok_or("invalid path MTU")?,
            // SAFETY: `to` is alive.
            dest_qp_num: unsafe { (*to).qp_num },
            rq_psn: PSN,
            min_rnr_timer: 12,
            ..Default::default()
        };
        let mask = IBV_QP_STATE | IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN;
        modify(attr, mask | IBV_QP_MAX_DEST_RD_ATOMIC | IBV_QP_MIN_RNR_TIMER)?;
        let attr = ibv_qp_attr {
            qp_state: IBV_QPS_RTS,
            sq_psn: PSN,
            timeout: 14,
            retry_cnt: 6,
            rnr_retry: 6,
            ..Default::default()
        };
        let mask = IBV_QP_STATE | IBV_QP_SQ_PSN | IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT;
        modify(attr, mask | IBV_QP_RNR_RETRY | IBV_QP_MAX_QP_RD_ATOMIC)
    }

    /// Posts `requests` on the owner's queue pair in one call and waits for the last.
    fn execute(&self, requests: Vec<ibv_send_wr>) -> Outcome<()> {
        match self.status(self.owner, requests)? {
            0 => Ok(()),
            status => Err(format!("a work request on the owner's queue pair failed with status {status}")),
        }
    }

    /// Posts `requests` and returns the completion status of the last one, or of the first that failed.
    fn status(&self, qp: *mut ibv_qp, mut requests: Vec<ibv_send_wr>) -> Outcome<u32> {
        let first = requests.as_mut_ptr();
        let last = requests.len() - 1;
        for i in 0..last {
            // SAFETY: `i` and `i + 1` are in bounds.
            unsafe { (*first.add(i)).next = first.add(i + 1) };
        }
        // SAFETY: `last` is in bounds.
        unsafe { (*first.add(last)).send_flags |= IBV_SEND_SIGNALED };
        let mut bad = ptr::null_mut();
        // SAFETY: `qp` is alive, and the chain outlives the call.
        check("posting work requests", unsafe { post_send(qp, first, &mut bad) }).map_err(text)?;
        let start = Instant::now();
        loop {
            let mut completion = std::mem::MaybeUninit::<ibv_wc>::uninit();
            // SAFETY: the completion queue is alive, and `completion` holds one entry.
            match unsafe { poll_cq(self.cq, 1, completion.as_mut_ptr()) } {
                0 if start.elapsed() > COMPLETION_TIMEOUT => return Err("timed out waiting for a completion".into()),
                0 => std::hint::spin_loop(),
                // SAFETY: `poll_cq` initialized it.
                1 => return Ok(unsafe { completion.assume_init() }.status),
                error => return Err(format!("polling failed: {error}")),
            }
        }
    }

    /// Checks that the peer's write succeeds through a bound window and fails after invalidation. The failure breaks
    /// both queue pairs, so use a dedicated `Pair`.
    fn verify_windows(&self) -> Outcome<()> {
        let source = Memory::new(4096).map_err(text)?;
        let target = Memory::new(4096).map_err(text)?;
        source.write(0, b"let in").map_err(text)?;
        let from = Mr::register(&self.pd, &source, MrAccess::Local).map_err(text)?;
        let to = Mr::register(&self.pd, &target, MrAccess::Windows).map_err(text)?;
        let mut window = Window::new(&self.pd)?;
        self.execute(vec![window.bind(&to, 1024, 64)])?;
        window.mark_bound();
        let mut sge = ibv_sge { addr: from.address(), length: 6, lkey: from.lkey() };
        let write = |at: u64, sge: &mut ibv_sge| ibv_send_wr {
            sg_list: sge,
            num_sge: 1,
            wr: ibv_wr_target { rdma: ibv_wr_rdma { remote_addr: to.address() + at, rkey: window.rkey } },
            ..request(IBV_WR_RDMA_WRITE)
        };
        let accepted = self.status(self.peer, vec![write(1024, &mut sge)])?;
        let mut bytes = [0; 6];
        target.read(1024, &mut bytes).map_err(text)?;
        if accepted != 0 || &bytes != b"let in" {
            return Err(format!("a write through a bound window ended with status {accepted}, {bytes:?}"));
        }
        self.execute(vec![window.invalidate()])?;
        target.write(1024, b"closed").map_err(text)?;
        let refused = self.status(self.peer, vec![write(1024, &mut sge)])?;
        target.read(1024, &mut bytes).map_err(text)?;
        if refused != IBV_WC_REM_ACCESS_ERR || &bytes != b"closed" {
            return Err(format!("a write through an invalidated window ended with status {refused}, {bytes:?}"));
        }
        println!("verified: a bound window accepts the peer's write, an invalidated window rejects it");
        Ok(())
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        for qp in [self.owner, self.peer] {
            if !qp.is_null() {
                // SAFETY: created in `new`, and nothing refers to it.
                unsafe { (self.lib.ibv_destroy_qp)(qp) };
            }
        }
        // SAFETY: created in `new`, and its queue pairs are destroyed.
        unsafe { (self.lib.ibv_destroy_cq)(self.cq) };
    }
}
