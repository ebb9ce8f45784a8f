//! The settings of `[tuning]`, whose defaults follow the machine.

use crate::address::link_mbit;
use crate::system::memory;
use anyhow::{Result, anyhow};
use hfcache_base::limits::{MIB, Tuning};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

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
    pub(super) fn check(&self) -> Result<()> {
        self.over(Tuning::UPPER_BOUND).map(drop)
    }

    pub fn tuning(&self, is_light: bool, listen: IpAddr) -> Result<Tuning> {
        const { assert!(hfcache_base::limits::CELL as u64 == MIB) };
        let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
        let mut usual = if is_light { Tuning::for_light_member(cores) } else { Tuning::for_cores(cores) };
        if let Some(mbit) = link_mbit(listen) {
            usual = usual.on_link(mbit, memory::usable());
        }
        if self.in_flight_mib > 0 {
            usual.connections = Tuning::connections_for(self.in_flight_mib);
        }
        self.over(usual)
    }

    /// The settings that are not 0, and the `usual` ones for the rest.
    fn over(&self, usual: Tuning) -> Result<Tuning> {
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
