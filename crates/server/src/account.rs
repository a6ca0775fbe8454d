//! Finds the account of a client on this host.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use tokio::sync::OnceCell;

/// The kernel reports this for any account that the reader's user namespace does not map.
const UNMAPPED: u32 = 65534;

/// The client of a connection to a Unix socket or to a listener on the loopback interface.
#[derive(Clone)]
pub(super) enum LocalClient {
    Unix { uid: u32 },
    Tcp { client: SocketAddr, server: SocketAddr, uid: Arc<OnceCell<Option<u32>>> },
}

impl LocalClient {
    /// True for root and for the node's own account, and false if the account cannot be determined.
    pub(super) async fn is_owner(&self) -> bool {
        let uid = match self {
            Self::Unix { uid } => Some(*uid),
            &Self::Tcp { client, server, ref uid } => *uid.get_or_init(|| find_uid(client, server)).await,
        };
        // Only the initial namespace maps all accounts.
        let maps_all = || std::fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| map.contains("4294967295"));
        uid.is_some_and(|uid| uid == 0 || uid == rustix::process::geteuid().as_raw() && (uid != UNMAPPED || maps_all()))
    }
}

/// The owner of the socket that is connected from `client` to `server`.
async fn find_uid(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let socket = match ask_kernel(client, server) {
        Ok(socket) => socket,
        // Sandboxes and small kernels lack that interface, and may report that like a closed connection. Reading the table
        // takes milliseconds.
        Err(_) => tokio::task::spawn_blocking(move || read_table(client, server)).await.ok()??,
    };
    // A socket that its process has closed has no inode, and seems to be root's.
    (socket.inode != 0).then_some(socket.uid)
}

#[derive(Debug, PartialEq)]
struct Socket {
    uid: u32,
    inode: u64,
}

/// One `inet_diag_req_v2` and its reply; see sock_diag(7).
fn ask_kernel(client: SocketAddr, server: SocketAddr) -> io::Result<Socket> {
    const BY_FAMILY: [u8; 2] = 20u16.to_ne_bytes();
    const REQUEST: [u8; 2] = 1u16.to_ne_bytes();
    const TCP: u8 = 6;
    let family = if client.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let ports = [client.port().to_be_bytes(), server.port().to_be_bytes()].concat();
    let mut request = [&72u32.to_ne_bytes()[..], &BY_FAMILY, &REQUEST, &[0; 8]].concat();
    // In any state.
    request.extend([&[family.as_raw() as u8, TCP, 0, 0][..], &[0xff; 4], &ports].concat());
    for end in [client, server] {
        request.extend(octets(end.ip()).into_iter().chain(std::iter::repeat(0)).take(16));
    }
    // On any interface, and with any cookie.
    request.extend([[0; 4], [0xff; 4], [0xff; 4]].concat());

    let kind = SocketType::DGRAM;
    let protocol = Some(netlink::SOCK_DIAG);
    let channel = rustix::net::socket_with(AddressFamily::NETLINK, kind, SocketFlags::CLOEXEC, protocol)?;
    rustix::net::send(&channel, &request, SendFlags::empty())?;
    let mut reply = [0; 88];
    // The kernel replies before `send` returns.
    let (length, _) = rustix::net::recv(&channel, &mut reply[..], RecvFlags::DONTWAIT)?;
    // If the connection is gone, the reply is an error, or describes a listener on the client's port.
    if length < reply.len() || reply[4..6] != BY_FAMILY || reply[20..24] != ports {
        return Err(io::ErrorKind::NotFound.into());
    }
    let word = |at: usize| bytemuck::pod_read_unaligned::<u32>(&reply[at..at + 4]);
    Ok(Socket { uid: word(80), inode: word(84).into() })
}

fn read_table(client: SocketAddr, server: SocketAddr) -> Option<Socket> {
    let find = |table: &str, convert: fn(IpAddr) -> IpAddr| {
        let ends = [client, server].map(|end| {
            let bytes = octets(convert(end.ip()));
            let words = bytes.chunks(4).map(|word| format!("{:08X}", bytemuck::pod_read_unaligned::<u32>(word)));
            format!("{}:{:04X}", String::from_iter(words), end.port())
        });
        let text = std::fs::read_to_string(table).ok()?;
        let mut rows = text.lines().map(|line| Vec::from_iter(line.split_whitespace()));
        let row = rows.find(|row| row.len() > 9 && row[1..3] == ends)?;
        Some(Socket { uid: row[7].parse().ok()?, inode: row[9].parse().ok()? })
    };
    // An IPv6 socket can connect to an IPv4 address, as Java's do.
    let mapped = |ip| if let IpAddr::V4(ip) = ip { ip.to_ipv6_mapped().into() } else { ip };
    find("/proc/net/tcp", |ip| ip).or_else(|| find("/proc/net/tcp6", mapped))
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn a_client_has_an_account_only_while_its_socket_is_open() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert_eq!(find_uid(client, server).await, Some(rustix::process::geteuid().as_raw()));
        assert_eq!(Some(ask_kernel(client, server).unwrap()), read_table(client, server));
        drop(stream);
        assert_eq!(find_uid(client, server).await, None);
        // No such connection exists, but a listener has the client's port.
        assert_eq!(find_uid(server, "127.0.0.9:9".parse().unwrap()).await, None);
    }
}
