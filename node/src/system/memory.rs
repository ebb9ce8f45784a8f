//! How much memory this process may use.

use std::fs::read_to_string;
use std::path::Path;

/// The bytes of the machine, or fewer in a container.
pub fn usable() -> u64 {
    let info = rustix::system::sysinfo();
    let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = memory_limit(Path::new("/sys/fs/cgroup"), &groups);
    limit.unwrap_or(u64::MAX).min(info.totalram * u64::from(info.mem_unit))
}

/// The lowest limit of the control groups in a `/proc/PID/cgroup`, and of those above them.
fn memory_limit(mount: &Path, groups: &str) -> Option<u64> {
    let dirs = groups
        .lines()
        .filter_map(|line| line.split_once(":/"))
        .flat_map(|(_, dir)| Path::new(dir).ancestors());
    let files = dirs.flat_map(|dir| {
        [mount.join(dir).join("memory.max"), mount.join("memory").join(dir).join("memory.limit_in_bytes")]
    });
    files.filter_map(|file| read_to_string(file).ok()?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_above_a_process_counts() {
        let mount = tempfile::tempdir().unwrap();
        let limits = [
            ("pods/memory.max", "900\n"),
            ("pods/a/memory.max", "max\n"),
            ("memory/old/memory.limit_in_bytes", "700\n"),
        ];
        for (file, limit) in limits {
            let file = mount.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, limit).unwrap();
        }
        let found = ["0::/pods/a\n", "4:memory:/old\n0::/\n", "0::/\n"]
            .map(|groups| memory_limit(mount.path(), groups));
        assert_eq!(found, [Some(900), Some(700), None]);
    }
}
