//! What this node has learned from admitting others: which lasting tokens are in use, such as those in boot
//! images, and whether machines are turned away because theirs has run out.

use crate::data::{DataDir, json_file};
use crate::units::{earlier, later};
use hfcache_base::meta::{Timestamp, Token};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long before and after its end a token is reported. One that is only used in this time is not watched.
pub const NOTICE: Duration = Duration::from_secs(30 * 86_400);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInUse {
    pub id: String,
    pub expires: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedJoin {
    pub time: Timestamp,
    pub reason: String,
}

pub struct Joins {
    /// The IDs of the tokens that were used.
    used: Mutex<BTreeSet<String>>,
    pub refused: Mutex<Option<RefusedJoin>>,
}

impl Joins {
    pub fn load(data: &DataDir) -> Self {
        let used = json_file::read(&data.used_tokens(), "").ok().flatten().unwrap_or_default();
        Self { used: Mutex::new(used), refused: Mutex::default() }
    }

    pub fn note_use(&self, data: &DataDir, token: &Token, now: Timestamp) {
        let mut used = self.used.lock();
        if token.uses > 0 && token.expires > later(now, NOTICE) && used.insert(token.id.clone()) {
            let saved = serde_json::to_vec(&*used).map_err(Into::into);
            if let Err(e) = saved.and_then(|json| data.write_atomic(&data.used_tokens(), &json, 0o600)) {
                tracing::warn!(error = format!("{e:#}"), "record that a token is in use");
            }
        }
    }

    pub fn has_seen_tokens(&self) -> bool {
        !self.used.lock().is_empty()
    }

    /// The token in use that ends first.
    pub fn next_to_expire(&self, tokens: impl FnOnce() -> Vec<Token>, now: Timestamp) -> Option<TokenInUse> {
        let used = self.used.lock();
        let tokens = if used.is_empty() { Vec::new() } else { tokens() };
        let is_watched = |token: &Token| {
            used.contains(&token.id)
                && !token.revoked
                && token.uses > 0
                && token.expires > earlier(now, NOTICE)
        };
        let first = tokens.into_iter().filter(is_watched).min_by_key(|token| token.expires)?;
        Some(TokenInUse { id: first.id, expires: first.expires })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_token_is_watched_from_its_first_use_until_it_is_revoked() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        let day = |number: i64| Timestamp(number * 86_400_000_000_000);
        let token = |id: &str, end| Token {
            id: id.into(),
            secret_hash: [0; 32],
            expires: day(end),
            uses: 9,
            revoked: false,
        };
        let (short, image, unused) = (token("short", 1), token("image", 365), token("unused", 100));
        let joins = Joins::load(&data);
        joins.note_use(&data, &short, day(0));
        joins.note_use(&data, &image, day(0));
        let next = |image: Token, now| {
            Joins::load(&data)
                .next_to_expire(|| vec![short.clone(), image, unused.clone()], day(now))
                .map(|token| token.id)
        };
        assert_eq!(
            [0, 380, 400].map(|now| next(image.clone(), now)),
            [Some("image".into()), Some("image".into()), None]
        );
        assert_eq!(next(Token { revoked: true, ..image }, 0), None);
    }
}
