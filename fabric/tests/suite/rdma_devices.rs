//! Constructors for verbs transports, over the software HCA and over the kernel's RDMA devices.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use distkv_fabric::Transport;
use distkv_fabric::secure::Secret;
use distkv_fabric::verbs::device::VerbsConfig;
use distkv_fabric::verbs::{Config, VerbsTransport, sys::Lib};

use crate::common::hca_path;

/// Environment variable that lists RDMA devices, such as `rxe0,rxe1`, to assign to transports round-robin. If it is
/// unset, every transport may use any device.
const DEVICES: &str = "DISTKV_TEST_VERBS_DEVICES";

/// Configures a verbs transport on the next of `devices`. The handshake and ACK timeouts grow with the slowdown factor,
/// so that a stall of a slow machine is not mistaken for a dead peer.
fn verbs(devices: &str) -> (std::net::SocketAddr, Secret, Config) {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let index = NEXT.fetch_add(1, Ordering::Relaxed);
    let devices: Vec<&str> = devices.split(',').filter(|name| !name.is_empty()).collect();
    let device = devices.get(index % devices.len().max(1)).map(|name| name.to_string());
    let mut config = Config::default();
    config.ports = VerbsConfig { devices: device.into_iter().collect(), ..config.ports };
    let slow = crate::common::node::slowdown();
    config.handshake_timeout *= slow;
    // The ACK timeout is a base-2 exponent, so this multiplies it by at most `slow / 2`.
    config.ports.timeout += slow.ilog2().saturating_sub(1) as u8;
    (([127, 0, 0, 1], 0).into(), Secret::new([1; 32]), config)
}

/// Creates a verbs transport over the software HCA.
pub fn make_verbs() -> Box<dyn Transport> {
    static LIB: OnceLock<Lib> = OnceLock::new();
    let lib = LIB.get_or_init(|| Lib::open(&hca_path::path()).unwrap());
    let (address, secret, config) = verbs("soft0,soft1");
    Box::new(VerbsTransport::with_library(lib, address, secret, config).unwrap())
}

/// Creates a verbs transport over the kernel's RDMA devices.
pub fn make_rdma() -> Box<dyn Transport> {
    let (address, secret, config) = verbs(&std::env::var(DEVICES).unwrap_or_default());
    Box::new(VerbsTransport::bind(address, secret, config).unwrap())
}
