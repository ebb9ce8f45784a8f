//! Who is at the other end of a connection, and whether they are still there.

use crate::access::User;
use std::io::{Error, Result};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use tokio::net::{TcpStream, UnixStream};

/// Makes a silent connection fail within a minute if the client's machine is gone.
pub(crate) fn keep_alive(stream: &TcpStream) -> Result<()> {
    let options: [(_, _, libc::c_int); 4] = [
        (libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1),
        (libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, 30),
        (libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, 5),
        (libc::IPPROTO_TCP, libc::TCP_KEEPCNT, 6),
    ];
    for (level, name, value) in options {
        let len = size_of_val(&value) as libc::socklen_t;
        // SAFETY: `value` has `len` bytes, and the kernel only reads them.
        if unsafe { libc::setsockopt(stream.as_raw_fd(), level, name, (&raw const value).cast(), len) } != 0 {
            return Err(Error::last_os_error());
        }
    }
    Ok(())
}

/// The process at the other end of a Unix socket.
pub fn of_unix(stream: &UnixStream) -> Result<User> {
    let peer = stream.peer_cred()?;
    let mut gids = vec![peer.gid()];
    gids.extend(groups(stream)?);
    Ok(User { uid: peer.uid(), gids })
}

/// The groups of the process at the other end, except its primary one.
fn groups(stream: &UnixStream) -> Result<Vec<u32>> {
    let mut groups = vec![0u32; 64];
    loop {
        let mut len = (groups.len() * size_of::<u32>()) as libc::socklen_t;
        // SAFETY: `groups` has room for `len` bytes, and the kernel writes no more than that.
        let done = unsafe {
            let buffer = groups.as_mut_ptr().cast();
            libc::getsockopt(stream.as_raw_fd(), libc::SOL_SOCKET, libc::SO_PEERGROUPS, buffer, &raw mut len)
        };
        let count = len as usize / size_of::<u32>();
        if done == 0 {
            groups.truncate(count);
            return Ok(groups);
        }
        let error = Error::last_os_error();
        if error.raw_os_error() != Some(libc::ERANGE) || count <= groups.len() {
            return Err(error);
        }
        groups.resize(count, 0);
    }
}

/// The user who opened the other end of a TCP connection within this machine, from the kernel's list of sockets. `None` for
/// other machines.
pub(crate) fn of_tcp(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    if !client.ip().to_canonical().is_loopback() && client.ip() != server.ip() {
        return None;
    }
    let tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"].map(std::fs::read_to_string);
    tables.iter().flatten().find_map(|table| owner(table, client, server))
}

/// The owner of the established connection from `local` to `remote`, in a table like `/proc/net/tcp`.
fn owner(table: &str, local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    let same = |text: &str, address: SocketAddr| {
        parse_address(text)
            .is_some_and(|(ip, port)| ip == address.ip().to_canonical() && port == address.port())
    };
    table.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, from, to, state, _, _, _, uid, _, inode, ..] = fields.as_slice() else { return None };
        // A socket that its process has closed has no inode, and seems to belong to root.
        let is_open = *state == "01" && *inode != "0";
        (is_open && same(from, local) && same(to, remote)).then(|| uid.parse().ok())?
    })
}

/// Parses `0100007F:21A2`: the words of the address are in the byte order of this machine.
fn parse_address(text: &str) -> Option<(std::net::IpAddr, u16)> {
    let (ip, port) = text.split_once(':')?;
    let word = |i: usize| u32::from_str_radix(ip.get(i * 8..(i + 1) * 8)?, 16).ok().map(u32::to_ne_bytes);
    let ip = match ip.len() {
        8 => std::net::IpAddr::from(word(0)?),
        32 => {
            let words = [word(0)?, word(1)?, word(2)?, word(3)?];
            let bytes: [u8; 16] = words.as_flattened().try_into().ok()?;
            std::net::IpAddr::from(bytes).to_canonical()
        }
        _ => return None,
    };
    Some((ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:21A2 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 100 1
   1: 0100007F:D431 0100007F:21A2 01 00000000:00000000 00:00000000 00000000  1003        0 200 1
   2: 0100007F:21A2 0100007F:D431 01 00000000:00000000 00:00000000 00000000     0        0 300 1
   3: 0100007F:D432 0100007F:21A2 04 00000000:00000000 00:00000000 00000000     0        0 0 1
   4: 0000000000000000FFFF00000100007F:D433 0000000000000000FFFF00000100007F:21A2 01 0:0 0:0 0 1004 0 400 1
";

    #[test]
    fn the_owner_of_a_connection_is_found() {
        let server: SocketAddr = "127.0.0.1:8610".parse().unwrap();
        let owner = |port: u16| owner(TABLE, SocketAddr::from(([127, 0, 0, 1], port)), server);
        assert_eq!(owner(0xD431), Some(1003));
        assert_eq!(owner(0xD432), None, "closed by its process");
        assert_eq!(owner(0xD433), Some(1004), "an IPv6 socket with an IPv4 address");
        assert_eq!(owner(0xD434), None);
        assert_eq!(of_tcp("10.0.0.7:5".parse().unwrap(), server), None);
    }

    #[test]
    fn the_kernel_lists_this_connection() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let table = std::fs::read_to_string("/proc/self/net/tcp").unwrap();
        // SAFETY: this has no preconditions.
        let me = unsafe { libc::getuid() };
        let found = owner(&table, stream.local_addr().unwrap(), stream.peer_addr().unwrap());
        assert_eq!(found, Some(me));
    }
}
