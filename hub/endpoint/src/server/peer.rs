//! Who is at the other end of a connection, and whether they are still there.

use hfcache_base::access::User;
use hfcache_cache::threads::compute;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};
use std::fs::File;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::net::{IpAddr, SocketAddr};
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

/// The owner and the inode of the other end of a TCP connection within this machine, from the kernel's list of
/// sockets. `None` for other machines.
pub(crate) async fn of_tcp(client: SocketAddr, server: SocketAddr) -> Option<(u32, u64)> {
    if !client.ip().to_canonical().is_loopback() && client.ip() != server.ip() {
        return None;
    }
    match ask_owner(client, server) {
        Ok(owner) => owner,
        // The tables take milliseconds to read, but need no kernel module.
        Err(_) => compute(move || read_owner(client, server)).await.ok()?,
    }
}

/// Looks up one connection with `sock_diag(7)`.
fn ask_owner(local: SocketAddr, remote: SocketAddr) -> Result<Option<(u32, u64)>> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const ESTABLISHED: u8 = 1;
    const HEADER: usize = 16;
    const REQUEST: u32 = 72;
    let octets = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let family = if local.ip().to_canonical().is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let request = [
        &REQUEST.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8],
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &(1u32 << ESTABLISHED).to_ne_bytes(),
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &octets(local),
        &octets(remote),
        // Any interface, and no cookie.
        &[0; 4],
        &[0xff; 8],
    ];
    let mut socket = File::from(socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        Some(netlink::SOCK_DIAG),
    )?);
    socket.write_all(&request.concat())?;
    let mut reply = [0; 512];
    let len = socket.read(&mut reply)?;
    if len < HEADER + 72 || reply[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return Err(ErrorKind::NotFound.into());
    }
    let number = |at: usize| u32::from_ne_bytes(std::array::from_fn(|byte| reply[HEADER + at + byte]));
    let state = reply[HEADER + 1];
    let uid = number(64);
    let inode = number(68);
    Ok((state == ESTABLISHED && inode != 0).then_some((uid, inode.into())))
}

fn read_owner(client: SocketAddr, server: SocketAddr) -> Option<(u32, u64)> {
    let tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"].map(std::fs::read_to_string);
    tables.iter().flatten().find_map(|table| socket_in(table, client, server))
}

/// The owner and the inode of the established connection from `local` to `remote`, in a table like
/// `/proc/net/tcp`.
pub fn socket_in(table: &str, local: SocketAddr, remote: SocketAddr) -> Option<(u32, u64)> {
    sockets_from(table, local).find(|(to, _)| is_address(to, remote)).map(|(_, found)| found)
}

/// The inode of the established connection from `local`, wherever it leads, unless there are several.
pub fn only_socket_from(table: &str, local: SocketAddr) -> Option<u64> {
    let mut all = sockets_from(table, local);
    let (_, (_, inode)) = all.next()?;
    if all.next().is_some() { None } else { Some(inode) }
}

/// Finds the open sockets of a local address in the kernel's table, each with its remote address, owner and
/// inode.
fn sockets_from(table: &str, local: SocketAddr) -> impl Iterator<Item = (&str, (u32, u64))> {
    table.lines().skip(1).filter_map(move |line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, from, to, state, _, _, _, uid, _, inode, ..] = fields[..] else { return None };
        // A socket that its process has closed has no inode, and seems to belong to root.
        let is_open = state == "01" && inode != "0";
        if !is_open || !is_address(from, local) {
            return None;
        }
        Some((to, (uid.parse().ok()?, inode.parse().ok()?)))
    })
}

fn is_address(text: &str, address: SocketAddr) -> bool {
    parse_address(text).is_some_and(|(ip, port)| ip == address.ip().to_canonical() && port == address.port())
}

/// Parses `0100007F:21A2`: the words of the address are in the byte order of this machine.
fn parse_address(text: &str) -> Option<(IpAddr, u16)> {
    let (ip, port) = text.split_once(':')?;
    let word = |i: usize| u32::from_str_radix(ip.get(i * 8..(i + 1) * 8)?, 16).ok().map(u32::to_ne_bytes);
    let ip = match ip.len() {
        8 => IpAddr::from(word(0)?),
        32 => {
            let words = [word(0)?, word(1)?, word(2)?, word(3)?];
            let bytes: [u8; 16] = words.as_flattened().try_into().ok()?;
            IpAddr::from(bytes).to_canonical()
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

    #[tokio::test]
    async fn the_owner_of_a_connection_is_found() {
        let server: SocketAddr = "127.0.0.1:8610".parse().unwrap();
        let owner = |port: u16| Some(socket_in(TABLE, SocketAddr::from(([127, 0, 0, 1], port)), server)?.0);
        assert_eq!(owner(0xD431), Some(1003));
        assert_eq!(owner(0xD432), None, "closed by its process");
        assert_eq!(owner(0xD433), Some(1004), "an IPv6 socket with an IPv4 address");
        assert_eq!(owner(0xD434), None);
        let from = SocketAddr::from(([127, 0, 0, 1], 0xD431));
        assert_eq!(only_socket_from(TABLE, from), Some(200));
        assert_eq!(only_socket_from(&TABLE.replace("D433", "D431"), from), None, "two share the port");
        assert_eq!(of_tcp("10.0.0.7:5".parse().unwrap(), server).await, None);
    }

    #[tokio::test]
    async fn the_kernel_lists_this_connection() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = std::net::TcpStream::connect(server).unwrap();
        let client = stream.local_addr().unwrap();
        let me = Some((rustix::process::getuid().as_raw(), rustix::fs::fstat(&stream).unwrap().st_ino));
        assert_eq!((ask_owner(client, server).unwrap(), read_owner(client, server)), (me, me));
        assert_eq!(of_tcp(server, "127.0.0.1:1".parse().unwrap()).await, None, "a listener is no connection");
        drop(stream);
        assert_eq!(of_tcp(client, server).await, None);
    }
}
