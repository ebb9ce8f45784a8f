//! The INIT handshake.

use super::abi::{MAJOR, MINOR, MINOR_MIN, REQUEST_EXTRA, SmallReply, cap};
use super::decode::{self, InitIn, Message};
use super::device::Device;
use bytes::Bytes;
use hfcache_base::limits::{FUSE_IO_MAX, Tuning};
use hfcache_base::{Error, Kind, Result};
use rustix::event::Timespec;
use rustix::io::Errno;

/// Capabilities to enable if the kernel offers them. Left out on purpose:
/// - `WRITEBACK_CACHE`: written bytes must reach the file system, because other nodes wait for them.
/// - `HANDLE_KILLPRIV`, the first version: it does not tell which writers may keep set-id bits.
/// - `AUTO_INVAL_DATA`: pages are kept or dropped by version, on open and by notifications. A changed mtime,
///   which our own writes cause, must not empty the page cache.
/// - `ASYNC_DIO`: the kernel would not drop pages that were read during a direct write (O_DIRECT with libaio
///   or io_uring), and would show the old bytes from then on. Dropping them before the reply could deadlock:
///   that waits for READs, which queue behind the writes. Reads of local copies are asynchronous without it.
/// - `EXPORT_SUPPORT`: NFS export would look up `.` and `..` by inode number.
/// - `NO_OPEN_SUPPORT`: every open and close matters here.
/// - `SECURITY_CTX`, `CREATE_SUPP_GROUP`: they add request extensions that nothing here needs.
///
/// Included, at a price:
/// - `HANDLE_KILLPRIV_V2`: clearing set-id bits and capabilities on write, truncate and clone becomes our
///   job. Without it the kernel asks for `security.capability` before *each* write.
/// - `DONT_MASK`: the namespace applies the umask, unless a default ACL replaces it.
const WANTED: u64 = cap::ASYNC_READ
    | cap::POSIX_LOCKS
    | cap::FLOCK_LOCKS
    | cap::ATOMIC_O_TRUNC
    | cap::BIG_WRITES
    | cap::DONT_MASK
    | cap::DO_READDIRPLUS
    | cap::READDIRPLUS_AUTO
    | cap::PARALLEL_DIROPS
    | cap::ABORT_ERROR
    | cap::MAX_PAGES
    | cap::CACHE_SYMLINKS
    | cap::HANDLE_KILLPRIV_V2
    | cap::SETXATTR_EXT
    | cap::INIT_EXT
    | cap::HAS_EXPIRE_ONLY
    | cap::DIRECT_IO_ALLOW_MMAP
    | cap::PASSTHROUGH
    | cap::HAS_RESEND;

/// The flags to add if the kernel checks permissions. It then asks for ACLs, and caches them as long as
/// attributes.
const WANTED_TO_CHECK: u64 = cap::POSIX_ACL;

/// The protocol version and the capabilities of an older kernel.
#[derive(Clone, Copy, Debug)]
pub struct OlderKernel(u32, u64);

impl OlderKernel {
    pub const LINUX_5_10: Self = Self(32, cap::HANDLE_KILLPRIV_V2 - 1);
    /// The protocol version and flags, as the headers of these kernels have them.
    pub const RHEL_8_9: Self = Self(34, 0xffff_ffff | cap::HAS_EXPIRE_ONLY);
    pub const RHEL_9_5: Self = Self(36, 0x5_ffff_ffff | cap::HAS_EXPIRE_ONLY);
}

/// The kernel may have at least so many background requests, such as read-ahead.
const BACKGROUND_MIN: u16 = 64;
/// The stacking depth for passthrough: the files must be on a file system that is not itself stacked on
/// another.
const STACK_DEPTH: u32 = 1;
/// The kernel sends the first request during `mount`.
const INIT_TIMEOUT: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Negotiated {
    pub(super) kernel_minor: u32,
    pub(super) flags: u64,
}

/// Large enough for any request.
pub(super) const fn buffer_len() -> usize {
    FUSE_IO_MAX as usize + REQUEST_EXTRA
}

