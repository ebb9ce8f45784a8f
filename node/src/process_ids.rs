//! The user and the groups with which a thread of this machine runs. All calls block.

use hfcache_fuse::kernel::procfs::proc_text;

/// The lines of a thread's `status` file in `/proc`.
pub struct ProcessIds(String);

impl ProcessIds {
    /// `None` if the node cannot see the thread.
    pub fn of(thread: u32) -> Option<Self> {
        proc_text(format!("/proc/{thread}/status")).map(Self)
    }

    fn ids(&self, label: &str) -> impl Iterator<Item = u32> {
        let line = self.0.lines().find_map(|line| line.strip_prefix(label)).unwrap_or_default();
        line.split_whitespace().filter_map(|id| id.parse().ok())
    }

    /// The real user and group, which set-id programs do not change.
    pub fn real(&self) -> Option<(u32, u32)> {
        self.ids("Uid:").next().zip(self.ids("Gid:").next())
    }

    pub fn supplementary_groups(&self) -> Vec<u32> {
        self.ids("Groups:").collect()
    }

    /// All groups, the real one first. `None` unless the thread runs as this user alone.
    pub fn groups_as(&self, uid: u32) -> Option<Vec<u32>> {
        let groups = || self.ids("Gid:").take(1).chain(self.ids("Groups:")).collect();
        self.ids("Uid:").all(|id| id == uid).then(groups)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{getgid, getuid};

    #[test]
    fn a_thread_only_tells_the_groups_of_its_own_user_whatever_its_name() {
        let look = || {
            std::fs::write("/proc/thread-self/comm", b"caf\xe9").unwrap();
            let thread = std::fs::read_link("/proc/thread-self").unwrap();
            ProcessIds::of(thread.file_name().unwrap().to_str().unwrap().parse().unwrap()).unwrap()
        };
        let ids = std::thread::spawn(look).join().unwrap();
        let (uid, gid) = (getuid().as_raw(), getgid().as_raw());
        assert_eq!(ids.real(), Some((uid, gid)));
        assert_eq!(ids.groups_as(uid).unwrap()[0], gid);
        assert_eq!(ids.groups_as(uid + 1), None);
    }
}
