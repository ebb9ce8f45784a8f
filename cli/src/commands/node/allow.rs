//! `hfcache node allow`: changes what a node may do.

use crate::commands::prelude::*;
use clap::builder::PossibleValuesParser;
use hfcache_base::{Allowed, Rights, UserRange};
use hfcache_node::handlers::members::allow::{Allow, AllowedNode};

/// What a node may do, as an argument.
#[derive(Clone, Copy, Debug, Args)]
#[group(skip)]
pub struct RightsArgs {
    /// As which users it may change files: an ID in the cluster, or a range. Only with mount or read
    /// [default: all, also root]
    #[arg(long, value_name = "IDS")]
    users: Option<UserRange>,
}

impl RightsArgs {
    pub fn rights(self, allowed: &str) -> anyhow::Result<Rights> {
        let rights = Rights { allowed: allowed.parse()?, users: self.users };
        anyhow::ensure!(
            rights.are_consistent(),
            "--users only works with mount or read: a node that stores data for others can change all of it"
        );
        Ok(rights)
    }
}

pub fn words() -> PossibleValuesParser {
    Allowed::WORDS.into()
}

#[derive(Debug, Args)]
#[command(after_help = "WHAT is one of these. Each includes those after it.\n  \
    all    vote, and change settings, members and tokens\n  \
    store  store data for others\n  \
    mount  use the files\n  \
    read   read the files\n\n\
    All other nodes check this, so it also binds root of that node. Every node can read everything, whatever it may \
    change.\n\n\
    Nodes that may not do everything never get that right back: remove them and let them join again.\n\n\
    EXAMPLES:\n  \
    hfcache node allow login1 mount --users 1000-59999\n  \
    hfcache node allow node7 store --dry-run")]
pub struct AllowCommand {
    /// Node ID (n3) or name, as shown by `hfcache status`
    #[arg(value_name = "NODE")]
    node: String,
    /// What it may do
    #[arg(value_name = "WHAT", value_parser = words())]
    what: String,
    #[command(flatten)]
    rights: RightsArgs,
    /// Only check whether this is possible
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: Client,
}

impl AllowCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        let Self { node, what, rights, dry_run, client } = self;
        let rights = rights.rights(&what)?;
        client.show(Allow { node, rights, dry_run }, |done| {
            let AllowedNode { name, node, allowed, users, .. } = done;
            let users = users.map(|users| format!(" as {users}")).unwrap_or_default();
            let may = if dry_run { "would be allowed" } else { "is now allowed" };
            format!("{name} ({node}) {may}: {allowed}{users}.")
        })
    }
}
