//! Makes the data directory of a new node, and changes its configuration.

pub mod init;
pub mod join;
pub mod settings;

use crate::address;
use crate::data::config::Config;
use crate::data::{DataDir, Lock, disks, private};
use crate::mount::point;
use anyhow::{Context, Result, bail};

/// Maximum number of joins per token. A machine without a disk needs one for each boot.
pub const USES_MAX: u32 = 1_000_000;

/// Creates and locks the directories of a new node, so that problems show up before anything else is created.
fn create_directories(data: &DataDir, config: &Config) -> Result<Lock> {
    address::check_ports(config.listen)?;
    data.create()?;
    let lock = data.lock()?;
    data.refuse_node()?;
    point::create(&config.mount.point)?;
    if config.mount.point.starts_with(data.path()) || data.path().starts_with(&config.mount.point) {
        bail!(
            "the mount point {} and the data directory {} must not contain each other",
            config.mount.point.display(),
            data.path().display()
        );
    }
    for dir in config.disk_roots(data) {
        disks::create(data, &dir).context("create shard directory")?;
    }
    private::start();
    Ok(lock)
}

/// Marks the node as complete. Until then, the command can be repeated.
fn finish(data: &DataDir, config: &Config) -> Result<()> {
    config.save(data)?;
    data.finish()?;
    point::protect(&config.mount.point);
    Ok(())
}
