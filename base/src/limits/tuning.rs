//! Limits that depend on the machine. They are set once, before the node starts.

use std::sync::OnceLock;

static CHOSEN: OnceLock<Tuning> = OnceLock::new();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// Of the runtime, which decrypts, decodes and runs Raft.
    pub threads: usize,
    /// Those that take requests from the kernel.
    pub mount_threads: usize,
    /// For reading shards, and as many for writing them.
    pub disk_threads: usize,
    /// For large bodies, to each other node.
    pub connections: usize,
    /// Cells that readers have on their way at a time.
    pub in_flight: usize,
}

impl Tuning {
    /// Other nodes serve no more than 64 connections for one member.
    pub const MOST: Self =
        Self { threads: 256, mount_threads: 64, disk_threads: 256, connections: 32, in_flight: 1_024 };

    pub fn for_cores(cores: usize) -> Self {
        Self {
            threads: cores.clamp(2, 32),
            // Handlers do not wait for the network, so many would only compete for the same locks.
            mount_threads: cores.min(6).max(cores / 4).clamp(4, 16),
            disk_threads: (cores / 2).clamp(8, 32),
            connections: (cores / 2).clamp(8, 32),
            in_flight: (cores * 4).clamp(64, 256),
        }
    }

    /// Only the first call has an effect.
    pub fn choose(self) {
        CHOSEN.get_or_init(|| self);
    }

    /// That of a small machine unless one was chosen, so that simulations are the same everywhere.
    pub fn get() -> Self {
        CHOSEN.get().copied().unwrap_or_else(|| Self::for_cores(1))
    }
}
