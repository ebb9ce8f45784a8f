//! Admits joining nodes. The state machine checks the token.

use crate::running::RunningNode;
use crate::running::joins::RefusedJoin;
use crate::units::utc;
use async_trait::async_trait;
use hfcache_base::meta::{Op, Reply, Timestamp, Token, TokenUse};
use hfcache_base::{Error, Kind, NodeId, Result};
use hfcache_net::{JoinAdmit, JoinAsk, JoinHandler, JoinRequest};

#[async_trait]
impl JoinHandler for RunningNode {
    async fn join(&self, ask: JoinAsk) -> Result<JoinAdmit> {
        self.meta.map().admit(ask.version)?;
        let JoinRequest { name, listen: addr, domain, storage } = ask.request;
        let key = ask.key;
        let known = self.meta.map().nodes.values().find(|node| node.key == key).map(|node| node.id);
        let op = match known {
            _ if !ask.is_light => {
                Op::AddNode { name, addr, domain, storage, key, token: Some(ask.token.clone()) }
            }
            // A member needs no token: it has proved that it has this key.
            Some(member) => self.may_become_light(member).map(|()| Op::MakeLight(member))?,
            None => Op::AddLight { name, addr, domain, key, token: ask.token.clone() },
        };
        let node = match self.meta.commit(op).await {
            Ok(Reply::Node(node)) => node.id,
            Ok(Reply::Count(id)) => NodeId(id),
            Ok(other) => return Err(Error::new(Kind::Internal, format!("admit node: {other:?}"))),
            Err(e) if e.kind() == Kind::Unauthorized => {
                let tokens = self.meta.read_stale().tokens().unwrap_or_default();
                let time = self.clock.wall();
                let reason = why_refused(&tokens, &ask.token, time);
                if presented(&tokens, &ask.token).is_some_and(|token| !token.revoked) {
                    *self.joins.refused.lock() = Some(RefusedJoin { time, reason: reason.clone() });
                }
                return Err(Error::new(e.kind(), reason));
            }
            Err(e) if e.kind() == Kind::NotPermitted => {
                let reason = "the token is for nodes that store nothing: join with --light or --no-storage";
                return Err(Error::new(Kind::Invalid, reason));
            }
            Err(e) => return Err(e.context("admit node")),
        };
        if let Some(token) = presented(&self.meta.read_stale().tokens().unwrap_or_default(), &ask.token) {
            self.joins.note_use(&self.data, token, self.clock.wall());
        }
        let map = self.meta.map();
        let mut members = map.members();
        members.retain(|member| !ask.is_light || map.trusts(member.id));
        Ok(JoinAdmit { node, epoch: map.epoch, members })
    }
}

impl RunningNode {
    pub fn may_become_light(&self, member: NodeId) -> Result<()> {
        if self.meta.status().voters.contains(&member) {
            let reason = "this node votes, so it cannot become a light member. Add storage nodes until they have all votes";
            return Err(Error::new(Kind::Invalid, reason));
        }
        Ok(())
    }
}

fn presented<'a>(tokens: &'a [Token], used: &TokenUse) -> Option<&'a Token> {
    tokens.iter().find(|t| t.id == used.id && t.secret_hash == used.secret_hash)
}

/// Explains a refusal. Without the right secret, reveals nothing about the token.
fn why_refused(tokens: &[Token], used: &TokenUse, now: Timestamp) -> String {
    match presented(tokens, used) {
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
