//! Memory backed by huge pages. These tests change the kernel's huge page settings and restore them afterwards. Run
//! them in the VM of `scripts/softroce` (job `fabric-pages`), or as root on a machine where nothing else uses huge
//! pages:
//!
//!     cargo test -p distkv-fabric --test fabric -- --ignored --test-threads=1 huge_pages:: --skip device --skip child

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};

use distkv_fabric::shm::{ShmConfig, ShmTransport};
use distkv_fabric::verbs::device::{Context, Mr, MrAccess, Pd};
use distkv_fabric::verbs::sys::Lib;
use distkv_fabric::{Access, Error, Memory, Pages, Transport};

use crate::common::node::{Node, bytes, drive, join, pattern, write};

const MIB: usize = 1 << 20;
const HUGE_PAGE: usize = 2 * MIB;

const NR_HUGEPAGES: &str = "/proc/sys/vm/nr_hugepages";
/// Environment variable that marks a child process started by one of these tests.
const CHILD_VAR: &str = "DISTKV_TEST_TRANSPARENT";
const SHMEM_ENABLED: &str = "/sys/kernel/mm/transparent_hugepage/shmem_enabled";

/// Saves the kernel's huge page settings and restores them on drop.
struct KernelSettings {
    reserve: String,
    shared: Option<String>,
    _lock: MutexGuard<'static, ()>,
}

impl KernelSettings {
    /// Reserves `pages` huge pages and disables transparent huge pages for shared memory.
    fn with(pages: usize) -> Self {
        static LOCK: Mutex<()> = Mutex::new(());
        let lock = LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        let reserve = fs::read_to_string(NR_HUGEPAGES).expect("the kernel supports hugetlb pages");
        let shared = fs::read_to_string(SHMEM_ENABLED).ok().map(|text| {
            let (_, rest) = text.split_once('[').expect("the active mode is in brackets");
            rest.split_once(']').expect("the bracket is closed").0.to_owned()
        });
        let kernel = Self { reserve, shared, _lock: lock };
        if kernel.shared.is_some() {
            fs::write(SHMEM_ENABLED, "never").expect("the test runs as root");
        }
        fs::write(NR_HUGEPAGES, pages.to_string()).expect("the test runs as root");
        assert_eq!(count("nr_hugepages"), pages, "the kernel reserved all requested pages");
        kernel
    }
}

impl Drop for KernelSettings {
    fn drop(&mut self) {
        let _ = fs::write(NR_HUGEPAGES, &self.reserve);
        if let Some(shared) = &self.shared {
            let _ = fs::write(SHMEM_ENABLED, shared);
        }
    }
}

fn count(name: &str) -> usize {
    let text = fs::read_to_string(format!("/sys/kernel/mm/hugepages/hugepages-2048kB/{name}")).unwrap();
    text.trim().parse().unwrap()
}

fn fallback_reason(memory: &Memory) -> String {
    let Pages::Base { reason: because } = memory.pages() else { panic!("{}", memory.pages()) };
    because.clone()
}

#[test]
#[ignore = "changes the kernel's huge page settings"]
fn reserved_pages_are_prefaulted_and_released() {
    let _kernel = KernelSettings::with(8);
    let memory = Memory::new(12 * MIB - 5).unwrap();
    assert_eq!((memory.pages(), memory.len()), (&Pages::Reserved, 12 * MIB));
    assert!(memory.as_ptr().addr().is_multiple_of(HUGE_PAGE));
    // The pages have been faulted in, not just reserved.
    assert_eq!((count("free_hugepages"), count("resv_hugepages")), (2, 0));
    assert_eq!(bytes(&memory, 0, 12 * MIB), vec![0; 12 * MIB]);
    memory.write(11 * MIB, &pattern(MIB, 3)).unwrap();
    assert!(bytes(&memory, 11 * MIB, MIB) == pattern(MIB, 3));
    assert_eq!(Memory::new(64 << 10).unwrap().len(), 64 << 10, "small allocations use no huge page");
    drop(memory);
    assert_eq!(count("free_hugepages"), 8);
}

