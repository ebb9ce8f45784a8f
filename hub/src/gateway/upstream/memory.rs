//! What a gateway remembers to spare the upstream Hub requests: when it may ask again, and where the content
//! of files is.

use parking_lot::Mutex;
use reqwest::Url;
use reqwest::header::{HeaderMap, RETRY_AFTER};
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// The Hub's windows last five minutes.
const PAUSE_MAX: Duration = Duration::from_secs(600);
const ADDRESSES_MAX: usize = 4_096;
/// The ranks of a job ask for the same pages within this time, and would use up the rate limit.
const PAGE_AGE_MAX: Duration = Duration::from_secs(10);
const PAGES_MAX: usize = 64;

/// The Hub counts requests for files and for its API separately, and for each token.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Budget {
    pub(super) is_for_files: bool,
    /// Its hash.
    pub(super) token: String,
}

/// The signed address of a file. Whoever finds it out holds the lock meanwhile.
pub(super) type Address = Arc<tokio::sync::Mutex<Option<Url>>>;

/// A page of a list. The first who needs it asks for it.
type SharedPage = Arc<OnceCell<Value>>;

#[derive(Default)]
pub(super) struct Memory {
    pauses: Mutex<HashMap<Budget, Instant>>,
    addresses: Mutex<HashMap<(Budget, Url), Address>>,
    pages: Mutex<HashMap<(Budget, Url), (Instant, SharedPage)>>,
}

impl Memory {
    /// How long a budget is still used up.
    pub(super) fn pause(&self, budget: &Budget) -> Option<Duration> {
        self.pauses.lock().get(budget)?.checked_duration_since(Instant::now())
    }

    pub(super) fn start_pause(&self, budget: Budget, pause: Duration) {
        let mut all = self.pauses.lock();
        let now = Instant::now();
        all.retain(|_, end| *end > now);
        all.insert(budget, now + pause);
    }

    pub(super) fn page(&self, budget: Budget, url: &Url) -> SharedPage {
        let mut all = self.pages.lock();
        all.retain(|_, (asked, _)| asked.elapsed() < PAGE_AGE_MAX);
        if all.len() >= PAGES_MAX {
            all.clear();
        }
        let (_, page) = all.entry((budget, url.clone())).or_insert_with(|| (Instant::now(), Arc::default()));
        Arc::clone(page)
    }

    pub(super) fn address(&self, budget: Budget, file: &Url) -> Address {
        let mut all = self.addresses.lock();
        if all.len() >= ADDRESSES_MAX {
            all.clear();
        }
        Arc::clone(all.entry((budget, file.clone())).or_default())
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
