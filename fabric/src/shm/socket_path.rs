//! The path of the listening socket, in a directory that only the current user can access.

use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

use crate::key::Token;
use crate::{Error, Result};

/// Returns a new socket path under the first usable directory of `$XDG_RUNTIME_DIR`, `/dev/shm` and `/tmp`.
pub(super) fn generate() -> Result<PathBuf> {
    let runtime = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let candidates = runtime.into_iter().chain(["/dev/shm", "/tmp"].map(PathBuf::from));
    let mut last_error = None;
    for base in candidates.filter(|base| base.is_absolute() && base.is_dir()) {
        match private_dir(&base) {
            Ok(dir) => {
                remove_stale_sockets(&dir);
                let name: String = Token::random()?.0[..8].iter().map(|byte| format!("{byte:02x}")).collect();
                return Ok(dir.join(format!("{name}.sock")));
            }
            Err(e) => last_error = Some(e),
        }
    }
    Err(last_error
        .unwrap_or_else(|| Error::os("finding a socket directory", "set XDG_RUNTIME_DIR to a directory you own")))
}

/// Returns the user's private directory in `base`, creating it if necessary.
fn private_dir(base: &Path) -> Result<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let dir = base.join(format!("distkv-{user}"));
    match std::fs::DirBuilder::new().mode(0o700).create(&dir) {
        Ok(()) => {}
        Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => {}
        Err(e) => return Err(Error::os("creating the socket directory", e)),
    }
    // In a shared location such as /tmp, another user may have created the directory first.
    let found = std::fs::symlink_metadata(&dir).map_err(|e| Error::os("checking the socket directory", e))?;
    if !found.is_dir() || found.uid() != user || found.mode() & 0o077 != 0 {
        let why = format!("{} must be a directory owned by this user with mode 0700", dir.display());
        return Err(Error::os("checking the socket directory", why));
    }
    Ok(dir)
}

/// Removes the sockets of dead processes. A socket gets its `.sock` name only after `listen`, so `ECONNREFUSED` means
/// that it is stale.
fn remove_stale_sockets(dir: &Path) {
    let Ok(entries) = std::fs::read_dir(dir) else { return };
    for path in entries.flatten().map(|entry| entry.path()) {
        if path.extension().is_some_and(|ext| ext == "sock") {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let Ok(probe) = rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None) else {
                return;
            };
            let Ok(address) = SocketAddrUnix::new(&path) else { continue };
            if rustix::net::connect(&probe, &address) == Err(rustix::io::Errno::CONNREFUSED) {
                let _ = std::fs::remove_file(&path);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_accessible_to_others_is_rejected() {
        let base = tempfile::tempdir().unwrap();
        let dir = private_dir(base.path()).unwrap();
        assert!(private_dir(base.path()).is_ok(), "an existing directory is reused");
        std::fs::set_permissions(&dir, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        assert!(private_dir(base.path()).is_err());
    }

    #[test]
    fn only_stale_sockets_are_removed() {
        let base = tempfile::tempdir().unwrap();
        let path = |name: &str| base.path().join(name);
        let listen = |name: &str| super::super::socket::listen(&path(name)).unwrap();
        drop(listen("dead.sock"));
        let _alive = listen("alive.sock");
        std::fs::write(path("else"), "not ours").unwrap();
        remove_stale_sockets(base.path());
        let mut left: Vec<_> = std::fs::read_dir(base.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
        left.sort();
        assert_eq!(left, ["alive.sock", "else"]);
    }
}
