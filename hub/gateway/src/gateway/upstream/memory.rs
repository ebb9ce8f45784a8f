//! What a gateway remembers to spare the upstream Hub requests: when it may ask again, which tokens are
//! invalid, and where the content of files is. It only keeps the hashes of tokens.

use crate::http::credentials::{HubToken, TokenHash};
use hfcache_base::limits::BoundedMap;
use hfcache_base::seam::{Clock, MonotonicTime};
use hfcache_layout::tree::RepoFile;
use parking_lot::Mutex;
use reqwest::Url;
use reqwest::header::{HeaderMap, RETRY_AFTER};
use serde_json::Value;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;

/// The Hub's windows last five minutes.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// How long an invalid token is remembered. Many users have one that only this cluster accepts, and each
/// request with it would be sent twice.
const INVALID_AGE_MAX: Duration = Duration::from_secs(60);
const ENTRIES_MAX: usize = 4_096;
/// The ranks of a job ask for the same pages within this time, and would use up the rate limit.
const PAGE_AGE_MAX: Duration = Duration::from_secs(10);
const PAGES_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Traffic {
    Api,
    Files,
}

/// The Hub counts requests for files and for its API separately, and for each token. Those without one count
/// for the gateway's address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Budget {
    pub(super) traffic: Traffic,
    pub(super) token: Option<TokenHash>,
}

/// The signed address of a file. Whoever finds it out holds the lock meanwhile.
pub(super) type Address = Arc<tokio::sync::Mutex<Option<Url>>>;

/// A page of a list. The first who needs it asks for it.
type SharedPage = Arc<OnceCell<Value>>;

/// The token of a user, and an address that they have asked for.
type Asked = (Option<TokenHash>, Url);

pub(super) struct Memory {
    clock: Arc<dyn Clock>,
    pauses: Mutex<HashMap<Budget, MonotonicTime>>,
    invalid: Mutex<BoundedMap<TokenHash, MonotonicTime, ENTRIES_MAX>>,
    addresses: Mutex<BoundedMap<Asked, Address, ENTRIES_MAX>>,
    pages: Mutex<BoundedMap<Asked, (MonotonicTime, SharedPage), PAGES_MAX>>,
    /// Files of commits that have no list, by their address.
    files: Mutex<BoundedMap<Url, RepoFile, ENTRIES_MAX>>,
}

impl Memory {
    pub(super) fn new(clock: &Arc<dyn Clock>) -> Self {
        let (pauses, invalid, addresses, pages, files) = Default::default();
        Self { clock: Arc::clone(clock), pauses, invalid, addresses, pages, files }
    }

    /// How long a budget is still used up.
    pub(super) fn pause(&self, budget: &Budget) -> Option<Duration> {
        Some(self.pauses.lock().get(budget)?.since(self.clock.now())).filter(|left| !left.is_zero())
    }

    pub(super) fn start_pause(&self, budget: Budget, pause: Duration) {
        let mut all = self.pauses.lock();
        let now = self.clock.now();
        all.retain(|_, end| *end > now);
        all.insert(budget, now.after(pause));
    }

    pub(super) fn is_invalid(&self, token: &HubToken) -> bool {
        self.invalid.lock().get(&token.hash()).is_some_and(|at| self.clock.now().since(*at) < INVALID_AGE_MAX)
    }

    pub(super) fn set_invalid(&self, token: &HubToken) {
        self.invalid.lock().insert(token.hash(), self.clock.now());
    }

    pub(super) fn page(&self, token: Option<&HubToken>, url: &Url) -> SharedPage {
        let now = self.clock.now();
        let mut all = self.pages.lock();
        all.retain(|_, (asked, _)| now.since(*asked) < PAGE_AGE_MAX);
        let entry = all.entry((token.map(HubToken::hash), url.clone()));
        Arc::clone(&entry.or_insert_with(|| (now, Arc::default())).1)
    }

    pub(super) fn address(&self, token: Option<&HubToken>, file: &Url) -> Address {
        let mut all = self.addresses.lock();
        Arc::clone(all.entry((token.map(HubToken::hash), file.clone())).or_default())
    }

    pub(super) fn file(&self, url: &Url) -> Option<RepoFile> {
        self.files.lock().get(url).cloned()
    }

    pub(super) fn put_file(&self, url: Url, file: RepoFile) {
        self.files.lock().insert(url, file);
    }
}

/// How long a response asks to wait. The Hub says so in `RateLimit: "resolvers";r=0;t=SECONDS`, and others in
/// `Retry-After`.
pub(super) fn asked_pause(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let window = text("ratelimit").and_then(|limits| {
        let used_up = limits.split(',').filter(|limit| limit.split(';').any(|part| part.trim() == "r=0"));
        used_up
            .flat_map(|limit| limit.split(';'))
            .filter_map(|part| part.trim().strip_prefix("t=")?.parse().ok())
            .max()
    });
    let seconds: u64 = window.or_else(|| text(RETRY_AFTER.as_str())?.parse().ok())?;
    Some(Duration::from_secs(seconds.max(1)).min(PAUSE_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_is_that_of_the_limit_which_is_used_up() {
        for (name, value, seconds) in [
            ("ratelimit", "\"resolvers\";r=0;t=55", Some(55)),
            ("ratelimit", "\"api\";r=7;t=200, \"resolvers\"; r=0; t=0", Some(1)),
            ("ratelimit", "\"api\";r=7;t=200", None),
            ("retry-after", "99999999999", Some(600)),
            ("retry-after", "soon", None),
        ] {
            let headers = HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
            assert_eq!(asked_pause(&headers), seconds.map(Duration::from_secs), "{value}");
        }
    }
}
