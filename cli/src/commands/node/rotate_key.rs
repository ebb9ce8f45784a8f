//! `hfcache node rotate-key`: replaces the keys that somebody with access to this machine may have copied.

use crate::commands::prelude::*;
use hfcache_node::handlers::members::rotate_key::{RotateKey, RotatedKey};

#[derive(Debug, Args)]
#[command(
    after_help = "Run this on a node whose keys may have been copied, for example from a backup of its machine, then restart it. The \
    other nodes accept the old key until then. Programs keep their open files during the restart.\n\n\
    The cluster also replaces the key with which nodes tell each other their addresses. Join tokens that only list this \
    node stop working.\n\n\
    EXAMPLE:\n  hfcache node rotate-key && systemctl restart hfcache"
)]
pub struct RotateKeyCommand {
    /// Do this even though other nodes are away
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    client: Client,
}

impl RotateKeyCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        self.client.show(RotateKey { force: self.force }, |done| {
            let RotatedKey { node, key } = done;
            format!(
                "{node} has a new key ({}). Restart it to use the new key and to lock out the old one: `systemctl restart \
                 hfcache`.",
                &key[..16]
            )
        })
    }
}
