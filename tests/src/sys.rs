//! System calls that std does not offer, wrapped so that tests need no `unsafe`.

pub mod listing;
pub mod mounts;
pub mod wall_clock;
pub mod xattr;

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::ops::{Deref, DerefMut};
use std::os::fd::{AsRawFd, IntoRawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn path_arg(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(|_| io::ErrorKind::InvalidInput.into())
}

pub fn is_root() -> bool {
    // SAFETY: no arguments, no side effects.
    unsafe { libc::geteuid() == 0 }
}

pub fn uid() -> u32 {
    // SAFETY: no arguments, no side effects.
    unsafe { libc::geteuid() }
}

pub fn kill(pid: u32, signal: i32) -> io::Result<()> {
    let pid = libc::pid_t::try_from(pid).map_err(|_| io::ErrorKind::InvalidInput)?;
    assert!(pid > 1, "refuse to signal a group or init");
    // SAFETY: no memory is passed.
    check(unsafe { libc::kill(pid, signal) })
}

/// Makes the kernel forget the content of a file that it need not write.
pub fn drop_cached(file: &File) -> io::Result<()> {
    // SAFETY: no memory is passed.
    match unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) } {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}

/// Detaches a mount, even if its server is dead.
pub fn umount_lazy(path: &Path) -> io::Result<()> {
    unmount(path, libc::MNT_DETACH)
}

/// Detaches a mount, and whatever waits for the server fails. Ends all mounts of the same file system.
pub fn umount_by_force(path: &Path) -> io::Result<()> {
    unmount(path, libc::MNT_DETACH | libc::MNT_FORCE)
}

fn unmount(path: &Path, flags: libc::c_int) -> io::Result<()> {
    let path = path_arg(path)?;
    // SAFETY: the string outlives the call.
    check(unsafe { libc::umount2(path.as_ptr(), flags | libc::UMOUNT_NOFOLLOW) })
}

/// Mounts a tmpfs of at most `size` bytes: the cheapest disk that can be full.
pub fn mount_tmpfs(at: &Path, size: u64) -> io::Result<()> {
    let at = path_arg(at)?;
    let options = CString::new(format!("size={size},mode=0755")).map_err(|_| io::ErrorKind::InvalidInput)?;
    // SAFETY: all strings outlive the call.
    check(unsafe {
        libc::mount(c"hfcache-test-disk".as_ptr(), at.as_ptr(), c"tmpfs".as_ptr(), 0, options.as_ptr().cast())
    })
}

/// Mounts an ext4 of `size` bytes, from an image file next to `at`.
pub fn mount_ext4(at: &Path, size: u64) -> io::Result<()> {
    let image = at.with_extension("ext4");
    std::fs::File::create_new(&image)?.set_len(size)?;
    for (program, args) in [("mkfs.ext4", ["-q", "-m", "0"].as_slice()), ("mount", &["-o", "loop"])] {
        let mut command = std::process::Command::new(program);
        command.args(args).arg(&image);
        if program == "mount" {
            command.arg(at);
        }
        let output = command.output()?;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()));
        }
    }
    Ok(())
}

/// Lets an ext4 or XFS fail as if its disk had died, until it is mounted again.
pub fn shut_down(at: &Path) -> io::Result<()> {
    // EXT4_IOC_SHUTDOWN, without flushing the log.
    const SHUT_DOWN: u32 = 0x8004_587d;
    const NO_FLUSH: u32 = 2;
    let dir = File::open(at)?;
    // SAFETY: the descriptor is open, and the call only reads the number.
    check(unsafe { libc::ioctl(dir.as_raw_fd(), SHUT_DOWN as _, &NO_FLUSH) })
}

/// Type of a record lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeLock {
    /// F_RDLCK
    Read,
    /// F_WRLCK
    Write,
    /// F_UNLCK
    Free,
}

fn flock_arg(kind: RangeLock, start: i64, len: i64) -> libc::flock {
    // SAFETY: all-zero is a valid `struct flock`.
    let mut arg: libc::flock = unsafe { std::mem::zeroed() };
    arg.l_type = match kind {
        RangeLock::Read => libc::F_RDLCK,
        RangeLock::Write => libc::F_WRLCK,
        RangeLock::Free => libc::F_UNLCK,
    } as libc::c_short;
    arg.l_whence = libc::SEEK_SET as libc::c_short;
    arg.l_start = start;
    arg.l_len = len;
    arg
}

