//! A man-in-the-middle TCP proxy for handshake and tampering tests.

use std::io::{ErrorKind, Read, Write as _};
use std::net::{TcpListener, TcpStream};

use distkv_fabric::Address;

/// Forwards one connection, records its traffic, and can flip one bit. Side 0 is the client; side 1 is the server.
pub struct Proxy {
    listener: TcpListener,
    /// The server's address, as `scheme://host:port`.
    to: String,
    ends: Option<[TcpStream; 2]>,
    /// The bytes that each side has sent.
    pub captured: [Vec<u8>; 2],
    /// `(side, offset)` of the byte whose lowest bit is flipped in transit.
    pub flip: Option<(usize, usize)>,
    /// Maximum bytes forwarded per direction in one call of `forward`.
    pub chunk: usize,
}

impl Proxy {
    pub fn to(to: &Address) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        listener.set_nonblocking(true).unwrap();
        Self { listener, to: to.0.clone(), ends: None, captured: [Vec::new(), Vec::new()], flip: None, chunk: 1 << 16 }
    }

    pub fn address(&self) -> Address {
        let (scheme, _) = self.to.split_once("://").unwrap();
        Address(format!("{scheme}://{}", self.listener.local_addr().unwrap()))
    }

    pub fn forward(&mut self) {
        if self.ends.is_none() {
            let Ok((client, _)) = self.listener.accept() else { return };
            let server = TcpStream::connect(self.to.split_once("://").unwrap().1).unwrap();
            for end in [&client, &server] {
                end.set_nonblocking(true).unwrap();
                end.set_nodelay(true).unwrap();
            }
            self.ends = Some([client, server]);
        }
        let Some(ends) = &mut self.ends else { return };
        for side in 0..2 {
            let mut bytes = vec![0; self.chunk];
            let got = match ends[side].read(&mut bytes) {
                Ok(0) => {
                    let _ = ends[1 - side].shutdown(std::net::Shutdown::Both);
                    continue;
                }
                Ok(got) => got,
                Err(_) => continue,
            };
            let bytes = &mut bytes[..got];
            let start = self.captured[side].len();
            self.captured[side].extend_from_slice(bytes);
            if let Some((flip_side, at)) = self.flip
                && flip_side == side
                && (start..start + got).contains(&at)
            {
                bytes[at - start] ^= 1;
            }
            let mut sent = 0;
            while sent < got {
                match ends[1 - side].write(&bytes[sent..]) {
                    Ok(n) => sent += n,
                    Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                    Err(_) => return,
                }
            }
        }
    }
}
