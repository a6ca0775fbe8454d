//! The transport conformance suite: runs the cases in `suite/cases.rs` over every transport.

mod cases;
mod death;
mod rdma_devices;

use distkv_fabric::nccl::{NcclTransport, library};
use distkv_fabric::ofi::{Config, OfiTransport, Selection};
use distkv_fabric::secure::{Secret, Security};
use distkv_fabric::tcp::{TcpConfig, TcpTransport};

/// Generates a module with one test per case for one transport.
macro_rules! suite {
    ($transport:ident, $make:expr, $attributes:tt, [$($case:ident),* $(,)?]) => {
        mod $transport {
            $(
                suite!(@test $attributes $case $make);
            )*
        }
    };
    (@test [$(#[$attribute:meta])*] $case:ident $make:expr) => {
                #[test]
                $(#[$attribute])*
                fn $case() {
                    crate::suite::cases::$case($make);
                }
    };
}

/// Generates the tests that all transports share, plus any extra cases listed.
macro_rules! suite_for {
    ($transport:ident, $make:expr, $attributes:tt $(, $more:ident)* $(,)?) => {
        suite!($transport, $make, $attributes, [
            hello_is_delivered,
            unreachable_address_is_reported_as_closed,
            posts_before_connected_are_queued,
            posts_arrive_once_and_in_order,
            messages_of_every_length_arrive,
            notification_arrives_after_the_data,
            small_messages_do_not_overtake_large_writes,
            events_are_attributed_to_the_right_peer,
            invalid_post_is_rejected_immediately,
            a_forged_key_closes_the_connection,
            the_key_of_another_transport_closes_the_connection,
            deregistered_region_rejects_writes,
            region_deregistered_after_use_rejects_writes,
            key_grants_access_to_shared_memory_and_files,
            disconnect_is_reported_once_and_only_to_the_peer,
            a_dropped_transport_closes_its_connections,
            waker_interrupts_a_wait,
            wait_times_out,
            a_wait_misses_no_wakeup,
            send_to_a_stalled_peer_returns_full_without_blocking,
            writes_to_a_stalled_peer_are_queued,
            both_sides_may_flood_at_once,
            many_connections_wake_a_sleeping_hub,
            $($more,)*
        ]);
    };
}

fn make_loopback() -> Box<dyn distkv_fabric::Transport> {
    Box::new(distkv_fabric::loopback::LoopbackTransport::bind())
}

fn tcp(security: Security) -> Box<dyn distkv_fabric::Transport> {
    let any = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    Box::new(TcpTransport::bind(any, TcpConfig::new(security)).unwrap())
}

fn make_tcp() -> Box<dyn distkv_fabric::Transport> {
    tcp(Security::Sealed(Secret::new([1; 32])))
}

fn make_tcp_insecure() -> Box<dyn distkv_fabric::Transport> {
    tcp(Security::Insecure)
}

/// Creates an NCCL transport that needs no GPU, using a mock library that copies nothing.
fn make_nccl() -> Box<dyn distkv_fabric::Transport> {
    static LIB: std::sync::OnceLock<library::Lib> = std::sync::OnceLock::new();
    let lib = LIB.get_or_init(|| {
        let folder = tempfile::tempdir().unwrap();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fake_nccl.c");
        let output = folder.path().join("nccl.so");
        let compiler = std::env::var("CC").unwrap_or_else(|_| "cc".into());
        let mut compiler = std::process::Command::new(compiler);
        assert!(compiler.args(["-shared", "-fPIC", "-w", source, "-o"]).arg(&output).status().unwrap().success());
        library::Lib::open(output.to_str().unwrap()).unwrap()
    });
    let any = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    Box::new(NcclTransport::with_library(lib, any, TcpConfig::new(Security::Sealed(Secret::new([1; 32])))).unwrap())
}

fn make_shm() -> Box<dyn distkv_fabric::Transport> {
    Box::new(distkv_fabric::shm::ShmTransport::bind(Default::default()).unwrap())
}

fn ofi(provider: &str, host: &str) -> Box<dyn distkv_fabric::Transport> {
    let any = std::net::SocketAddr::new(host.parse().unwrap(), 0);
    let config = Config {
        selection: Selection { provider: Some(provider.into()), ..Selection::default() },
        ..Config::default()
    };
    Box::new(OfiTransport::bind(any, Secret::new([1; 32]), config).unwrap())
}

fn make_ofi() -> Box<dyn distkv_fabric::Transport> {
    ofi("tcp", "127.0.0.1")
}

fn make_ofi_sockets() -> Box<dyn distkv_fabric::Transport> {
    ofi("sockets", "127.0.0.1")
}

/// Creates a libfabric transport that uses the `verbs` provider on real RDMA devices.
fn make_ofi_rdma() -> Box<dyn distkv_fabric::Transport> {
    ofi("verbs", &std::env::var("DISTKV_TEST_RDMA_ADDRESS").expect("DISTKV_TEST_RDMA_ADDRESS is set"))
}

suite_for!(loopback, crate::suite::make_loopback, [], write_guard_is_enforced);
suite_for!(tcp, crate::suite::make_tcp, [], write_guard_is_enforced, early_close_is_not_blamed_on_the_key);
suite_for!(tcp_insecure, crate::suite::make_tcp_insecure, [], write_guard_is_enforced);
suite_for!(shm, crate::suite::make_shm, []);
suite_for!(nccl, crate::suite::make_nccl, [], write_guard_is_enforced);
suite_for!(ofi, crate::suite::make_ofi, [], write_guard_is_enforced, early_close_is_not_blamed_on_the_key);
suite_for!(ofi_sockets, crate::suite::make_ofi_sockets, [], write_guard_is_enforced);
suite_for!(
    verbs,
    crate::suite::rdma_devices::make_verbs,
    [],
    write_guard_is_enforced,
    early_close_is_not_blamed_on_the_key
);
suite_for!(
    ofi_rdma,
    crate::suite::make_ofi_rdma,
    [#[ignore = "needs an RDMA device: run under scripts/softroce"]],
    write_guard_is_enforced
);
suite_for!(
    rdma,
    crate::suite::rdma_devices::make_rdma,
    [#[ignore = "needs an RDMA device: run under scripts/softroce"]],
    write_guard_is_enforced
);
