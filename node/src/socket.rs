//! Listening sockets. For Unix sockets: paths of any length, and permissions.

pub(crate) mod descriptors;
pub mod holder;

use std::fs::{File, Permissions, remove_file, set_permissions};
use std::io::Result;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tokio::net::UnixListener;
use tokio::net::{TcpListener, TcpSocket};

/// Binds a socket that is open to everybody who can access its directory. Replaces one that a killed process
/// has left, but no other file.
pub fn bind_for_all(path: &Path) -> Result<UnixListener> {
    if path.symlink_metadata().is_ok_and(|left| left.file_type().is_socket()) {
        remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    set_permissions(path, Permissions::from_mode(0o666))?;
    Ok(listener)
}

/// The path for binding and connecting a socket in the data directory. It leads through the open directory,
/// because the path of a Unix socket is limited to 107 bytes.
pub fn short_path(data: &Path, socket: &str) -> Result<(OwnedFd, PathBuf)> {
    let dir = File::options().read(true).custom_flags(libc::O_DIRECTORY | libc::O_PATH).open(data)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}/{socket}", dir.as_raw_fd()));
    Ok((dir.into(), path))
}

/// The address of a TCP socket; `None` for other sockets.
pub fn tcp_address(socket: &OwnedFd) -> Option<SocketAddr> {
    std::net::TcpListener::from(socket.try_clone().ok()?).local_addr().ok()
}

/// The path of a Unix socket; `None` for other sockets, or if its file is gone.
pub fn unix_path(socket: &OwnedFd) -> Option<PathBuf> {
    let address = std::os::unix::net::UnixListener::from(socket.try_clone().ok()?).local_addr().ok()?;
    address.as_pathname().filter(|path| path.exists()).map(Path::to_owned)
}

/// Listens on a TCP address. With `is_shared`, the next process can listen before this one ends.
pub fn listen_tcp(address: SocketAddr, is_shared: bool) -> std::io::Result<TcpListener> {
    /// Most connections that wait to be accepted.
    const BACKLOG: u32 = 2_048;
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(is_shared)?;
    socket.set_keepalive(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_socket_is_replaced() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("file");
        drop(bind_for_all(&path).unwrap());
        drop(bind_for_all(&path).unwrap());
        remove_file(&path).unwrap();
        std::fs::write(&path, "precious").unwrap();
        assert!(bind_for_all(&path).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"precious");
    }
}
