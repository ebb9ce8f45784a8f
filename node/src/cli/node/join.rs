//! `hfcache node join`: adds a node to a cluster, which admits it if the token is valid.

use super::init::NewNodeArgs;
use crate::address;
use crate::cli::prelude::*;
use crate::data::DataDir;
use crate::data::config::Config;
use crate::data::members::FirstMembers;
use crate::process::TOKEN_VARIABLE;
use crate::running::RunningNode;
use crate::typed::read_text;
use crate::units::utc;
use crate::world::RealClock;
use async_trait::async_trait;
use hfcache_base::meta::{Op, Reply, Timestamp, Token, TokenUse};
use hfcache_base::seam::Clock;
use hfcache_base::{Error, Kind};
use hfcache_net::bounds::TOKEN_TEXT_MAX;
use hfcache_net::{Identity, JoinAdmit, JoinAsk, JoinHandler, JoinRequest, JoinToken, NodeKey, request_join};
use std::io::{BufRead, BufReader, IsTerminal, Read};
use std::net::SocketAddr;

#[derive(Debug, Args)]
#[command(after_help = "A failed join can safely be repeated.\n\n\
    EXAMPLES:\n  \
    echo hfc2.AbC... | hfcache node join - --data /var/lib/hfcache --mount /hf\n  \
    hfcache node join --token-file /root/token --data /var/lib/hfcache --mount /hf --no-storage")]
pub struct Join {
    #[command(flatten)]
    token: TokenArgs,
    #[command(flatten)]
    node: NewNodeArgs,
    /// Mount only; store nothing here
    #[arg(long, conflicts_with = "disk")]
    no_storage: bool,
}

/// Sources for a join token. An argument is the worst of them, because all users of the machine can see it in the
/// process list.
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
            // The same error as for any missing argument. With clap's own `env`, the help would show the token.
            self.token.or_else(|| std::env::var(TOKEN_VARIABLE).ok()).unwrap_or_else(|| {
                let why = "missing join token. Create one on a node of the cluster (`hfcache token create`) and pass \
                           it on standard input (`hfcache node join -`), with --token-file or in HFCACHE_TOKEN\n";
                clap::Error::raw(clap::error::ErrorKind::MissingRequiredArgument, why).exit()
            })
        };
        Ok(text.parse()?)
    }
}

/// Reads lines until they are a token, because it may be wrapped. On a terminal, only one.
fn read_token(from: impl Read, is_typed: bool) -> std::io::Result<String> {
    let (mut text, mut from) = (String::new(), BufReader::new(from.take(2 * TOKEN_TEXT_MAX as u64)));
    while from.read_line(&mut text)? > 0 && !is_typed && text.parse::<JoinToken>().is_err() {}
    Ok(text)
}

