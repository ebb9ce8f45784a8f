//! Creates, lists and revokes join tokens.

use crate::handlers::prelude::*;
use crate::health::stranded::{LASTING, id_with_fingerprints, named_nodes};
use crate::units::{later, utc};
use hfcache_base::meta::{Op, Timestamp, Token};
use hfcache_base::seam::MetaView;
use hfcache_base::{Allowed, ClusterMap, Rights};
use hfcache_net::{JoinToken, Seed};

/// Number of addresses in a token.
const SEEDS: usize = 3;

#[derive(Serialize, Deserialize)]
pub struct Create {
    pub ttl_seconds: u64,
    pub uses: u32,
    pub rights: Rights,
}

#[derive(Serialize, Deserialize)]
pub struct CreatedToken {
    pub token: String,
    id: String,
    expires: String,
}

impl AdminRequest for Create {
    const OP: &str = "token-create";
    type Reply = CreatedToken;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<CreatedToken> {
        let expires = later(node.clock.wall(), Duration::from_secs(self.ttl_seconds));
        let mut token = JoinToken::new(node.identity.cluster(), seeds(node), expires)?;
        if self.ttl_seconds > LASTING.as_secs() {
            token.id = id_with_fingerprints(&token.id, &token.seeds);
        }
        let record = token.record(self.uses);
        let rights = self.rights;
        let create = if rights == Rights::default() {
            Op::CreateToken(record)
        } else {
            Op::CreateLimitedToken { token: record, rights }
        };
        node.meta.commit(create).await.map_err(|e| e.context("create token"))?;
        tracing::info!(token = %token.id, uses = self.uses, "created join token");
        Ok(CreatedToken { token: token.to_string(), id: token.id, expires: utc(expires) })
    }
}

/// Chooses the seeds of a token. Any member can admit nodes, but the new ones have to trust it. Prefers this
/// one, then the leader, then storage nodes, which are usually up.
fn seeds(node: &RunningNode) -> Vec<Seed> {
    let me = node.net.me();
    let leader = node.meta.status().leader;
    let map = node.meta.map();
    let mut nodes: Vec<_> = map.nodes.values().filter(|n| map.trusts(n.id)).collect();
    nodes.sort_by_key(|n| (n.id != me, Some(n.id) != leader, !n.takes_shards(), n.id));
    nodes.into_iter().take(SEEDS).map(|n| Seed { addr: n.addr, key: n.key }).collect()
}

#[derive(Serialize, Deserialize)]
pub struct List {}

/// A token without its secret.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedToken {
    pub id: String,
    pub state: String,
    pub uses: u32,
    pub expires: String,
    pub allowed: Allowed,
    pub users: Option<String>,
}

impl AdminRequest for List {
    const OP: &str = "token-list";
    type Reply = Vec<ListedToken>;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Vec<ListedToken>> {
        let now = node.clock.wall();
        let map = node.meta.map();
        let list = |view: &dyn MetaView| {
            let tokens = view.tokens()?.into_iter();
            tokens.map(|token| Ok(describe(view.token_rights(&token.id)?, token, &map, now))).collect()
        };
        node.meta.read(QUORUM_TIMEOUT, list).await
    }
}

fn describe(rights: Rights, token: Token, map: &ClusterMap, now: Timestamp) -> ListedToken {
    let state = match (token.revoked, token.uses, token.expires <= now) {
        (true, ..) => "revoked",
        (_, 0, _) => "used",
        (.., true) => "expired",
        _ if named_nodes(&token.id, map).is_some_and(|(_, left)| left.is_empty()) => "outdated",
        _ => "valid",
    };
    let users = rights.users.map(|users| users.to_string());
    let uses = token.uses;
    let expires = utc(token.expires);
    let allowed = rights.allowed;
    ListedToken { id: token.id, state: state.into(), uses, expires, allowed, users }
}

#[derive(Serialize, Deserialize)]
pub struct Revoke {
    pub id: String,
}

#[derive(Serialize, Deserialize)]
pub struct RevokedToken {
    pub revoked: String,
}

impl AdminRequest for Revoke {
    const OP: &str = "token-revoke";
    type Reply = RevokedToken;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<RevokedToken> {
        let id = self.id.parse::<JoinToken>().map_or(self.id, |token| token.id);
        node.meta.commit(Op::RevokeToken(id.clone())).await.map_err(|e| match e.kind() {
            kind @ Kind::NotFound => {
                Error::new(kind, "no such token; `hfcache token list` shows all token IDs")
            }
            _ => e.context("revoke token"),
        })?;
        tracing::info!(token = %id, "revoked join token");
        Ok(RevokedToken { revoked: id })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_a_token_is_told_and_its_secret_never() {
        let id = "ab".into();
        let secret_hash = [7; 32];
        let expires = Timestamp(10);
        let mut token = Token { id, secret_hash, expires, uses: 2, revoked: false };
        let text = |token: &Token, now| {
            let listed = describe(Rights::default(), token.clone(), &ClusterMap::default(), Timestamp(now));
            serde_json::to_value(listed).unwrap()
        };
        assert_eq!(text(&token, 9)["state"], "valid");
        assert_eq!(text(&token, 9)["uses"], 2);
        assert_eq!(text(&token, 10)["state"], "expired");
        token.uses = 0;
        assert_eq!(text(&token, 9)["state"], "used");
        token.revoked = true;
        let shown = text(&token, 9);
        assert_eq!(shown["state"], "revoked");
        assert_eq!(shown.as_object().map(serde_json::Map::len), Some(6));
    }
}