#[test]
#[ignore = "changes the kernel's huge page settings"]
fn too_few_reserved_pages_fall_back_with_a_reason() {
    let _kernel = KernelSettings::with(3);
    let first = Memory::new(4 * MIB).unwrap();
    assert_eq!(first.pages(), &Pages::Reserved);
    let memory = Memory::new(4 * MIB).unwrap();
    let reason = fallback_reason(&memory);
    assert!(reason.contains("2 huge pages are needed, but only 1 are free"), "{reason}");
    assert!(reason.ends_with("; transparent huge pages are off: shmem_enabled is never"), "{reason}");
    assert_eq!(count("free_hugepages"), 1);
    // The fallback memory is still usable.
    memory.write(0, &pattern(4 * MIB, 1)).unwrap();
    assert!(bytes(&memory, 0, 4 * MIB) == pattern(4 * MIB, 1));
}

#[test]
#[ignore = "changes the kernel's huge page settings"]
fn base_pages_are_used_without_huge_pages() {
    let _kernel = KernelSettings::with(0);
    let reason = fallback_reason(&Memory::new(4 * MIB).unwrap());
    assert!(reason.starts_with("no huge pages are reserved: vm.nr_hugepages is 0; "), "{reason}");
    assert!(fallback_reason(&Memory::new(4096).unwrap()).contains("smaller"));
}

/// A temporary cgroup that limits its processes' use of hugetlb pages.
struct Cgroup(tempfile::TempDir);

impl Cgroup {
    fn with_limit(bytes: usize) -> Self {
        let group = Self(tempfile::tempdir().unwrap());
        let root = group.0.path();
        assert!(
            Command::new("mount").args(["-t", "cgroup2", "none"]).arg(root).status().unwrap().success(),
            "needs root"
        );
        fs::write(root.join("cgroup.subtree_control"), "+hugetlb").expect("the kernel has the hugetlb controller");
        fs::create_dir(group.folder()).unwrap();
        fs::write(group.folder().join("hugetlb.2MB.max"), bytes.to_string()).unwrap();
        group
    }

    fn folder(&self) -> PathBuf {
        self.0.path().join("distkv-test")
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(self.folder());
        let _ = fs::write(self.0.path().join("cgroup.subtree_control"), "-hugetlb");
        let _ = Command::new("umount").arg(self.0.path()).status();
    }
}

/// The kernel can reserve pages that a container's cgroup limit then denies. Touching such a page raises SIGBUS, so the
/// allocation must detect the limit.
#[test]
#[ignore = "changes the kernel's huge page settings"]
fn cgroup_limit_is_detected_at_allocation() {
    let _kernel = KernelSettings::with(8);
    let group = Cgroup::with_limit(4 * MIB);
    let enter = "echo $$ > \"$0/cgroup.procs\" && exec \"$@\"";
    let mut child = Command::new("sh");
    child.args(["-c", enter]).arg(group.folder()).arg(std::env::current_exe().unwrap());
    let child = child
        .args(["--exact", "huge_pages::child_process_limited", "--ignored", "--nocapture"])
        .env(CHILD_VAR, "")
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&child.stdout);
    assert!(child.status.success() && stdout.contains("limited: "), "{:?}: {stdout}", child.status);
    println!("{}", stdout.lines().find(|line| line.contains("limited: ")).unwrap_or_default());
}

#[test]
#[ignore = "child process of another test"]
fn child_process_limited() {
    std::env::var_os(CHILD_VAR).expect("another test starts this one");
    let memory = Memory::new(12 * MIB).unwrap();
    let reason = fallback_reason(&memory);
    println!("limited: {reason}");
    assert!(reason.contains("6 huge pages of 2 MiB: they were reserved, but faulting one in failed"), "{reason}");
    assert_eq!(count("free_hugepages"), 8, "the failed allocation released its pages");
    memory.write(0, &pattern(12 * MIB, 1)).unwrap();
    assert_eq!(Memory::new(4 * MIB).unwrap().pages(), &Pages::Reserved, "allocations within the limit succeed");
}

