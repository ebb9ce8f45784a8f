//! `hfcache node join`: adds a node to a cluster, which admits it if the token is valid.

use super::init::NewNodeArgs;
use crate::commands::prelude::*;
use crate::parse::read_text;
use hfcache_net::JoinToken;
use hfcache_net::bounds::TOKEN_TEXT_MAX;
use hfcache_node::address;
use hfcache_node::data::config::Config;
use hfcache_node::process::TOKEN_VARIABLE;
use hfcache_node::setup::join::{join, join_again};
use std::io::{BufRead, BufReader, IsTerminal, Read};
use std::net::SocketAddr;

#[derive(Debug, Args)]
#[command(
    after_help = "A failed join can safely be repeated. A light member that has joined before keeps its \
    settings, and only learns the current nodes from the token.\n\n\
    EXAMPLES:\n  \
    echo hfc2.AbC... | hfcache node join - --data /var/lib/hfcache --mount /hf\n  \
    hfcache node join --token-file /root/token --data /var/lib/hfcache --mount /hf --light"
)]
pub struct Join {
    #[command(flatten)]
    token: TokenArgs,
    /// Join as a light member, which stores nothing and may be switched off at any time; for compute nodes
    #[arg(long, conflicts_with_all = ["disk", "upstream"])]
    light: bool,
    /// Store no data, but keep a copy of the metadata; for a gateway without disks
    #[arg(long, conflicts_with = "disk")]
    no_storage: bool,
    #[command(flatten)]
    node: NewNodeArgs,
}

/// Sources for a join token. An argument is the worst of them, because all users of the machine can see it in
/// the process list.
#[derive(Debug, Args)]
struct TokenArgs {
    /// Join token, or - to read it from standard input, hidden from other users [default: $HFCACHE_TOKEN]
    #[arg(value_name = "TOKEN")]
    token: Option<String>,
    /// Read the join token from a file
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
}

impl TokenArgs {
    fn read(self) -> Result<JoinToken> {
        let file = self.token_file.as_deref();
        let text = if self.token.as_deref() == Some("-") || file == Some(Path::new("-")) {
            let input = std::io::stdin();
            if input.is_terminal() {
                eprintln!("Paste the join token, then press Enter:");
            }
            let is_typed = input.is_terminal();
            read_token(input, is_typed).context("read the join token from standard input")?
        } else if let Some(file) = file {
            read_text(file, 2 * TOKEN_TEXT_MAX as u64).context("read the join token")?
        } else {
            // The same error as for any missing argument. With clap's own `env`, the help would show the
            // token.
            self.token.or_else(|| std::env::var(TOKEN_VARIABLE).ok()).unwrap_or_else(|| {
                let reason = "missing join token. Create one on a node of the cluster (`hfcache token create`) and pass \
                           it on standard input (`hfcache node join -`), with --token-file or in HFCACHE_TOKEN\n";
                clap::Error::raw(clap::error::ErrorKind::MissingRequiredArgument, reason).exit()
            })
        };
        Ok(text.parse()?)
    }
}

/// Reads lines until they are a token, because it may be wrapped. On a terminal, only one.
fn read_token(from: impl Read, is_typed: bool) -> std::io::Result<String> {
    let mut text = String::new();
    let mut from = BufReader::new(from.take(2 * TOKEN_TEXT_MAX as u64));
    while from.read_line(&mut text)? > 0 && !is_typed && text.parse::<JoinToken>().is_err() {}
    Ok(text)
}

impl Join {
    pub fn run(self) -> Result<u8> {
        let token = self.token.read()?;
        let seeds: Vec<SocketAddr> = token.seeds.iter().map(|seed| seed.addr).collect();
        let data = self.node.data_dir()?;
        let known = if self.light { join_again(&data, &token)? } else { None };
        let (identity, config) = match known {
            Some(member) => member,
            None => {
                let stores = !self.no_storage && !self.light;
                let config = self.node.config(stores, || address::for_joining(&seeds))?;
                let config = Config { light: self.light, ..config };
                (join(&data, &config, &token)?, config)
            }
        };
        let cluster = identity.cluster().to_string();
        let node = identity.node();
        if self.node.json {
            print_json(&serde_json::json!({ "cluster": cluster, "node": node }))?;
        } else {
            print(format!("Joined cluster {cluster} as node {node} ({}, {}).", config.name, config.listen))?;
            if let Some(start) = self.node.start_command(&data) {
                print(format!("\n{start}"))?;
            }
        }
        self.node.run(&data)
    }
}
