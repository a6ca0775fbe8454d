//! Finds the libfabric provider and domain on which to open an endpoint.
#![allow(unsafe_code)]

use std::cmp::Reverse;
use std::ffi::{CStr, CString, c_char, c_int};
use std::net::IpAddr;
use std::path::Path;
use std::ptr::{NonNull, null, null_mut};
use std::sync::Arc;

use super::sys::*;
use super::wire::MAX_MESSAGE;
use super::{Config, unavailable};
use crate::Result;
use crate::adapters::Adapter;
use crate::verbs::device::{Distance, Location, SYSFS};

/// Providers built on sockets, shared memory or verbs, for which DistKV has better native transports.
const REDUNDANT_PROVIDERS: [&str; 12] =
    ["tcp", "udp", "sockets", "net", "shm", "sm2", "lnx", "verbs", "ofi_rxm", "ofi_rxd", "ofi_mrail", "xnet"];
/// Providers whose endpoints bind to one of the host's IP addresses.
const IP_PROVIDERS: [&str; 5] = ["tcp", "udp", "sockets", "net", "verbs"];
/// The supported memory registration modes. They affect only message buffers; regions are never registered.
const MODES: c_int = FI_MR_LOCAL | FI_MR_VIRT_ADDR | FI_MR_ALLOCATED | FI_MR_PROV_KEY | FI_MR_ENDPOINT;
/// The version that the providers of libfabric 1.18 report.
const VERSION_1_18: u32 = 118 << 16;
/// The longest message that the tcp provider sends in one piece by default.
const TCP_EAGER_LIMIT: usize = 16 << 10;
/// The longest message that the efa provider sends, by default, without first asking the receiver for permission.
const EFA_MEDIUM_LIMIT: usize = 64 << 10;

/// An `fi_info` list, freed on drop.
struct List {
    lib: &'static Lib,
    first: NonNull<fi_info>,
}

// SAFETY: the list is not modified while shared, and any thread may free it.
unsafe impl Send for List {}
// SAFETY: the list is not modified while shared.
unsafe impl Sync for List {}

impl Drop for List {
    fn drop(&mut self) {
        // SAFETY: the library allocated the list, and it is freed only here.
        unsafe { (self.lib.fi_freeinfo)(self.first.as_ptr()) };
    }
}

/// One `fi_info` entry (a provider and domain). Keeps its [`List`] alive.
#[derive(Clone)]
pub struct Info {
    list: Arc<List>,
    info: NonNull<fi_info>,
}

// SAFETY: the entry is part of a `List`, which is `Send` and `Sync`.
unsafe impl Send for Info {}

impl Info {
    /// The pointer to pass to libfabric.
    pub(super) fn raw(&self) -> *mut fi_info {
        self.info.as_ptr()
    }

    fn get(&self) -> &fi_info {
        // SAFETY: the entry lives as long as its list and is never modified.
        unsafe { self.info.as_ref() }
    }

    /// The provider's name, such as `cxi`, `efa` or `tcp;ofi_rxm`.
    pub fn provider(&self) -> String {
        // SAFETY: `fi_getinfo` filled in the attributes and their strings, which live as long as the list.
        unsafe { text((*self.get().fabric_attr).prov_name) }
    }

    pub fn is_efa(&self) -> bool {
        self.provider() == "efa"
    }

    pub fn is_cxi(&self) -> bool {
        self.provider() == "cxi"
    }

    /// Returns true if the provider offers a wait descriptor that is always readable, as cxi does before libfabric 2.1.
    /// The provider's own version is the same before and after the fix.
    pub fn has_broken_wait_fd(&self) -> bool {
        self.is_cxi() && self.list.lib.release() < (2, 1)
    }

    /// The domain's name, such as `cxi0`.
    pub fn domain(&self) -> String {
        // SAFETY: `fi_getinfo` filled in the domain attributes and the name, which live as long as the list.
        unsafe { text((*self.get().domain_attr).name) }
    }

    /// The address format and the wire protocol, which must match at both ends.
    pub fn protocol(&self) -> [u32; 2] {
        // SAFETY: `fi_getinfo` filled in the endpoint attributes, which live as long as the list.
        [self.get().addr_format, unsafe { (*self.get().ep_attr).protocol }]
    }

