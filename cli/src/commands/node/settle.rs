//! `hfcache node settle`, which only tests use.

use crate::commands::prelude::*;
use hfcache_node::handlers::diagnose::settle::Settle;

#[derive(Debug, Args)]
pub struct SettleCommand {
    #[command(flatten)]
    client: Client,
}

impl SettleCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        self.client.show(Settle {}, |settled| settled.applied.to_string())
    }
}