/// Sets or releases a POSIX record lock.
pub fn range_lock(file: &File, kind: RangeLock, start: i64, len: i64, wait: bool) -> io::Result<()> {
    let arg = flock_arg(kind, start, len);
    let command = if wait { libc::F_SETLKW } else { libc::F_SETLK };
    // SAFETY: `arg` outlives the call, which only reads it.
    check(unsafe { libc::fcntl(file.as_raw_fd(), command, &arg) })
}

/// Like [`range_lock`], but the lock belongs to the open file, not to the process (F_OFD_SETLK).
pub fn open_file_lock(file: &File, kind: RangeLock, start: i64, len: i64, wait: bool) -> io::Result<()> {
    let arg = flock_arg(kind, start, len);
    let command = if wait { libc::F_OFD_SETLKW } else { libc::F_OFD_SETLK };
    // SAFETY: `arg` outlives the call, which only reads it.
    check(unsafe { libc::fcntl(file.as_raw_fd(), command, &arg) })
}

/// Whether another owner's record lock conflicts (F_GETLK).
pub fn range_lock_test(file: &File, kind: RangeLock, start: i64, len: i64) -> io::Result<bool> {
    let mut arg = flock_arg(kind, start, len);
    // SAFETY: `arg` outlives the call, which may write it.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLK, &mut arg) })?;
    Ok(libc::c_int::from(arg.l_type) != libc::F_UNLCK)
}

/// From `statvfs`.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// In bytes.
    pub total: u64,
    /// Bytes that this user may still write.
    pub available: u64,
    pub name_max: u64,
}

/// The space of the file system at `path`.
pub fn space(path: &Path) -> io::Result<Space> {
    let path = path_arg(path)?;
    // SAFETY: all-zero is a valid `struct statvfs`.
    let mut answer: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: string and struct outlive the call.
    check(unsafe { libc::statvfs(path.as_ptr(), &mut answer) })?;
    Ok(Space {
        total: answer.f_blocks * answer.f_frsize,
        available: answer.f_bavail * answer.f_frsize,
        name_max: answer.f_namemax,
    })
}

/// The total number of inodes of the file system at `path`, and how many this user may still create.
pub fn inodes(path: &Path) -> io::Result<(u64, u64)> {
    let path = path_arg(path)?;
    // SAFETY: all-zero is a valid `struct statvfs`.
    let mut answer: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: string and struct outlive the call.
    check(unsafe { libc::statvfs(path.as_ptr(), &mut answer) })?;
    Ok((answer.f_files, answer.f_favail))
}

/// Renames with flags (`RENAME_NOREPLACE`, `RENAME_EXCHANGE`).
pub fn rename_with(from: &Path, to: &Path, flags: u32) -> io::Result<()> {
    let from = path_arg(from)?;
    let to = path_arg(to)?;
    // SAFETY: both strings outlive the call.
    check(unsafe { libc::renameat2(libc::AT_FDCWD, from.as_ptr(), libc::AT_FDCWD, to.as_ptr(), flags) })
}

/// Sets access and modification time, each in seconds and nanoseconds; `None` is "now".
pub fn set_times(
    path: &Path,
    access: Option<(i64, i64)>,
    modification: Option<(i64, i64)>,
) -> io::Result<()> {
    let path = path_arg(path)?;
    let spec = |time: Option<(i64, i64)>| match time {
        Some((tv_sec, tv_nsec)) => libc::timespec { tv_sec, tv_nsec },
        None => libc::timespec { tv_sec: 0, tv_nsec: libc::UTIME_NOW },
    };
    let times = [spec(access), spec(modification)];
    // SAFETY: string and array outlive the call.
    check(unsafe {
        libc::utimensat(libc::AT_FDCWD, path.as_ptr(), times.as_ptr(), libc::AT_SYMLINK_NOFOLLOW)
    })
}

/// The next offset at or after `from` with data (SEEK_DATA) or in a hole (SEEK_HOLE). ENXIO if there is none.
pub fn seek(file: &File, from: i64, data: bool) -> io::Result<i64> {
    let whence = if data { libc::SEEK_DATA } else { libc::SEEK_HOLE };
    // SAFETY: no memory is passed.
    let at = unsafe { libc::lseek(file.as_raw_fd(), from, whence) };
    if at < 0 { Err(io::Error::last_os_error()) } else { Ok(at) }
}

