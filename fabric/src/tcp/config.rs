//! Configuration of the tcp transport.

use std::time::Duration;

use crate::secure::Security;

#[derive(Clone, Debug)]
pub struct TcpConfig {
    /// Encryption and authentication; must match at both ends.
    pub security: Security,
    pub handshake_timeout: Duration,
    /// Maximum pending handshakes of incoming connections. Further connections wait, and evict the oldest once it has
    /// used 2% of its timeout.
    pub max_half_open: usize,
    /// Use io_uring if the kernel allows it.
    pub io_uring: bool,
    /// The `host:port` to advertise if peers cannot reach the bound address.
    pub advertise: Option<String>,
}

impl TcpConfig {
    /// The defaults: a 5 s handshake timeout, 64 pending handshakes, and io_uring if available.
    pub fn new(security: Security) -> Self {
        let handshake_timeout = Duration::from_secs(5);
        Self { security, handshake_timeout, max_half_open: 64, io_uring: true, advertise: None }
    }
}