#[test]
#[ignore = "changes the kernel's huge page settings"]
fn transparent_huge_pages_are_the_first_fallback() {
    let kernel = KernelSettings::with(0);
    assert!(kernel.shared.is_some(), "the kernel supports transparent huge pages");
    fs::write(SHMEM_ENABLED, "advise").unwrap();
    // The probe for transparent huge pages is cached per process and may already have failed here, so use a child.
    let mut child = Command::new(std::env::current_exe().unwrap());
    let child = child
        .args(["--exact", "huge_pages::child_process_transparent", "--ignored", "--nocapture"])
        .env(CHILD_VAR, "")
        .output()
        .unwrap();
    assert!(child.status.success(), "{}", String::from_utf8_lossy(&child.stdout));
    assert!(String::from_utf8_lossy(&child.stdout).contains("pages: transparent"), "the child test did not run");
}

#[test]
#[ignore = "child process of another test"]
fn child_process_transparent() {
    std::env::var_os(CHILD_VAR).expect("another test starts this one");
    let memory = Memory::new(4 * MIB).unwrap();
    assert_eq!(memory.pages(), &Pages::Transparent);
    println!("pages: {}", memory.pages());
}

#[test]
#[ignore = "changes the kernel's huge page settings"]
fn peer_maps_and_writes_the_same_huge_pages() {
    let _kernel = KernelSettings::with(12);
    let new = || Node { transport: Box::new(ShmTransport::bind(ShmConfig::default()).unwrap()), seen: Vec::new() };
    let mut a = new();
    let mut b = new();
    let (to_b, _) = join(&mut a, &mut b, b"a");
    let dest = Memory::new(6 * MIB).unwrap();
    let source = Memory::new(6 * MIB).unwrap();
    assert_eq!((dest.pages(), source.pages()), (&Pages::Reserved, &Pages::Reserved));
    let free = count("free_hugepages");
    let remote = b.transport.register(&dest, Access::RemoteWrite).unwrap();
    let local = a.transport.register(&source, Access::LocalOnly).unwrap();
    let key = b.transport.remote_key(remote).unwrap();
    source.write(0, &pattern(6 * MIB, 7)).unwrap();
    a.transport.write(to_b, write(local, 6 * MIB as u64, &key, Some(1))).unwrap();
    drive([&mut a, &mut b], |[_, b]| b.notified() == [1]);
    assert!(bytes(&dest, 0, 6 * MIB) == pattern(6 * MIB, 7));
    assert_eq!((count("free_hugepages"), count("resv_hugepages")), (free, 0), "the mapping needs no new pages");
}

#[test]
#[ignore = "changes the kernel's huge page settings"]
fn mapping_a_partial_huge_page_is_rejected() {
    let _kernel = KernelSettings::with(2);
    let memory = Memory::new(4 * MIB).unwrap();
    let file = || memory.file().try_clone_to_owned().unwrap();
    let refused = Memory::from_peer(file(), 3 * MIB).err();
    assert_eq!(refused, Some(Error::Protocol("shared memory ends inside a huge page".into())));
    let again = Memory::from_peer(file(), 2 * MIB).unwrap();
    memory.write(5, b"seen").unwrap();
    assert_eq!((again.pages(), again.len(), bytes(&again, 5, 4)), (&Pages::Reserved, 2 * MIB, b"seen".to_vec()));
}

#[test]
#[ignore = "changes the kernel's huge page settings"]
fn rdma_device_registers_huge_pages() {
    let devices = std::env::var("DISTKV_TEST_VERBS_DEVICES").expect("DISTKV_TEST_VERBS_DEVICES=rxe0");
    let _kernel = KernelSettings::with(2);
    let memory = Memory::new(4 * MIB).unwrap();
    assert_eq!(memory.pages(), &Pages::Reserved);
    let name = devices.split(',').next().expect("at least one device is listed");
    let pd = Pd::new(&Context::open(Lib::get().unwrap(), name).unwrap()).unwrap();
    for access in [MrAccess::Local, MrAccess::RemoteWrite, MrAccess::Windows] {
        let region = Mr::register(&pd, &memory, access).unwrap();
        assert_eq!((region.address(), region.len()), (memory.as_ptr().addr() as u64, 4 * MIB));
    }
}
