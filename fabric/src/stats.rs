//! Counters of incoming connections, failed handshakes and protocol violations.

use std::collections::HashSet;

use crate::Error;
use crate::secure::Refused;

/// Counters since a transport was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Incoming connections, including those whose handshake failed.
    pub accepted: u64,
    /// Connections closed for a protocol violation, during the handshake or later. Includes the next four counters.
    pub protocol_errors: u64,
    /// Peers that spoke a different protocol.
    pub foreign: u64,
    /// Peers with a different protocol version, transport or encryption setting.
    pub mismatched: u64,
    /// Peers with a different cluster key.
    pub wrong_key: u64,
    /// Records that failed authentication because they were modified or replayed.
    pub tampered: u64,
    /// Handshakes that timed out.
    pub timeouts: u64,
    /// Incoming connections that ended during the handshake: closed by the peer, timed out or evicted.
    pub half_open_dropped: u64,
}

/// Maximum number of distinct causes of closed connections that are logged.
const MAX_LOGGED_CAUSES: usize = 64;

/// A transport's connection counters, and the failure causes that have already been logged.
#[derive(Default)]
pub(crate) struct Incidents {
    pub stats: Stats,
    logged: HashSet<String>,
}

impl Incidents {
    /// Records a closed connection. `handshake` is true if it was incoming and its handshake was pending.
    pub fn ended(&mut self, transport: &str, reason: &Error, handshake: bool) {
        match reason {
            Error::Protocol(cause) => self.protocol(transport, cause),
            Error::Refused(refused) => self.refused(transport, *refused),
            _ => {}
        }
        self.stats.half_open_dropped += u64::from(handshake);
    }

    /// Records a protocol violation. Each cause is logged only once, so that a remote host cannot flood the log.
    pub fn protocol(&mut self, transport: &str, cause: &str) {
        self.stats.protocol_errors += 1;
        self.log(transport, cause);
    }

    /// Records a peer that the handshake or the record layer rejected.
    pub fn refused(&mut self, transport: &str, refused: Refused) {
        let stats = &mut self.stats;
        let class = match refused {
            Refused::Foreign => &mut stats.foreign,
            Refused::Version | Refused::Insecure | Refused::Sealed | Refused::Purpose => &mut stats.mismatched,
            Refused::Key => &mut stats.wrong_key,
            Refused::Tampered => &mut stats.tampered,
            Refused::Protocol(cause) => return self.protocol(transport, cause),
            // Local failures are not protocol violations.
            Refused::Exhausted | Refused::Random | Refused::Closed => return self.log(transport, &refused.to_string()),
        };
        *class += 1;
        self.protocol(transport, &refused.to_string());
    }

    fn log(&mut self, transport: &str, cause: &str) {
        if self.logged.len() < MAX_LOGGED_CAUSES && self.logged.insert(cause.to_owned()) {
            tracing::warn!(transport, cause, "closed a connection; further occurrences of this cause are not logged");
        }
    }
}