    /// The length of an endpoint address in bytes, or 0 if unknown.
    pub fn address_len(&self) -> usize {
        self.get().src_addrlen
    }

    /// The longest message that may be sent.
    ///
    /// The tcp provider fetches a message above its eager limit with a read. Before libfabric 1.18, it frees that read
    /// twice if the connection ends during it, which crashes the process.
    pub fn max_message(&self) -> usize {
        // SAFETY: `fi_getinfo` filled in the fabric attributes, which live as long as the list.
        let version = unsafe { (*self.get().fabric_attr).prov_version };
        match self.provider().as_str() {
            "tcp;ofi_rxm" if version < VERSION_1_18 => TCP_EAGER_LIMIT,
            "efa" => EFA_MEDIUM_LIMIT,
            _ => MAX_MESSAGE,
        }
    }

    fn modes(&self) -> c_int {
        // SAFETY: `fi_getinfo` filled in the domain attributes, which live as long as the list.
        unsafe { (*self.get().domain_attr).mr_mode }
    }

    /// Returns true if the provider requires message buffers to be registered as memory regions.
    pub fn needs_registration(&self) -> bool {
        self.modes() & FI_MR_LOCAL != 0
    }

    /// Returns true if the provider requires memory regions to be bound to the endpoint.
    pub fn needs_endpoint_binding(&self) -> bool {
        self.modes() & FI_MR_ENDPOINT != 0
    }

    /// The device's PCI address and its speed in Gbit/s, if known.
    fn device(&self) -> (Option<String>, Option<u32>) {
        // SAFETY: the non-null attribute pointers are valid as long as the list.
        unsafe {
            let Some(nic) = self.get().nic.as_ref() else { return (None, None) };
            let pci = nic.bus_attr.as_ref().filter(|bus| bus.bus_type == FI_BUS_PCI).map(|bus| &bus.pci);
            let pci =
                pci.map(|at| format!("{:04x}:{:02x}:{:02x}.{}", at.domain_id, at.bus_id, at.device_id, at.function_id));
            let speed = nic.link_attr.as_ref().map(|link| (link.speed / 1_000_000_000) as u32);
            (pci, speed.filter(|speed| *speed > 0))
        }
    }
}

/// # Safety
/// `at` is null or a NUL-terminated string.
unsafe fn text(at: *const c_char) -> String {
    // SAFETY: guaranteed by the caller.
    if at.is_null() { String::new() } else { unsafe { CStr::from_ptr(at) }.to_string_lossy().into_owned() }
}

/// A libfabric domain (network interface) on which an endpoint can be opened.
pub struct Interface {
    pub(super) info: Info,
    /// The Slingshot VNIs that the launcher has given to this process, if the provider is cxi.
    pub(super) vnis: Vec<u16>,
    distance: Distance,
    gigabits: Option<u32>,
}

impl From<&Interface> for Adapter {
    fn from(interface: &Interface) -> Self {
        Self { name: interface.info.domain(), distance: interface.distance, gigabits: interface.gigabits }
    }
}

impl std::fmt::Display for Interface {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({}", self.info.provider(), self.info.domain())?;
        if let Some(gigabits) = self.gigabits {
            write!(f, ", {gigabits} Gbit/s")?;
        }
        f.write_str(")")
    }
}

