//! One suite, every transport: the cases in `suite/cases.rs` run over each.

mod cases;
mod death;
mod rdma_devices;

use distkv_fabric::nccl::{NcclTransport, library};
use distkv_fabric::ofi::{Choice, Config, OfiTransport};
use distkv_fabric::secure::{Secret, Security};
use distkv_fabric::tcp::{TcpConfig, TcpTransport};

/// The cases as tests of one transport.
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

/// The cases that every transport passes.
macro_rules! suite_for {
    ($transport:ident, $make:expr, $attributes:tt $(, $more:ident)* $(,)?) => {
        suite!($transport, $make, $attributes, [
            hello_is_handed_over,
            nobody_at_the_address_ends_in_closed,
            posts_before_connected_are_queued,
            what_is_posted_arrives_once_and_in_order,
            messages_of_every_length_arrive,
            a_notification_comes_after_the_data,
            small_messages_keep_their_place_behind_big_writes,
            many_peers_are_told_apart,
            a_post_that_cannot_be_is_refused_at_once,
            a_forged_key_closes_the_connection,
            the_key_of_another_transport_closes_the_connection,
            a_deregistered_region_is_closed_to_writes,
            a_region_deregistered_after_use_is_closed_to_writes,
            who_has_a_key_reaches_what_is_shared,
            disconnect_is_seen_once_and_only_by_the_other,
            a_dropped_transport_closes_its_connections,
            a_waker_ends_a_wait,
            a_wait_ends_by_itself,
            a_wait_misses_no_wakeup,
            a_peer_that_does_not_poll_holds_nobody_up,
            writes_to_a_peer_that_does_not_poll_wait_for_it,
            both_sides_may_flood_at_once,
            a_crowd_wakes_its_hub,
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

/// Without a GPU, over a library that copies nothing.
fn make_nccl() -> Box<dyn distkv_fabric::Transport> {
    static LIB: std::sync::OnceLock<library::Lib> = std::sync::OnceLock::new();
    let lib = LIB.get_or_init(|| {
        let folder = tempfile::tempdir().unwrap();
        let (source, made) =
            (concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fake_nccl.c"), folder.path().join("nccl.so"));
        let compiler = std::env::var("CC").unwrap_or_else(|_| "cc".into());
        let mut compiler = std::process::Command::new(compiler);
        assert!(compiler.args(["-shared", "-fPIC", "-w", source, "-o"]).arg(&made).status().unwrap().success());
        library::Lib::open(made.to_str().unwrap()).unwrap()
    });
    let any = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    Box::new(NcclTransport::over(lib, any, TcpConfig::new(Security::Sealed(Secret::new([1; 32])))).unwrap())
}

fn make_shm() -> Box<dyn distkv_fabric::Transport> {
    Box::new(distkv_fabric::shm::ShmTransport::bind(Default::default()).unwrap())
}

fn ofi(provider: &str, host: &str) -> Box<dyn distkv_fabric::Transport> {
    let any = std::net::SocketAddr::new(host.parse().unwrap(), 0);
    let config =
        Config { choice: Choice { provider: Some(provider.into()), ..Choice::default() }, ..Config::default() };
    Box::new(OfiTransport::bind(any, Secret::new([1; 32]), config).unwrap())
}

fn make_ofi() -> Box<dyn distkv_fabric::Transport> {
    ofi("tcp", "127.0.0.1")
}

fn make_ofi_sockets() -> Box<dyn distkv_fabric::Transport> {
    ofi("sockets", "127.0.0.1")
}

/// Over RDMA devices, as libfabric uses them.
fn make_ofi_rdma() -> Box<dyn distkv_fabric::Transport> {
    ofi("verbs", &std::env::var("DISTKV_TEST_RDMA_ADDRESS").expect("the address of an RDMA port"))
}

suite_for!(loopback, crate::suite::make_loopback, [], the_guard_decides);
suite_for!(tcp, crate::suite::make_tcp, [], the_guard_decides);
suite_for!(tcp_insecure, crate::suite::make_tcp_insecure, [], the_guard_decides);
suite_for!(shm, crate::suite::make_shm, []);
suite_for!(nccl, crate::suite::make_nccl, [], the_guard_decides);
suite_for!(ofi, crate::suite::make_ofi, [], the_guard_decides);
suite_for!(ofi_sockets, crate::suite::make_ofi_sockets, [], the_guard_decides);
suite_for!(verbs, crate::suite::rdma_devices::make_verbs, [], the_guard_decides);
suite_for!(
    ofi_rdma,
    crate::suite::make_ofi_rdma,
    [#[ignore = "needs an RDMA device: scripts/softroce brings one"]],
    the_guard_decides
);
suite_for!(
    rdma,
    crate::suite::rdma_devices::make_rdma,
    [#[ignore = "needs an RDMA device: scripts/softroce brings one"]],
    the_guard_decides
);
