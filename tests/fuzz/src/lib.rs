//! Gives made-up bytes to everything in hfcache that reads bytes from outside: from disks, networks, clients
//! and people.
//!
//! [`TARGETS`] lists what there is. Each target calls the program's own code. That may refuse any bytes, but
//! must not panic, use much more memory than there are bytes, or read something else than what was written.
//!
//! ```text
//! targets  what is called, and what must hold      memory  measures it
//! seeds    real values to begin with               disk    files without a disk
//! ```
//!
//! `tests/replay.rs` repeats all saved inputs; `main.rs` finds new ones with libFuzzer (docs/dev/testing.md).

mod disk;
pub mod memory;
pub mod seeds;
mod targets;

use hfcache_base::limits::{CELL, KIB, MIB};
use std::path::{Path, PathBuf};

/// Something that reads bytes from outside.
pub struct Target {
    /// Also that of the directory with its inputs.
    pub name: &'static str,
    pub reads: &'static str,
    run: fn(&[u8]),
    /// Bytes that it may use in addition to [`MEMORY_PER_BYTE`].
    memory: u64,
}

/// Most bytes of memory for each byte of input.
const MEMORY_PER_BYTE: u64 = 200;
/// A message can state any length up to 64 MiB, for which zeros are allocated before it turns out to be
/// shorter.
const MESSAGE: u64 = 65 * MIB;
/// The target makes up a shard of up to one cell for the header, and has four copies of it.
const SHARD: u64 = 4 * CELL as u64 + 64 * KIB;

const fn target(name: &'static str, reads: &'static str, run: fn(&[u8]), memory: u64) -> Target {
    Target { name, reads, run, memory }
}

pub const TARGETS: &[Target] = &[
    target("acl", "access control lists, as programs set them", targets::acl, 64 * KIB),
    target("notes", "what a process of a node leaves for the next one", targets::handover, 2 * MESSAGE),
    target("call", "frames of requests and replies, and messages to join", hfcache_net::fuzz::call, MESSAGE),
    target("token", "join tokens", targets::token, 64 * KIB),
    target("gossip", "decrypted gossip", hfcache_net::fuzz::gossip, MIB),
    target("certificate", "certificates of strangers", hfcache_net::fuzz::certificate, 64 * KIB),
    target("identity", "keys and identity of a node", targets::identity, MIB),
    target("log", "entries of the Raft log", hfcache_raft::fuzz::log, 2 * MESSAGE),
    target("raft_message", "messages for consensus and locks", hfcache_raft::fuzz::messages, 2 * MESSAGE),
    target("record", "records of the state", hfcache_raft::fuzz::records, 2 * MESSAGE),
    target("commands", "log entries, applied to a state", hfcache_raft::fuzz::commands, 2 * MESSAGE),
    target("snapshot", "snapshots, and the state in them", targets::snapshot, 2 * MESSAGE),
    target("backup", "packed backups", hfcache_raft::fuzz::backup, 2 * MESSAGE),
    target("journal", "decisions that are not in the log yet", targets::journal, 2 * MESSAGE),
    target("shard", "shard files and their names", targets::shard, SHARD),
    target("cell", "compressed cells", targets::cell, 8 * MIB),
    target("shard_message", "requests for shards, and their answers", targets::shard_message, 2 * MESSAGE),
    target("local_file", "local copies, and pages of the database", targets::local_file, 4 * MIB),
    target("volume", "volumes and rules on Kubernetes", hfcache_cli::fuzz::volume, 16 * MIB),
    target("kernel", "requests of the kernel", targets::kernel, 64 * KIB),
    target("request", "heads of HTTP requests", hfcache_endpoint::fuzz::request, MIB),
    target("form", "questions as forms and JSON, and model cards", hfcache_endpoint::fuzz::form, 2 * MIB),
    target("commit", "commits of clients, and lists of files", hfcache_endpoint::fuzz::commit, MIB),
    target("git", "what git asks for", hfcache_endpoint::fuzz::git, 16 * MIB),
    target("preupload", "what clients ask before a commit", hfcache_endpoint::fuzz::preupload, 16 * MIB),
    target(
        "about",
        "what other Hubs and the cache tell about a repository",
        hfcache_endpoint::fuzz::about,
        MIB,
    ),
    target("xorb", "chunks of files from Xet clients", hfcache_endpoint::fuzz::xorb, 64 * MIB),
    target("xet_shard", "lists of such chunks", hfcache_endpoint::fuzz::shard, 64 * KIB),
    target(
        "gateway_message",
        "requests for files of other Hubs, and their answers",
        hfcache_endpoint::fuzz::message,
        2 * MESSAGE,
    ),
    target("bundle", "bundles, and their import", targets::bundle, 64 * MIB),
    target("signature", "signatures of bundles, and public keys", targets::signature, 64 * KIB),
    target("config", "hfcache.toml", targets::config, 4 * MIB),
    target("json", "requests to the running node, and JSON files", hfcache_node::fuzz::json, MIB),
    target("text", "names, sizes, times, small records, and lists from the kernel", targets::text, 64 * KIB),
];

impl Target {
    pub fn find(name: &str) -> Option<&'static Self> {
        TARGETS.iter().find(|target| target.name == name)
    }

    /// Panics if something is wrong.
    pub fn run(&self, bytes: &[u8]) {
        let used = memory::most_used(|| (self.run)(bytes));
        let most = self.memory + MEMORY_PER_BYTE * bytes.len() as u64;
        assert!(used <= most, "{} bytes of input took {used} bytes of memory", bytes.len());
    }

    /// Saved inputs: some for each part of the code, and those that once failed.
    pub fn corpus(&self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(self.name)
    }
}