/// Lists the interfaces that match `config`, best first. Fails if there is none. `host` is the source address for
/// IP-based providers.
pub fn discover(lib: &'static Lib, config: &Config, host: IpAddr) -> Result<Vec<Interface>> {
    let near = config.near.locate(Path::new(SYSFS)).map_err(|error| unavailable(error.0))?;
    let all = list(lib, config, host)?;
    let core = |info: &Info| info.provider().split(';').next().unwrap_or_default().to_string();
    let wanted = |info: &Info| match &config.selection.provider {
        Some(provider) => core(info) == *provider,
        None => !REDUNDANT_PROVIDERS.contains(&core(info).as_str()),
    };
    let named = |info: &Info| config.selection.domains.is_empty() || config.selection.domains.contains(&info.domain());
    let mut offers: Vec<Interface> = Vec::new();
    for info in all.iter().filter(|info| wanted(info)).filter(|info| named(info)) {
        // A domain may be listed several times; libfabric lists its best entry first.
        if offers.iter().any(|offer| offer.info.domain() == info.domain()) {
            continue;
        }
        let (pci, gigabits) = info.device();
        let place = pci.map(|address| Location::of_pci(Path::new(SYSFS), &address)).unwrap_or_default();
        let vnis = if info.is_cxi() { config.slingshot.vnis(&info.domain()) } else { Vec::new() };
        offers.push(Interface { info: info.clone(), vnis, distance: place.distance(&near), gigabits });
    }
    let Some(first) = offers.first().map(|offer| core(&offer.info)) else {
        return Err(unavailable(no_match_message(config, all.iter().map(core).collect())));
    };
    offers.retain(|offer| core(&offer.info) == first);
    let class = |offer: &Interface| (offer.distance, Reverse(offer.gigabits));
    offers.sort_by_key(class);
    for alike in offers.chunk_by_mut(|a, b| class(a) == class(b)) {
        alike.rotate_left(config.local_rank as usize % alike.len());
    }
    Ok(offers)
}

/// The error message when no interface matches.
fn no_match_message(config: &Config, mut providers: Vec<String>) -> String {
    providers.sort();
    providers.dedup();
    let found = match providers.is_empty() {
        true => "libfabric found no provider".to_string(),
        false => format!("libfabric found the providers {}", providers.join(", ")),
    };
    match (&config.selection.provider, config.selection.domains.is_empty()) {
        (None, true) => format!("{found}; there is no network that needs ofi instead of verbs or tcp"),
        (Some(provider), true) => format!("{found}; there is no provider `{provider}`"),
        (_, false) => format!("{found}; none has any of the domains {}", config.selection.domains.join(", ")),
    }
}

/// Lists the `fi_info` entries of all providers that support reliable, ordered messages.
fn list(lib: &'static Lib, config: &Config, host: IpAddr) -> Result<Vec<Info>> {
    let by_address = config.selection.provider.as_deref().is_some_and(|provider| IP_PROVIDERS.contains(&provider));
    let host = CString::new(host.to_string()).map_err(|_| unavailable("the host address has a NUL byte".into()))?;
    let (node, flags) = if by_address { (host.as_ptr(), FI_SOURCE) } else { (null(), 0) };
    // SAFETY: with a null argument, `fi_dupinfo` allocates an empty `fi_info` with all attribute structs.
    let Some(hints) = NonNull::new(unsafe { (lib.fi_dupinfo)(null()) }) else {
        return Err(unavailable("fi_dupinfo failed: out of memory".into()));
    };
    let hints = List { lib, first: hints };
    // SAFETY: `hints` is exclusively owned, and all its attribute structs are allocated.
    unsafe {
        let hints = &mut *hints.first.as_ptr();
        hints.caps = FI_MSG | FI_SEND | FI_RECV;
        hints.mode = FI_CONTEXT | FI_CONTEXT2;
        (*hints.ep_attr).r#type = FI_EP_RDM;
        (*hints.tx_attr).msg_order = FI_ORDER_SAS;
        (*hints.rx_attr).msg_order = FI_ORDER_SAS;
        let domain = &mut *hints.domain_attr;
        domain.threading = FI_THREAD_DOMAIN;
        domain.resource_mgmt = FI_RM_ENABLED;
        domain.mr_mode = MODES;
    }
    let mut found = null_mut();
    // SAFETY: the arguments live through the call.
    let result = unsafe { (lib.fi_getinfo)(API, node, null(), flags, hints.first.as_ptr(), &mut found) };
    if result as isize == -FI_ENODATA {
        return Ok(Vec::new());
    }
    let Some(first) = NonNull::new(found).filter(|_| result == 0) else {
        return Err(unavailable(format!("fi_getinfo failed: {}", lib.strerror(result))));
    };
    let list = Arc::new(List { lib, first });
    let mut all = Vec::new();
    let mut next = Some(first);
    while let Some(info) = next {
        all.push(Info { list: list.clone(), info });
        // SAFETY: `list` keeps every entry alive.
        next = NonNull::new(unsafe { info.as_ref() }.next);
    }
    Ok(all)
}