/// Allocates, zeros or punches a range. For `mode` see fallocate(2).
pub fn fallocate(file: &File, mode: i32, from: i64, len: i64) -> io::Result<()> {
    // SAFETY: no memory is passed.
    check(unsafe { libc::fallocate(file.as_raw_fd(), mode, from, len) })
}

/// One call of copy_file_range. Returns how much was copied.
pub fn copy_range(from: &File, mut at: i64, to: &File, mut to_at: i64, len: usize) -> io::Result<usize> {
    // SAFETY: both offsets outlive the call.
    let n = unsafe { libc::copy_file_range(from.as_raw_fd(), &mut at, to.as_raw_fd(), &mut to_at, len, 0) };
    usize::try_from(n).map_err(|_| io::Error::last_os_error())
}

/// Gives a name to an open file without one (O_TMPFILE).
pub fn link_open(file: &File, to: &Path) -> io::Result<()> {
    let from = path_arg(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref())?;
    let to = path_arg(to)?;
    // SAFETY: both strings outlive the call.
    check(unsafe {
        libc::linkat(libc::AT_FDCWD, from.as_ptr(), libc::AT_FDCWD, to.as_ptr(), libc::AT_SYMLINK_FOLLOW)
    })
}

/// Closes a file. Dropping it would ignore an error.
pub fn close(file: File) -> io::Result<()> {
    // SAFETY: nothing else owns this descriptor.
    check(unsafe { libc::close(file.into_raw_fd()) })
}

/// Sets the file status flags (F_SETFL).
pub fn set_flags(file: &File, flags: i32) -> io::Result<()> {
    // SAFETY: no memory is passed.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, flags) })
}

/// A buffer aligned for O_DIRECT.
pub fn aligned(buf: &mut Vec<u8>, len: usize) -> &mut [u8] {
    buf.resize(len + 4_096, 0);
    let skip = buf.as_ptr().align_offset(4_096);
    &mut buf[skip..skip + len]
}

/// `struct iocb` of linux/aio_abi.h.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Iocb {
    data: u64,
    key_and_flags: u64,
    opcode: u16,
    priority: i16,
    file: u32,
    buf: u64,
    len: u64,
    offset: i64,
    reserved: u64,
    flags: u32,
    event_file: u32,
}

/// Submits several writes to a file at once (Linux AIO, as used by libaio) and waits for all. With O_DIRECT,
/// the kernel runs them in the background. Fails with the first error.
pub fn write_at_once(file: &File, parts: &[(u64, &[u8])]) -> io::Result<()> {
    /// `IOCB_CMD_PWRITE`
    const PWRITE: u16 = 1;
    let mut asked: Vec<Iocb> = parts
        .iter()
        .map(|(offset, bytes)| Iocb {
            opcode: PWRITE,
            file: file.as_raw_fd() as u32,
            buf: bytes.as_ptr() as u64,
            len: bytes.len() as u64,
            offset: *offset as i64,
            ..Iocb::default()
        })
        .collect();
    let list: Vec<*mut Iocb> = asked.iter_mut().map(std::ptr::from_mut).collect();
    // `struct io_event`: data, iocb, result, second result.
    let mut events = vec![[0i64; 4]; parts.len()];
    let count = parts.len() as libc::c_long;
    let mut context: libc::c_ulong = 0;
    // SAFETY: the kernel writes one number.
    check(unsafe { libc::syscall(libc::SYS_io_setup, count, &mut context) } as libc::c_int)?;
    // SAFETY: requests and buffers live until all writes have finished: io_destroy waits for them.
    let (sent, done, _) = unsafe {
        let sent = libc::syscall(libc::SYS_io_submit, context, count, list.as_ptr());
        let none = std::ptr::null::<libc::timespec>();
        let done =
            libc::syscall(libc::SYS_io_getevents, context, sent.max(0), count, events.as_mut_ptr(), none);
        (sent, done, libc::syscall(libc::SYS_io_destroy, context))
    };
    if (sent, done) != (count, count) {
        return Err(io::Error::other(format!("{sent} of {count} writes sent, {done} done")));
    }
    match events.iter().find(|event| event[2] < 0) {
        Some(event) => Err(io::Error::from_raw_os_error(-event[2] as i32)),
        None => Ok(()),
    }
}

