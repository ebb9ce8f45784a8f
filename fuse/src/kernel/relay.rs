//! Notifications that another process sends for this one.
//!
//! Some notifications wait for a lock in the kernel. A program may hold that lock while it waits for an
//! answer of this process. If this process is killed at that moment, the kernel does not let it end, so no
//! other one can take its place and answer. But if a helper process waits for the lock, this one only waits
//! for a socket, and can end at any time.

use super::device::Device;
use hfcache_base::{Error, InodeId, Result};
use parking_lot::Mutex;
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socketpair};
use std::os::fd::OwnedFd;

/// One for each thread that sends such notifications.
const SOCKETS: usize = 5;
/// A code, and a notification with the longest name.
const MESSAGE_MAX: usize = 512;
/// The code for [`Device::extend`], followed by the inode and the size. The kernel's own codes are positive.
const EXTEND: i32 = -1;

/// The sockets to the helper, if there is one.
#[derive(Debug, Default)]
pub(super) struct Relay(Mutex<Vec<OwnedFd>>);

impl Relay {
    pub(super) fn connect(&self, sockets: Vec<OwnedFd>) {
        *self.0.lock() = sockets;
    }

    /// Makes the helper send a notification. `None` if there is no helper.
    pub(super) fn notice(&self, code: i32, body: &[u8]) -> Option<Result<(), Errno>> {
        loop {
            let socket = self.0.lock().pop()?;
            // A socket that fails is dropped: the helper is gone.
            if let Ok(sent) = ask(&socket, code, body) {
                self.0.lock().push(socket);
                return Some(sent);
            }
        }
    }

    /// Makes the helper extend a file. `None` if there is no helper that can.
    pub(super) fn extend(&self, ino: InodeId, size: u64) -> Option<Result<(), Errno>> {
        let sent = self.notice(EXTEND, [ino.0, size].map(u64::to_ne_bytes).as_flattened());
        // The helper may be of an earlier release. One that lacks this code passes it to the kernel, which rejects it.
        sent.filter(|sent| *sent != Err(Errno::INVAL))
    }
}

fn ask(socket: &OwnedFd, code: i32, body: &[u8]) -> Result<Result<(), Errno>, Errno> {
    let message = [&code.to_ne_bytes(), body].concat();
    retry_on_intr(|| send(socket, &message, SendFlags::NOSIGNAL))?;
    let mut errno = [0; 4];
    let (len, _) = retry_on_intr(|| recv(socket, &mut errno, RecvFlags::empty()))?;
    match i32::from_ne_bytes(errno) {
        _ if len != errno.len() => Err(Errno::PIPE),
        0 => Ok(Ok(())),
        errno => Ok(Err(Errno::from_raw_os_error(errno))),
    }
}

/// New sockets between a process and its helper.
pub fn sockets() -> Result<(Vec<OwnedFd>, Vec<OwnedFd>)> {
    let pair = || socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None);
    let pairs: Result<_, Errno> = (0..SOCKETS).map(|_| pair()).collect();
    pairs.map_err(|e| Error::io(e.into()).context("create a socket"))
}

/// Sends the notifications that arrive at one socket, until the other process has ended. Runs in the helper.
/// `device` is a descriptor of `/dev/fuse` from that process.
pub fn serve(socket: &OwnedFd, device: OwnedFd) {
    let device = Device::from_fd(device);
    let mut message = [0; MESSAGE_MAX];
    while let Ok((len, _)) = retry_on_intr(|| recv(socket, &mut message, RecvFlags::empty()))
        && let Some((code, body)) = message[..len].split_first_chunk()
    {
        let sent = match (i32::from_ne_bytes(*code), body.as_chunks()) {
            (EXTEND, ([ino, size], [])) => {
                device.extend(InodeId(u64::from_ne_bytes(*ino)), u64::from_ne_bytes(*size))
            }
            (code, _) => device.notice(code, body),
        };
        let errno = sent.map_or_else(Errno::raw_os_error, |()| 0);
        // The other process may have ended.
        let _gone = retry_on_intr(|| send(socket, &errno.to_ne_bytes(), SendFlags::NOSIGNAL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::abi::{OUT_HEADER, notice};
    use rustix::fs::{MemfdFlags, memfd_create};
    use std::io::{Read, Seek};

    /// Asks a helper to extend inode 7 to 4,097 bytes.
    fn extend_with(helper: impl FnOnce(&OwnedFd) + Send) -> Option<Result<(), Errno>> {
        let (mut ours, mut theirs) = sockets().unwrap();
        let ours = ours.pop().unwrap();
        let theirs = theirs.pop().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || helper(&theirs));
            Relay(Mutex::new(vec![ours])).extend(InodeId(7), 4097)
        })
    }

    #[test]
    fn the_helper_extends_a_file_without_storing_a_byte() {
        let mut written = std::fs::File::from(memfd_create("device", MemfdFlags::CLOEXEC).unwrap());
        let device = written.try_clone().unwrap().into();
        assert_eq!(extend_with(|socket| serve(socket, device)), Some(Ok(())));

        let mut message = Vec::new();
        written.rewind().unwrap();
        written.read_to_end(&mut message).unwrap();
        assert_eq!(message[4..8], notice::STORE.to_ne_bytes());
        let store = [&7u64.to_ne_bytes()[..], &4096u64.to_ne_bytes(), &1u32.to_ne_bytes(), &[0; 4]].concat();
        assert_eq!(message[OUT_HEADER..], store);
    }

    #[test]
    fn an_older_helper_leaves_extending_to_the_caller() {
        let older = |socket: &OwnedFd| {
            recv(socket, &mut [0; MESSAGE_MAX], RecvFlags::empty()).unwrap();
            send(socket, &libc::EINVAL.to_ne_bytes(), SendFlags::NOSIGNAL).unwrap();
        };
        assert_eq!(extend_with(older), None);
    }
}
