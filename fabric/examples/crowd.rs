//! Measures the time for a tcp hub to receive from many peers, with and without io_uring batching.
//!
//! Each peer posts one 64-byte message, then the hub polls until it has received them all; only the polling is timed.
//! The cost of an idle poll is measured too.

use std::time::{Duration, Instant};

use distkv_fabric::secure::Security;
use distkv_fabric::tcp::{TcpConfig, TcpTransport};
use distkv_fabric::{Event, Transport};

fn bind(io_uring: bool) -> TcpTransport {
    let config = TcpConfig { io_uring, ..TcpConfig::new(Security::Insecure) };
    TcpTransport::bind(([127, 0, 0, 1], 0).into(), config).expect("cannot bind")
}

fn main() {
    println!(
        "{:>6} {:>24} {:>24}   µs, min of 300 rounds",
        "peers", "received (plain, uring)", "empty poll (plain, uring)"
    );
    for peers in [1, 4, 8, 16, 64, 256] {
        let [plain, uring] = [false, true].map(|io_uring| round(peers, io_uring));
        println!("{peers:>6} {:>12.2} {:>11.2} {:>12.3} {:>11.3}", plain.0, uring.0, plain.1, uring.1);
    }
}

fn round(peers: usize, io_uring: bool) -> (f64, f64) {
    let mut hub = bind(io_uring);
    let mut client = bind(false);
    let to_hub: Vec<_> = (0..peers).map(|_| client.connect(&hub.address(), b"").expect("cannot connect")).collect();
    let mut connected = 0;
    while connected < peers {
        client
            .poll(&mut |event| connected += usize::from(matches!(event, Event::Connected { .. })))
            .expect("client poll failed");
        hub.poll(&mut |_| {}).expect("hub poll failed");
    }
    let mut all = Duration::MAX;
    let mut empty = Duration::MAX;
    for _ in 0..300 {
        for peer in &to_hub {
            client.send(*peer, &[7; 64]).expect("cannot send");
        }
        let mut received = 0;
        let start = Instant::now();
        while received < peers {
            hub.poll(&mut |event| received += usize::from(matches!(event, Event::Message { .. })))
                .expect("hub poll failed");
        }
        all = all.min(start.elapsed());
        let start = Instant::now();
        hub.poll(&mut |_| {}).expect("hub poll failed");
        empty = empty.min(start.elapsed());
    }
    (all.as_secs_f64() * 1e6, empty.as_secs_f64() * 1e6)
}
