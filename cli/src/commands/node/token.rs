//! `hfcache token`: join tokens.

use super::allow::{RightsArgs, words};
use crate::commands::prelude::*;
use hfcache_node::handlers::members::token::{Create, List, ListedToken, Revoke};
use hfcache_node::setup::USES_MAX;
use hfcache_node::units::parse_span;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a join token
    #[command(
        after_help = "Keep the token secret: anyone who has it can join the cluster until it is used up, expires or is \
        revoked.\n\n\
        A token names up to three nodes, and only works while one of them is left. `hfcache status` warns before that ends.\n\n\
        EXAMPLES:\n  \
        hfcache token create --uses 3 --ttl 2h\n  \
        hfcache token create | ssh node2 hfcache node join - --data /var/lib/hfcache --mount /hf\n  \
        hfcache token create --allow mount --users 1000-59999 --uses 20"
    )]
    Create {
        /// How long the token is valid: 90s, 30m, 24h, 7d
        #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_span)]
        ttl: Duration,
        /// How many nodes can join with it
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = uses())]
        uses: u32,
        /// What these nodes may do; see `hfcache node allow --help`
        #[arg(long, value_name = "WHAT", default_value = "all", value_parser = words())]
        allow: String,
        #[command(flatten)]
        rights: RightsArgs,
        #[command(flatten)]
        client: Client,
    },
    /// List join tokens, without their secrets
    #[command(after_help = "EXAMPLE:\n  hfcache token list --json")]
    #[command(visible_alias = "ls")]
    List(#[command(flatten)] Client),
    /// Revoke a join token
    #[command(after_help = "EXAMPLE:\n  hfcache token revoke 3f9a12bc")]
    Revoke {
        /// Token ID from `token list`, or the token itself
        #[arg(value_name = "ID")]
        id: String,
        #[command(flatten)]
        client: Client,
    },
}

pub fn uses() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=i64::from(USES_MAX))
}

impl TokenCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        match self {
            Self::Create { ttl, uses, allow, rights, client } => {
                let ttl_seconds = ttl.as_secs();
                let rights = rights.rights(&allow)?;
                client.show(Create { ttl_seconds, uses, rights }, |created| created.token)
            }
            Self::List(client) => client.show(List {}, listing),
            Self::Revoke { id, client } => {
                client.show(Revoke { id }, |done| format!("Revoked token {}.", done.revoked))
            }
        }
    }
}

fn listing(tokens: Vec<ListedToken>) -> String {
    if tokens.is_empty() {
        return "no tokens; create one with `hfcache token create`".into();
    }
    let row = |ListedToken { id, state, uses, expires, allowed, users }| {
        let users = users.map(|users| format!(" as {users}")).unwrap_or_default();
        [id, state, uses.to_string(), expires, format!("{allowed}{users}")]
    };
    table(["ID", "STATE", "USES LEFT", "EXPIRES", "ALLOWS"], tokens.into_iter().map(row))
}