/// Reads the kernel's INIT and replies. `checks`: the kernel checks permissions. `as_on`: ignores what
/// that kernel lacks.
pub(super) fn negotiate(device: &Device, checks: bool, as_on: Option<OlderKernel>) -> Result<Negotiated> {
    let mut buf = vec![0; buffer_len()];
    loop {
        match device.wait_ready(&INIT_TIMEOUT) {
            Ok(false) => return Err(Error::new(Kind::TimedOut, "the kernel sent no INIT request")),
            Ok(true) | Err(Errno::INTR) => {}
            Err(e) => return Err(Error::io(e.into()).context("wait for the INIT request")),
        }
        let len = match device.read(&mut buf) {
            Ok(len) => len,
            Err(Errno::INTR | Errno::AGAIN | Errno::NOENT) => continue,
            Err(e) => return Err(Error::io(e.into()).context("read the INIT request")),
        };
        let broken = |_| Error::new(Kind::Protocol, "the kernel's first request is not INIT");
        let whole = Bytes::copy_from_slice(&buf[..len]);
        let (header, body) = decode::header(&whole).map_err(broken)?;
        let Message::Init(mut offer) = decode::decode(&header, body, &whole, 0).map_err(broken)? else {
            return Err(broken(super::abi::Malformed));
        };
        if offer.major > MAJOR {
            // The kernel sends another INIT with this version.
            let mut out = SmallReply::default();
            out.u32(MAJOR);
            out.u32(MINOR);
            send(device, header.unique, 0, &out)?;
            continue;
        }
        if let Some(OlderKernel(minor, flags)) = as_on {
            offer.minor = offer.minor.min(minor);
            offer.flags &= flags;
        }
        return match agree(&offer, checks) {
            Ok((negotiated, out)) => {
                send(device, header.unique, 0, &out)?;
                Ok(negotiated)
            }
            Err(e) => {
                send(device, header.unique, libc::EPROTO, &SmallReply::default())?;
                Err(e)
            }
        };
    }
}

fn send(device: &Device, unique: u64, errno: i32, out: &SmallReply) -> Result<()> {
    let done = device.answer(unique, errno, &[out.as_slice()]);
    done.map_err(|e| Error::io(e.into()).context("reply to the INIT request"))
}

fn agree(offer: &InitIn, checks: bool) -> Result<(Negotiated, SmallReply)> {
    if offer.major != MAJOR || offer.minor < MINOR_MIN {
        let InitIn { major, minor, .. } = offer;
        let message = format!(
            "the kernel supports FUSE {major}.{minor}; hfcache needs {MAJOR}.{MINOR_MIN} (Linux 4.20) or newer"
        );
        return Err(Error::new(Kind::Version, message));
    }
    let flags = offer.flags & if checks { WANTED | WANTED_TO_CHECK } else { WANTED };
    let pages = FUSE_IO_MAX as usize / rustix::param::page_size();
    let mut out = SmallReply::default();
    out.u32(MAJOR);
    out.u32(MINOR.min(offer.minor));
    out.u32(offer.max_readahead);
    out.u32((flags & u64::from(u32::MAX)) as u32);
    let background = u16::try_from(Tuning::get().in_flight).unwrap_or(u16::MAX).max(BACKGROUND_MIN);
    out.u16(background);
    // From this many on, the kernel throttles.
    out.u16(background / 4 * 3);
    out.u32(FUSE_IO_MAX);
    // Time granularity in ns.
    out.u32(1);
    out.u16(u16::try_from(pages).unwrap_or(u16::MAX).max(1));
    out.u16(0);
    out.u32((flags >> 32) as u32);
    out.u32(STACK_DEPTH);
    for _ in 0..6 {
        out.u32(0);
    }
    Ok((Negotiated { kernel_minor: offer.minor, flags }, out))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(minor: u32, flags: u64) -> InitIn {
        InitIn { major: 7, minor, max_readahead: 131_072, flags }
    }

    #[test]
    fn speaks_no_newer_version_than_the_kernel_and_asks_for_nothing_it_lacks() {
        let (negotiated, out) = agree(&offer(32, cap::POSIX_LOCKS | 1 << 16), true).unwrap();
        assert_eq!(negotiated.flags, cap::POSIX_LOCKS);
        assert_eq!(out.as_slice().len(), 64);
        assert_eq!(out.as_slice()[4..8], 32_u32.to_ne_bytes());
        let (negotiated, out) = agree(&offer(99, u64::MAX), false).unwrap();
        assert_eq!((negotiated.flags, WANTED & cap::POSIX_ACL), (WANTED, 0));
        assert_eq!(out.as_slice()[4..8], MINOR.to_ne_bytes());
        assert_eq!(agree(&offer(99, u64::MAX), true).unwrap().0.flags, WANTED | cap::POSIX_ACL);
        assert_eq!(agree(&offer(27, u64::MAX), true).unwrap_err().kind(), Kind::Version);
    }
}
