//! Open files on an in-memory cluster.

mod appends;
mod damage;
mod data_and_names;
mod drafts;
mod faults;
mod follow;
mod huggingface;
mod passthrough;
mod random;
mod read_ahead;
mod write_back;
mod xattr;

use hfcache_files::FilesOptions;
use hfcache_sim::clock::SimClock;
use hfcache_sim::mini::{Node, World};

/// A node for tests on a paused clock. Its timeouts and pauses take no real time.
fn paused_node(world: &World, set: impl FnOnce(&mut FilesOptions)) -> Node {
    world.node_where(1, |options| {
        options.clock = SimClock::exact();
        set(options);
    })
}
