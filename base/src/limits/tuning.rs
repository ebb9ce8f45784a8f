//! Limits that depend on the machine. They are set once, before the node starts.

use std::sync::OnceLock;

static CHOSEN: OnceLock<Tuning> = OnceLock::new();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// Threads of the runtime, which decrypts, decodes and runs Raft.
    pub threads: usize,
    /// Threads that take requests from the kernel.
    pub mount_threads: usize,
    /// Threads for reading shards, and as many for writing them.
    pub disk_threads: usize,
    /// Connections for large bodies, to each other node.
    pub connections: usize,
    /// Cells that readers have on their way at a time. All other windows follow from it.
    pub in_flight: usize,
}

impl Tuning {
    /// Other nodes serve no more than 64 connections for one member.
    pub const UPPER_BOUND: Self =
        Self { threads: 256, mount_threads: 64, disk_threads: 256, connections: 32, in_flight: 1_024 };

    /// The default of `in_flight` on a small machine.
    const SMALL_WINDOW: usize = 64;

    pub fn for_cores(cores: usize) -> Self {
        Self::with_window(cores, (cores * 4).clamp(Self::SMALL_WINDOW, 256))
    }

    /// The memory of a compute node belongs to its jobs, so more cores give a light member no more of it.
    pub fn for_light_member(cores: usize) -> Self {
        Self::with_window(cores, Self::SMALL_WINDOW)
    }

    /// Widens the window for a fast link, to five times what that holds with a round trip of 2 ms. All windows
    /// together then take less than 1% of the `memory`.
    pub fn on_link(self, mbit: u64, memory: u64) -> Self {
        let cells = (mbit / 800).min(memory >> 30).min(Self::UPPER_BOUND.in_flight as u64);
        let in_flight = self.in_flight.max(cells as usize);
        Self { in_flight, connections: Self::connections_for(in_flight), ..self }
    }

    fn with_window(cores: usize, in_flight: usize) -> Self {
        Self {
            threads: cores.clamp(2, 32),
            // Handlers do not wait for the network, so many would only compete for the same locks.
            mount_threads: cores.min(6).max(cores / 4).clamp(4, 16),
            disk_threads: (cores / 2).clamp(8, 32),
            connections: Self::connections_for(in_flight),
            in_flight,
        }
    }

    /// A connection carries one cell at a time.
    pub fn connections_for(in_flight: usize) -> usize {
        (in_flight / 8).clamp(8, Self::UPPER_BOUND.connections)
    }

    /// Cells on their way to a copy that no reader waits for.
    pub const fn in_background(self) -> usize {
        self.in_flight / 4
    }

    /// Cells that stay in memory because no disk has taken them, for this node and for others.
    pub const fn in_memory(self) -> usize {
        self.in_flight * 3
    }

    /// The cells in memory that other nodes can count on. The rest makes up for requests that are on their
    /// way.
    pub const fn passed_on_from_memory(self) -> usize {
        self.in_memory() - self.in_flight / 2
    }

    /// How far a reader whose cells no disk takes may fetch ahead, if there are so many readers. It needs more
    /// room if other nodes read along, because each of them fetches in another order.
    pub fn ahead_in_memory(self, readers: usize, is_shared: bool) -> usize {
        let most = if is_shared { self.in_memory() / 2 } else { self.in_flight / 2 };
        (self.in_memory() * 2 / 3 / readers.max(1)).clamp(2, most)
    }

    /// Sets the tuning of this process. Only the first call has an effect.
    pub fn choose(self) {
        CHOSEN.get_or_init(|| self);
    }

    /// The chosen tuning, or else that of a small machine, so that simulations are the same everywhere.
    pub fn get() -> Self {
        CHOSEN.get().copied().unwrap_or_else(|| Self::for_cores(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_grows_with_the_link_as_far_as_the_memory_allows() {
        let window =
            |gbit: u64, gib: u64| Tuning::for_light_member(128).on_link(gbit * 1_000, gib << 30).in_flight;
        assert_eq!([window(25, 2_048), window(100, 2_048), window(400, 2_048)], [64, 125, 500]);
        assert_eq!([window(400, 8), window(400, 128), window(3_200, 2_048)], [64, 128, 1_024]);
        assert_eq!(Tuning::for_cores(64).on_link(1_000, 8 << 30), Tuning::for_cores(64));
    }
}
