//! `hfcache rate`: rate limits of users and groups.

use super::limits::{owner, owner_name, parse_number};
use crate::commands::prelude::*;
use clap::ArgGroup;
use hfcache_base::Result;
use hfcache_base::meta::Subject;
use hfcache_node::handlers::space::limits::LimitChange;
use hfcache_node::handlers::space::rate::{Get, List, ListedRate, Set};
use hfcache_node::units::parse_size;

#[derive(Debug, Subcommand)]
pub enum RateCommand {
    /// Limit bandwidth and requests of a user or group
    #[command(
        group = ArgGroup::new("limits").required(true).multiple(true).args(["read", "write", "ops"]),
        after_help = "Limits apply per node: on ten nodes, a user can reach ten times the rate. Requests over the \
        limit are delayed, not refused. Reads from the kernel's page cache are not counted. Limits that you do not \
        specify stay unchanged.\n\n\
        EXAMPLES:\n  \
        hfcache rate set --uid alice --read 500MiB --write 200MiB\n  \
        hfcache rate set --gid students --ops 2000\n  \
        hfcache rate set --uid alice --write none"
    )]
    Set {
        #[command(flatten)]
        owner: OwnerArgs,
        /// Maximum bytes read per second: 500MB, 1GiB; or none
        #[arg(long, value_name = "SIZE", value_parser = bytes_change)]
        read: Option<LimitChange>,
        /// Maximum bytes written per second; or none
        #[arg(long, value_name = "SIZE", value_parser = bytes_change)]
        write: Option<LimitChange>,
        /// Maximum requests of any kind per second; or none
        #[arg(long, value_name = "N", value_parser = ops_change)]
        ops: Option<LimitChange>,
        #[command(flatten)]
        client: Client,
    },
    /// Show the rate limits of a user or group
    #[command(after_help = "EXAMPLE:\n  hfcache rate get --uid alice --json")]
    Get {
        #[command(flatten)]
        owner: OwnerArgs,
        #[command(flatten)]
        client: Client,
    },
    /// List rate limits
    #[command(after_help = "EXAMPLE:\n  hfcache rate ls --json")]
    #[command(visible_alias = "list")]
    Ls(Client),
    /// Remove all rate limits of a user or group
    #[command(after_help = "EXAMPLE:\n  hfcache rate clear --gid students")]
    Clear {
        #[command(flatten)]
        owner: OwnerArgs,
        #[command(flatten)]
        client: Client,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct OwnerArgs {
    /// User name or ID
    #[arg(long, value_name = "USER")]
    uid: Option<String>,
    /// Group name or ID; the limit is shared by all processes with this primary group
    #[arg(long, value_name = "GROUP")]
    gid: Option<String>,
}

impl OwnerArgs {
    fn owner(&self) -> anyhow::Result<Subject> {
        owner(self.uid.as_deref(), self.gid.as_deref())
    }
}

fn change(text: &str, parse: fn(&str) -> Result<u64, String>) -> Result<LimitChange, String> {
    match LimitChange::parse(text.strip_suffix("/s").unwrap_or(text), parse)? {
        LimitChange::Set(0) => Err("a rate of 0 would block forever".into()),
        change => Ok(change),
    }
}

fn bytes_change(text: &str) -> Result<LimitChange, String> {
    change(text, parse_size)
}

fn ops_change(text: &str) -> Result<LimitChange, String> {
    change(text, parse_number)
}

impl RateCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        match self {
            Self::Set { owner, read, write, ops, client } => {
                let [read, write, ops] = [read, write, ops].map(Option::unwrap_or_default);
                client.show(Set { owner: owner.owner()?, read, write, ops }, |rate| listing(vec![rate]))
            }
            Self::Clear { owner, client } => {
                let owner = owner.owner()?;
                let none = LimitChange::Remove;
                client.show(Set { owner, read: none, write: none, ops: none }, |rate| listing(vec![rate]))
            }
            Self::Get { owner, client } => {
                client.show(Get { owner: owner.owner()? }, |rate| listing(vec![rate]))
            }
            Self::Ls(client) => client.show(List {}, listing),
        }
    }
}

fn listing(rates: Vec<ListedRate>) -> String {
    if rates.is_empty() {
        return "no rate limits; set one with `hfcache rate set --uid USER --read SIZE`".into();
    }
    let row = |ListedRate { uid, gid, read, write, ops }| {
        [
            per_second(read, bytes),
            per_second(write, bytes),
            per_second(ops, |n| n.to_string()),
            owner_name(uid, gid),
        ]
    };
    table([">READ", ">WRITE", ">REQUESTS", "APPLIES TO"], rates.into_iter().map(row))
}

fn per_second(limit: Option<u64>, number: impl Fn(u64) -> String) -> String {
    limit.map_or_else(|| "no limit".into(), |limit| format!("{}/s", number(limit)))
}
