//! The settings of `[tuning]`, whose defaults follow the machine.

use crate::address::link_mbit;
use anyhow::{Result, anyhow};
use hfcache_base::limits::{MIB, Tuning};
use serde::{Deserialize, Serialize};
use std::fs::read_to_string;
use std::net::IpAddr;
use std::path::Path;

/// 0 follows the machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TuningConfig {
    pub threads: usize,
    pub mount_threads: usize,
    pub disk_threads: usize,
    pub connections: usize,
    pub in_flight_mib: usize,
}

impl TuningConfig {
    pub fn tuning(&self, is_light: bool, listen: IpAddr) -> Result<Tuning> {
        const { assert!(hfcache_base::limits::CELL as u64 == MIB) };
        let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
        let mut usual = if is_light { Tuning::for_light_member(cores) } else { Tuning::for_cores(cores) };
        if let (Some(mbit), Some(memory)) = (link_mbit(listen), memory()) {
            usual = usual.on_link(mbit, memory);
        }
        if self.in_flight_mib > 0 {
            usual.connections = Tuning::connections_for(self.in_flight_mib);
        }
        let choose = |key: &str, value: usize, least: usize, of: fn(Tuning) -> usize| match value {
            0 => Ok(of(usual)),
            _ if (least..=of(Tuning::UPPER_BOUND)).contains(&value) => Ok(value),
            _ => Err(anyhow!(
                "tuning.{key} must be from {least} to {}, or 0 to follow the machine",
                of(Tuning::UPPER_BOUND)
            )),
        };
        Ok(Tuning {
            threads: choose("threads", self.threads, 2, |of| of.threads)?,
            mount_threads: choose("mount_threads", self.mount_threads, 2, |of| of.mount_threads)?,
            disk_threads: choose("disk_threads", self.disk_threads, 2, |of| of.disk_threads)?,
            connections: choose("connections", self.connections, 1, |of| of.connections)?,
            in_flight: choose("in_flight_mib", self.in_flight_mib, 16, |of| of.in_flight)?,
        })
    }
}

/// The bytes that this process may use: those of the machine, or fewer in a container.
fn memory() -> Option<u64> {
    let info = rustix::system::sysinfo();
    let groups = read_to_string("/proc/self/cgroup").ok()?;
    let limit = memory_limit(Path::new("/sys/fs/cgroup"), &groups);
    Some(limit.unwrap_or(u64::MAX).min(info.totalram * u64::from(info.mem_unit)))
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