/// CPU clock ticks per second, the unit of `/proc/PID/stat`.
pub fn ticks_per_second() -> f64 {
    // SAFETY: no memory is passed.
    (unsafe { libc::sysconf(libc::_SC_CLK_TCK) }) as f64
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapKind {
    /// Private and read-only.
    Read,
    /// Private and writable: the file does not change.
    PrivateWrite,
    /// Shared and writable.
    SharedWrite,
}

/// A memory-mapped file.
#[derive(Debug)]
pub struct Map {
    at: *mut libc::c_void,
    len: usize,
    kind: MapKind,
}

// SAFETY: only this value owns the mapping.
unsafe impl Send for Map {}

impl Map {
    /// Maps the first `len` bytes.
    pub fn new(file: &File, len: usize, kind: MapKind) -> io::Result<Self> {
        let (protection, flags) = match kind {
            MapKind::Read => (libc::PROT_READ, libc::MAP_PRIVATE),
            MapKind::PrivateWrite => (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE),
            MapKind::SharedWrite => (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_SHARED),
        };
        // SAFETY: a new mapping at an address chosen by the kernel; the descriptor is open.
        let at = unsafe { libc::mmap(std::ptr::null_mut(), len, protection, flags, file.as_raw_fd(), 0) };
        if at == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(Self { at, len, kind }) }
    }

    /// Writes a shared mapping back to the file (`MS_SYNC`).
    pub fn sync(&self) -> io::Result<()> {
        // SAFETY: exactly the mapped range.
        check(unsafe { libc::msync(self.at, self.len, libc::MS_SYNC) })
    }
}

impl Deref for Map {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: the range is mapped readable until drop; tests do not truncate mapped files.
        unsafe { std::slice::from_raw_parts(self.at.cast(), self.len) }
    }
}

impl DerefMut for Map {
    fn deref_mut(&mut self) -> &mut [u8] {
        assert_ne!(self.kind, MapKind::Read, "write through a read-only mapping");
        // SAFETY: as above, and mapped writable.
        unsafe { std::slice::from_raw_parts_mut(self.at.cast(), self.len) }
    }
}

impl Drop for Map {
    fn drop(&mut self) {
        // SAFETY: exactly the mapped range, which is no longer used.
        unsafe { libc::munmap(self.at, self.len) };
    }
}

/// Permanently changes the user, groups and umask of this thread, not of others.
pub fn become_user(uid: u32, gid: u32, more: Option<u32>, umask: u32) -> io::Result<()> {
    let groups: Vec<u32> = more.into_iter().collect();
    // SAFETY: no memory is passed.
    check(unsafe { libc::unshare(libc::CLONE_FS) })?;
    // The wrappers in libc would change all threads.
    // SAFETY: the groups outlive the call, which only reads them; the other calls are passed no memory.
    let set = unsafe {
        libc::umask(umask);
        [
            libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()),
            libc::syscall(libc::SYS_setresgid, gid, gid, gid),
            libc::syscall(libc::SYS_setresuid, uid, uid, uid),
        ]
    };
    if set == [0; 3] { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::EPERM)) }
}

/// Creates a pipe, socket or file (mknod). `mode` includes the type.
pub fn make_node(path: &Path, mode: u32) -> io::Result<()> {
    let path = path_arg(path)?;
    // SAFETY: the string outlives the call.
    check(unsafe { libc::mknod(path.as_ptr(), mode, 0) })
}

/// Time since this machine was started, the same for all processes.
pub fn monotonic() -> std::time::Duration {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the struct outlives the call, which can't fail for this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut now) };
    std::time::Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_bytes_reach_the_file_and_private_ones_do_not() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("file");
        std::fs::write(&path, vec![b'a'; 8192]).unwrap();
        let file = File::options().read(true).write(true).open(&path).unwrap();
        let mut private = Map::new(&file, 8192, MapKind::PrivateWrite).unwrap();
        private[0] = b'p';
        let mut shared = Map::new(&file, 8192, MapKind::SharedWrite).unwrap();
        shared[1] = b's';
        shared.sync().unwrap();
        assert_eq!(&std::fs::read(&path).unwrap()[..3], b"asa");
        assert_eq!(&Map::new(&file, 8192, MapKind::Read).unwrap()[..3], b"asa");
    }

    #[test]
    fn space_of_the_temporary_directory_is_plausible() {
        let space = space(&std::env::temp_dir()).unwrap();
        assert!(space.total >= space.available && space.name_max >= 255);
    }
}
