//! Lists the processes of this machine, and what they have open. All calls block.

use hfcache_base::InodeId;
use hfcache_cache::ClientProcess;
use hfcache_fuse::kernel::procfs::proc_text;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, read_dir};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Most programs to name for one file.
const PROGRAMS_MAX: usize = 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    pub pid: u32,
    pub uid: u32,
    pub name: String,
}

impl Program {
    /// `None` if the process has ended.
    fn of(pid: u32, process: &Path) -> Option<Self> {
        let name = proc_text(process.join("comm"))?.trim_end().to_owned();
        Some(Self { pid, uid: fs::metadata(process).ok()?.uid(), name })
    }
}

/// A file, as the kernel identifies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KernelFile {
    /// The major and the minor number.
    device: (u32, u32),
    ino: InodeId,
}

impl KernelFile {
    /// Does not ask the file system, which may not respond.
    fn at(path: &Path) -> Option<Self> {
        let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
        Some(Self { device: (found.stx_dev_major, found.stx_dev_minor), ino: InodeId(found.stx_ino) })
    }

    /// Parses a line of `/proc/PID/maps`, such as `7f00-7f01 r--p 00000000 00:2f 1234   /hf/file`.
    fn of_mapping(line: &str) -> Option<Self> {
        let mut fields = line.split_ascii_whitespace().skip(3);
        let (major, minor) = fields.next()?.split_once(':')?;
        let device = (u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?);
        Some(Self { device, ino: InodeId(fields.next()?.parse().ok()?) })
    }
}

/// All processes, each with its directory in `/proc`.
pub(crate) fn processes() -> impl Iterator<Item = (u32, PathBuf)> {
    let all = read_dir("/proc").into_iter().flatten().flatten();
    all.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
}

pub(crate) fn descriptors(process: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    read_dir(process.join("fd")).into_iter().flatten().flatten().map(|fd| fd.path())
}

/// The files of the mount that a process has mapped.
fn mapped_by(process: &Path, mount: KernelFile) -> BTreeSet<InodeId> {
    let maps = fs::read(process.join("maps")).unwrap_or_default();
    let maps = String::from_utf8_lossy(&maps);
    let mapped = maps.lines().filter_map(KernelFile::of_mapping);
    mapped.filter(|file| file.device == mount.device).map(|file| file.ino).collect()
}

/// The files of the mount that a process has open or mapped.
fn used_by(process: &Path, mount: KernelFile) -> BTreeSet<InodeId> {
    let open = descriptors(process).filter_map(|descriptor| KernelFile::at(&descriptor));
    let mut used = mapped_by(process, mount);
    used.extend(open.filter(|file| file.device == mount.device).map(|file| file.ino));
    used
}

/// The files of the mount that any process has mapped.
pub(crate) fn mapped_files(mount: &Path) -> BTreeSet<InodeId> {
    let Some(mount) = KernelFile::at(mount) else { return BTreeSet::new() };
    processes().flat_map(|(_, process)| mapped_by(&process, mount)).collect()
}

/// The programs that have files of the mount open or mapped, each with those files.
pub(crate) fn with_their_files(mount: &Path) -> Vec<(Program, BTreeSet<InodeId>)> {
    let Some(mount) = KernelFile::at(mount) else { return Vec::new() };
    let mut found = Vec::new();
    for (pid, process) in processes() {
        let files = used_by(&process, mount);
        if !files.is_empty()
            && let Some(program) = Program::of(pid, &process)
        {
            found.push((program, files));
        }
    }
    found
}

/// The first programs that have this file of the mount open or mapped.
pub(crate) fn using(mount: &Path, ino: InodeId) -> Vec<Program> {
    let users = with_their_files(mount).into_iter().filter(|(_, files)| files.contains(&ino));
    users.map(|(program, _)| program).take(PROGRAMS_MAX).collect()
}

/// The files of the mount that a client has open or mapped, and no other process.
pub(crate) fn files_only_of(mount: &Path, client: ClientProcess) -> BTreeSet<InodeId> {
    let Some(mount) = KernelFile::at(mount) else { return BTreeSet::new() };
    let mut of_client = BTreeSet::new();
    let mut of_others = BTreeSet::new();
    for (pid, process) in processes() {
        let is_client = match client {
            ClientProcess::Id(id) => id == pid,
            ClientProcess::Socket { inode, .. } => {
                let socket = PathBuf::from(format!("socket:[{inode}]"));
                descriptors(&process)
                    .any(|descriptor| descriptor.read_link().is_ok_and(|link| link == socket))
            }
        };
        if is_client {
            of_client.extend(used_by(&process, mount));
        } else {
            of_others.extend(used_by(&process, mount));
        }
    }
    &of_client - &of_others
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_and_mapped_files_are_found() {
        let line = "7f5e4c000000-7f5e4c021000 r--p 00001000 00:2f 1234    /hf/hub/a b";
        assert_eq!(KernelFile::of_mapping(line), Some(KernelFile { device: (0, 0x2f), ino: InodeId(1234) }));
        let stack = KernelFile::of_mapping("7ffd1000-7ffd2000 rw-p 00000000 00:00 0   [stack]");
        assert_eq!(stack, Some(KernelFile { device: (0, 0), ino: InodeId(0) }));
        assert_eq!(KernelFile::of_mapping(""), None);
        let temporary = tempfile::tempdir().unwrap();
        let file = temporary.path().join("file");
        let open = fs::File::create(&file).unwrap();
        let ino = KernelFile::at(&file).unwrap().ino;
        let users = || using(&std::env::temp_dir(), ino);
        assert!(users().iter().any(|program| program.pid == std::process::id()));
        drop(open);
        assert!(users().is_empty());
    }
}
