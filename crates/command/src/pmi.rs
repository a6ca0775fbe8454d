//! Minimal PMI-1 client for distributing rank 0's address. Hydra (MPICH, Intel MPI) and Flux give each rank a socket on
//! which requests and replies are lines of `key=value` words.
#![allow(unsafe_code)]

use std::io::{BufRead, BufReader, Error, ErrorKind, Result, Write};
use std::os::fd::FromRawFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Timeout for every PMI reply except the barrier's.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Key under which rank 0 publishes its address.
const KEY: &str = "distkv-rank-0";

/// A connection to the launcher's PMI server.
#[derive(Debug)]
pub struct Pmi {
    socket: BufReader<UnixStream>,
    job: String,
}

impl Pmi {
    /// Connects through `PMI_FD`; `None` if the launcher offers no PMI-1. Call at most once: it takes over the socket.
    pub fn of_launcher() -> Option<Self> {
        let number = std::env::var("PMI_FD").ok()?.parse().ok().filter(|number| *number > 2)?;
        let name = std::fs::read_link(format!("/proc/self/fd/{number}")).ok()?;
        name.to_str()?.strip_prefix("socket:")?;
        // SAFETY: the descriptor is an open socket (checked above), `PMI_FD` hands it to this process, and nothing else
        // in the process reads that variable.
        let socket = unsafe { UnixStream::from_raw_fd(number) };
        Self::handshake(socket).inspect_err(|error| tracing::debug!(%error, "PMI_FD does not speak PMI-1")).ok()
    }

    fn handshake(socket: UnixStream) -> Result<Self> {
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        let mut pmi = Self { socket: BufReader::new(socket), job: String::new() };
        pmi.request("init pmi_version=1 pmi_subversion=1", "response_to_init")?;
        pmi.job = pmi.request("get_my_kvsname", "my_kvsname")?.field("kvsname")?;
        Ok(pmi)
    }

    /// The job's name, unique within the launcher.
    pub fn job(&self) -> &str {
        &self.job
    }

    /// Waits for all ranks and returns rank 0's address. Only rank 0 passes `address`.
    pub fn exchange_address(mut self, address: Option<&str>) -> Result<String> {
        if let Some(address) = address {
            self.request(&format!("put kvsname={} key={KEY} value={address}", self.job), "put_result")?;
        }
        self.socket.get_ref().set_read_timeout(None)?;
        self.request("barrier_in", "barrier_out")?;
        self.socket.get_ref().set_read_timeout(Some(REPLY_TIMEOUT))?;
        let found = self.request(&format!("get kvsname={} key={KEY}", self.job), "get_result")?.field("value")?;
        // Without `finalize`, the launcher would treat this process's exit as a crash.
        self.request("finalize", "finalize_ack")?;
        Ok(found)
    }

    fn request(&mut self, command: &str, expected: &str) -> Result<Reply> {
        self.socket.get_mut().write_all(format!("cmd={command}\n").as_bytes())?;
        let mut line = String::new();
        self.socket.read_line(&mut line)?;
        let reply = Reply(line.trim_end().to_string());
        let failed = reply.field("rc").is_ok_and(|code| code != "0");
        if failed || reply.field("cmd")? != expected { Err(reply.error(command)) } else { Ok(reply) }
    }
}

/// One reply line from the PMI server.
struct Reply(String);

impl Reply {
    fn field(&self, key: &str) -> Result<String> {
        let found = self.0.split(' ').find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
        found.map(str::to_string).ok_or_else(|| self.error(key))
    }

    fn error(&self, what: &str) -> Error {
        Error::new(ErrorKind::InvalidData, format!("unexpected PMI reply {:?} for {what}", self.0))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Barrier, Mutex};
    use std::thread;

    use super::*;

    /// Mock PMI server for one rank.
    fn launcher(socket: UnixStream, all: &Barrier, kept: &Mutex<String>) {
        let lines = BufReader::new(socket.try_clone().unwrap()).lines().map_while(Result::ok);
        let mut socket = socket;
        for line in lines {
            let reply = match line.split(' ').next().unwrap() {
                "cmd=init" => "cmd=response_to_init pmi_version=1 pmi_subversion=1 rc=0".into(),
                "cmd=get_my_kvsname" => "cmd=my_kvsname kvsname=kvs_7_0".into(),
                "cmd=put" => {
                    *kept.lock().unwrap() = line.rsplit_once("value=").unwrap().1.to_string();
                    "cmd=put_result rc=0 msg=success".into()
                }
                "cmd=barrier_in" => {
                    all.wait();
                    "cmd=barrier_out".into()
                }
                "cmd=get" => format!("cmd=get_result rc=0 msg=success value={}", kept.lock().unwrap()),
                "cmd=finalize" => "cmd=finalize_ack".into(),
                other => panic!("{other}"),
            };
            writeln!(socket, "{reply}").unwrap();
        }
    }

    #[test]
    fn all_ranks_receive_the_address_of_rank_0() {
        let all = Arc::new(Barrier::new(3));
        let kept = Arc::new(Mutex::new(String::new()));
        let ranks: Vec<_> = (0..3)
            .map(|rank| {
                let (client, server) = UnixStream::pair().unwrap();
                let all = all.clone();
                let kept = kept.clone();
                thread::spawn(move || launcher(server, &all, &kept));
                thread::spawn(move || {
                    let pmi = Pmi::handshake(client).unwrap();
                    assert_eq!(pmi.job(), "kvs_7_0");
                    pmi.exchange_address((rank == 0).then_some("10.0.0.1:7946")).unwrap()
                })
            })
            .collect();
        for rank in ranks {
            assert_eq!(rank.join().unwrap(), "10.0.0.1:7946");
        }
    }

    #[test]
    fn a_malformed_reply_is_an_error() {
        for reply in ["cmd=response_to_init rc=-1\n", "cmd=response-to-init;rc=0;\n", "\n", ""] {
            let (client, mut server) = UnixStream::pair().unwrap();
            server.write_all(reply.as_bytes()).unwrap();
            server.shutdown(std::net::Shutdown::Write).unwrap();
            assert!(Pmi::handshake(client).is_err(), "{reply:?}");
        }
    }
}
