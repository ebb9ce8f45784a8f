//! Finds the process that has a socket. The kernel only tells the reverse, for one descriptor at a time. But a new
//! socket gets the lowest free number of its process, so a few looks tell which processes are worth reading again. All
//! calls block.

use super::programs::{descriptors, processes};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

/// How many free numbers are watched. A client may have had some files open while it connected, and closed them since.
const WATCHED: usize = 4;

type Users = HashMap<u32, Arc<Mutex<KnownProcesses>>>;

/// What is known about the processes of each user.
static USERS: LazyLock<Mutex<Users>> = LazyLock::new(Mutex::default);

/// What an open descriptor is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    Socket(u64),
    Other,
}

/// `None` if the descriptor is not open.
fn target_of(descriptor: &Path) -> Option<Target> {
    let link = descriptor.read_link().ok()?;
    let inode = || link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok();
    Some(inode().map_or(Target::Other, Target::Socket))
}

/// The inodes of the sockets that a process has open.
pub(super) fn sockets_of(process: &Path) -> impl Iterator<Item = u64> + use<> {
    descriptors(process).filter_map(|descriptor| match target_of(&descriptor)? {
        Target::Socket(inode) => Some(inode),
        Target::Other => None,
    })
}

/// The descriptors of a process, as they were when all of them were last read.
struct Descriptors {
    lowest_free: Vec<u32>,
    /// The number of each socket, by its inode.
    sockets: HashMap<u64, u32>,
    /// Its last connection to this node. The next one may take the same number.
    connection: Option<u64>,
}

impl Descriptors {
    fn read(process: &Path) -> Self {
        let numbered = |descriptor: PathBuf| {
            Some((descriptor.file_name()?.to_str()?.parse().ok()?, target_of(&descriptor)?))
        };
        let all: BTreeMap<u32, Target> = descriptors(process).filter_map(numbered).collect();
        let lowest_free = (0..u32::MAX).filter(|number| !all.contains_key(number)).take(WATCHED).collect();
        let sockets = all.into_iter().filter_map(|(number, target)| match target {
            Target::Socket(inode) => Some((inode, number)),
            Target::Other => None,
        });
        Self { lowest_free, sockets: sockets.collect(), connection: None }
    }

    /// Whether the process has probably opened nothing since.
    fn seem_unchanged(&self, process: &Path) -> bool {
        let at = |number: u32| target_of(&process.join(format!("fd/{number}")));
        self.lowest_free.iter().all(|number| at(*number).is_none())
            && self.connection.is_none_or(|inode| at(self.sockets[&inode]) == Some(Target::Socket(inode)))
    }
}

#[derive(Default)]
struct KnownProcesses {
    all: BTreeMap<u32, Descriptors>,
    /// How often all descriptors of a process were read.
    readings: u64,
}

impl KnownProcesses {
    /// `processes` are those of the user, each with its directory.
    fn find(&mut self, socket: u64, processes: impl FnOnce() -> BTreeMap<u32, PathBuf>) -> Option<u32> {
        let seen =
            self.all.iter().find(|(_, known)| known.sockets.contains_key(&socket)).map(|(pid, _)| *pid);
        let pid = seen.or_else(|| self.search(socket, &processes()))?;
        self.all.get_mut(&pid)?.connection = Some(socket);
        Some(pid)
    }

    /// The newest processes come first. Those that seem unchanged are only read if no other one has the socket.
    fn search(&mut self, socket: u64, processes: &BTreeMap<u32, PathBuf>) -> Option<u32> {
        self.all.retain(|pid, _| processes.contains_key(pid));
        let mut unchanged = Vec::new();
        for (pid, dir) in processes.iter().rev() {
            if self.all.get(pid).is_some_and(|known| known.seem_unchanged(dir)) {
                unchanged.push((*pid, dir));
            } else if self.has(*pid, dir, socket) {
                return Some(*pid);
            }
        }
        unchanged.into_iter().find(|(pid, dir)| self.has(*pid, dir, socket)).map(|(pid, _)| pid)
    }

    fn has(&mut self, pid: u32, dir: &Path, socket: u64) -> bool {
        let mut now = Descriptors::read(dir);
        let earlier = self.all.get(&pid).and_then(|known| known.connection);
        now.connection = earlier.filter(|inode| now.sockets.contains_key(inode));
        let has_it = now.sockets.contains_key(&socket);
        self.all.insert(pid, now);
        self.readings += 1;
        has_it
    }
}

/// The process of this user that has a socket.
pub(super) fn process_with_socket(owner: u32, socket: u64) -> Option<u32> {
    let of_owner =
        || processes().filter(|(_, dir)| dir.metadata().is_ok_and(|about| about.uid() == owner)).collect();
    let known = Arc::clone(USERS.lock().entry(owner).or_default());
    let mut known = known.lock();
    let before = known.readings;
    let found = known.find(socket, of_owner);
    tracing::trace!(owner, processes = known.readings - before, "read descriptors to find a connection");
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    const RANKS: u32 = 50;
    const FILES: u32 = 5;

    #[test]
    fn a_new_connection_only_has_its_own_process_read_again() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = |pid: u32| temporary.path().join(pid.to_string());
        let open = |pid, number: u32, target: &str| {
            let descriptor = dir(pid).join(format!("fd/{number}"));
            let _was_closed = fs::remove_file(&descriptor);
            symlink(target, descriptor).unwrap();
        };
        for pid in 0..RANKS {
            fs::create_dir_all(dir(pid).join("fd")).unwrap();
            (0..FILES).for_each(|number| open(pid, number, "/dev/null"));
        }
        let mut known = KnownProcesses::default();
        let mut find = |socket| {
            let before = known.readings;
            let found = known.find(socket, || (0..RANKS).map(|pid| (pid, dir(pid))).collect());
            (found, known.readings - before)
        };
        let mut connect = |pid, number, socket| {
            open(pid, number, &format!("socket:[{socket}]"));
            let (found, readings) = find(socket);
            assert_eq!((found, find(socket)), (Some(pid), (Some(pid), 0)));
            readings
        };
        assert_eq!(connect(0, FILES, 1_000), u64::from(RANKS));
        for pid in (1..RANKS).map(|rank| rank * 7 % RANKS) {
            assert_eq!(connect(pid, FILES, 1_000 + u64::from(pid)), 1);
        }
        assert_eq!(connect(3, FILES, 2_000), 1, "it has closed its first connection");
        assert_eq!(connect(3, FILES + 1, 2_001), 1, "it has two connections");
        assert_eq!(connect(4, FILES + 3, 3_000), 1, "it had two files open for a moment");
        assert!(connect(3, 0, 2_002) > 1, "it has closed a file, which no quick look shows");
        assert_eq!(find(9).0, None);
    }
}
