//! `hfcache disk`: adds, replaces and removes disks of a running node.

use crate::commands::prelude::*;
use crate::commands::terminal::{chunks_bar, show_chunks};
use hfcache_node::data::config::absolute;
use hfcache_node::handlers::chunks_done::ChunksDone;
use hfcache_node::handlers::disk::{Add, Drain, List, Remove};
use hfcache_storage::{DiskStatus, DiskUse};

#[derive(Debug, Subcommand)]
pub enum DiskCommand {
    /// List the disks of this node
    #[command(after_help = "EXAMPLE:\n  hfcache disk ls")]
    #[command(visible_alias = "list")]
    Ls(Client),
    /// Store data on another disk, or on a new disk in the place of a broken one
    #[command(
        after_help = "Mount the disk first. DIR can be its mount point or a directory in it. The disk is used at once, and after restarts.\n\n\
        A disk that is mounted again after an error need not be added again; it keeps its data.\n\n\
        EXAMPLE:\n  hfcache disk add /disk2"
    )]
    Add(OneDisk),
    /// Move the data of a disk to the other disks of this node
    #[command(
        after_help = "The disk gets no new data until it is added again. If the other disks become full, the command fails; it can be \
        repeated.\n\n\
        EXAMPLE:\n  hfcache disk drain /disk1 && hfcache disk remove /disk1"
    )]
    Drain(OneDisk),
    /// Stop using a disk
    #[command(
        after_help = "Refused while the disk has data; `hfcache disk drain` moves it. If the disk is broken, use --force: then its data is \
        rebuilt from the other nodes.\n\n\
        EXAMPLES:\n  hfcache disk remove /disk1 --dry-run\n  hfcache disk remove /disk1 --force"
    )]
    Remove(RemoveDisk),
}

#[derive(Debug, Args)]
pub struct OneDisk {
    /// Directory of the disk
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    #[command(flatten)]
    client: Client,
}

#[derive(Debug, Args)]
pub struct RemoveDisk {
    /// Also if it has data, which is then rebuilt from the other nodes
    #[arg(long)]
    force: bool,
    /// Only show what would happen
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    disk: OneDisk,
}

impl DiskCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        match self {
            Self::Ls(client) => client.show(List {}, |disks| listing(&disks)),
            Self::Add(OneDisk { dir, client }) => {
                let dir = normalize(&dir)?;
                client.show(Add { dir }, |disk| format!("Data is stored on {}.", disk.dir.display()))
            }
            Self::Drain(OneDisk { dir, client }) => drain(normalize(&dir)?, &client),
            Self::Remove(RemoveDisk { force, dry_run, disk: OneDisk { dir, client } }) => {
                let dir = normalize(&dir)?;
                client.show(Remove { dir, force, dry_run }, |disk| removed(&disk, dry_run))
            }
        }
    }
}

/// Gives all spellings of a path one form.
fn normalize(dir: &Path) -> anyhow::Result<PathBuf> {
    Ok(absolute(dir)?.components().collect())
}

fn drain(dir: PathBuf, client: &Client) -> anyhow::Result<u8> {
    let bar = chunks_bar("moving")?;
    let reply = client.ask_with(Drain { dir }, &bar, |now: ChunksDone| show_chunks(&now, &bar))?;
    let next = |dir| format!("{dir} has no data any more. To stop using it, run: hfcache disk remove {dir}");
    client.print(reply, |disk: DiskStatus| next(disk.dir.display().to_string())).map(|()| 0)
}

fn removed(disk: &DiskStatus, dry_run: bool) -> String {
    let dir = disk.dir.display();
    let would = if dry_run { "would be" } else { "is" };
    match disk.shards {
        0 => format!("{dir} {would} no longer used."),
        shards => {
            let shards = count(shards, "shard", "shards");
            format!(
                "{dir} {would} no longer used. {shards} ({}) {would} rebuilt from the other nodes.",
                bytes(disk.bytes)
            )
        }
    }
}

fn listing(disks: &[DiskStatus]) -> String {
    let row = |disk: &DiskStatus| {
        let state = match &disk.how {
            DiskUse::Normal => "ok".into(),
            DiskUse::Draining if disk.shards == 0 => "drained".into(),
            DiskUse::Draining => "being drained".into(),
            DiskUse::Unusable(reason) => format!("not used: {reason}"),
            DiskUse::Removed => "removed".into(),
        };
        [disk.dir.display().to_string(), bytes(disk.bytes), bytes(disk.free), bytes(disk.capacity), state]
    };
    table(["DISK", ">STORED", ">FREE", ">SIZE", "STATE"], disks.iter().map(row))
}