impl Join {
    pub fn run(self) -> Result<u8> {
        let token = self.token.read()?;
        let seeds: Vec<SocketAddr> = token.seeds.iter().map(|seed| seed.addr).collect();
        let data = self.node.data_dir()?;
        let config = self.node.config(!self.no_storage, || address::for_joining(&seeds))?;
        let identity = join(&data, &config, &token)?;
        let (cluster, node) = (identity.cluster().to_string(), identity.node());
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

fn join(data: &DataDir, config: &Config, token: &JoinToken) -> Result<Identity> {
    data.refuse_node()?;
    if config.listen.ip().is_loopback() && !token.seeds.iter().any(|seed| seed.addr.ip().is_loopback()) {
        bail!(
            "the other nodes are on other machines and cannot reach {}.\nUse an address of this machine:\n{}",
            config.listen.ip(),
            address::choices(config.listen.port())
        );
    }
    if Identity::exists(&data.identity()) {
        let existing = Identity::load(&data.identity())?;
        if existing.cluster() != token.cluster {
            bail!(
                "{} has the keys of a node of cluster {}, but the token is for cluster {}.\n\
                 Use another --data directory, or delete this one if you do not need that node any more.",
                data.path().display(),
                existing.cluster(),
                token.cluster
            );
        }
    }
    let _lock = NewNodeArgs::create_directories(data, config)?;
    let key = NodeKey::load_or_create(&data.identity())?;
    let request = JoinRequest {
        name: config.name.clone(),
        listen: config.listen,
        domain: config.domain.clone(),
        storage: config.storage,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let grant = runtime.block_on(request_join(token, &request, &key)).map_err(|e| explain(token, e))?;
    let identity = Identity::from_grant(&grant, key);
    identity.save(&data.identity())?;
    FirstMembers { epoch: grant.epoch, members: grant.members }.save(data)?;
    NewNodeArgs::finish(data, config)?;
    Ok(identity)
}

fn explain(token: &JoinToken, e: Error) -> anyhow::Error {
    let hint = match e.kind() {
        Kind::Unauthorized => "\nCreate a new one on a node of the cluster: `hfcache token create`.",
        _ if token.is_expired(RealClock.wall()) => {
            "\nAccording to this machine's clock, the token has expired. Create a new one: `hfcache token create`."
        }
        Kind::Unavailable | Kind::TimedOut => {
            "\nCheck that the node is running and that no firewall blocks UDP."
        }
        _ => "",
    };
    anyhow::anyhow!("{e}{hint}")
}

/// Admits joining nodes. The state machine checks the token.
#[async_trait]
impl JoinHandler for RunningNode {
    async fn join(&self, ask: JoinAsk) -> hfcache_base::Result<JoinAdmit> {
        self.meta.map().admit(ask.version)?;
        let op = Op::AddNode {
            name: ask.request.name,
            addr: ask.request.listen,
            domain: ask.request.domain,
            storage: ask.request.storage,
            key: ask.key,
            token: Some(ask.token.clone()),
        };
        let node = match self.meta.commit(op).await {
            Ok(Reply::Node(node)) => node.id,
            Ok(other) => return Err(Error::new(Kind::Internal, format!("admit node: {other:?}"))),
            Err(e) if e.kind() == Kind::Unauthorized => {
                let tokens = self.meta.read_stale().tokens().unwrap_or_default();
                return Err(Error::new(e.kind(), why_refused(&tokens, &ask.token, self.clock.wall())));
            }
            Err(e) if e.kind() == Kind::NotPermitted => {
                let why = "the token is for nodes that store nothing: join with --no-storage";
                return Err(Error::new(Kind::Invalid, why));
            }
            Err(e) => return Err(e.context("admit node")),
        };
        let map = self.meta.map();
        Ok(JoinAdmit { node, epoch: map.epoch, members: map.members() })
    }
}

/// Explains a refusal. Without the right secret, reveals nothing about the token.
fn why_refused(tokens: &[Token], used: &TokenUse, now: Timestamp) -> String {
    match tokens.iter().find(|t| t.id == used.id && t.secret_hash == used.secret_hash) {
        Some(t) if t.revoked => "the token was revoked".into(),
        Some(t) if t.uses == 0 => "the token has no uses left".into(),
        Some(t) if t.expires <= now => format!("the token expired at {}", utc(t.expires)),
        _ => "unknown token".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_says_why_but_only_to_who_has_the_secret() {
        let token = |revoked| Token {
            id: "a".into(),
            secret_hash: [1; 32],
            expires: Timestamp(10),
            uses: 1,
            revoked,
        };
        let used = TokenUse { id: "a".into(), secret_hash: [1; 32] };
        assert!(why_refused(&[token(true)], &used, Timestamp(0)).contains("revoked"));
        assert!(
            why_refused(&[token(false)], &used, Timestamp(10)).contains("expired at 1970-01-01T00:00:00Z")
        );
        let spent = Token { uses: 0, ..token(false) };
        assert!(why_refused(&[spent], &used, Timestamp(0)).contains("no uses left"));
        let wrong = TokenUse { secret_hash: [2; 32], ..used };
        assert!(why_refused(&[token(true)], &wrong, Timestamp(0)).contains("unknown"));
    }
}
