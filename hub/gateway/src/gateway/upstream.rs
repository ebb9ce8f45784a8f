//! Another Hub from which a gateway downloads: huggingface.co, a mirror, or the endpoint of another cluster.
//!
//! ```text
//! exchange   sends one request: with which token, and how long it may take
//! repos      describes repositories, and lists their files
//! content    asks for the bytes of files
//! queries    asks what clients want to know, and the cache does not store
//! check      tries the whole way, for `hfcache doctor`
//! memory     rate limits, addresses and refused tokens
//! faults     what has last gone wrong
//! window     shares the link between downloads
//! transport  the network, or a Hub in memory
//! trust      which certificates count
//! ```

pub(crate) mod check;
pub mod content;
mod exchange;
pub(crate) mod faults;
mod memory;
pub mod queries;
pub mod repos;
pub(crate) mod transport;
mod trust;
pub(super) mod window;

use super::error::DownloadError;
use super::retry::DOWNLOAD_TIMEOUT;
use crate::http::address::address_below;
use crate::http::credentials::{HubToken, TokenHash};
use data_encoding::BASE64;
use faults::{Faults, UpstreamFault};
use hfcache_base::seam::Clock;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::budget::slots::{Slot, Slots, Uid};
use hfcache_cache::threads::within_descriptors;
use hfcache_layout::managed::SiteRules;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::secrets::LoginUrl;
use hyper::header::HeaderValue;
use memory::Memory;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use reqwest::Url;
use std::sync::Arc;
use std::time::Duration;
use transport::{Internet, Transport};
use window::{DownloadWindow, window_size};

/// Most requests for descriptions at a time, and for lists of files. Each needs a connection, and memory for
/// its response.
const REQUESTS_MAX: usize = 32;
const DESCRIPTORS_PER_REQUEST: u64 = 64;
/// The ranges of all files that arrive before their turn fill at most so many windows.
const EARLY_WINDOWS: usize = 5;

/// Where to download from.
#[derive(Clone)]
pub struct UpstreamOptions {
    /// The address of the Hub, such as `https://huggingface.co`.
    pub url: LoginUrl,
    /// The token of the site. It is sent to this address only.
    pub token: Option<String>,
    /// The address of a proxy. Without one, the usual environment variables apply.
    pub proxy: Option<LoginUrl>,
    /// Certificates to trust in addition to those of the system, as PEM.
    pub ca: Vec<u8>,
    pub rules: SiteRules,
    /// How long the first byte of a response may take.
    pub timeout: Duration,
    /// How long to believe that a repository is public.
    pub recheck: Duration,
    /// Replaces the network, and with it `proxy` and `ca`.
    pub transport: Option<Arc<dyn Transport>>,
}

impl Default for UpstreamOptions {
    fn default() -> Self {
        Self {
            url: LoginUrl::default(),
            token: None,
            proxy: None,
            ca: Vec::new(),
            rules: SiteRules::default(),
            timeout: DOWNLOAD_TIMEOUT,
            recheck: Duration::from_secs(600),
            transport: None,
        }
    }
}

impl UpstreamOptions {
    /// Fails if a gateway cannot start with these. Sends nothing.
    pub fn check(self) -> Result<()> {
        self.base().and(self.transport()).map(drop)
    }

    fn base(&self) -> Result<Url> {
        // With an unencoded slash, part of a password would count as the path, which messages name.
        let has_stray_login = |url: &Url| {
            [Some(url.path()), url.query(), url.fragment()]
                .into_iter()
                .flatten()
                .any(|part| part.contains('@'))
        };
        let is_valid = |url: &Url| matches!(url.scheme(), "http" | "https") && !has_stray_login(url);
        let reason = "the address must start with http:// or https://, and a password in it must have %2F, %3F and %23 for /, ? and #";
        Url::parse(self.url.with_login())
            .ok()
            .filter(is_valid)
            .ok_or_else(|| Error::new(Kind::Invalid, reason))
    }

    fn transport(&self) -> Result<Arc<dyn Transport>> {
        match &self.transport {
            Some(transport) => Ok(Arc::clone(transport)),
            None => Ok(Arc::new(Internet::new(self.proxy.as_ref().map(LoginUrl::with_login), &self.ca)?)),
        }
    }
}

/// The upstream Hub as one piece of work uses it.
#[derive(Clone)]
pub struct Upstream {
    transport: Arc<dyn Transport>,
    pub clock: Arc<dyn Clock>,
    base: Url,
    timeout: Duration,
    site_token: Option<HubToken>,
    /// The name and password from the address, for requests without a token.
    login: Option<HeaderValue>,
    /// The user's token, which is tried first, so that each user spends their own rate limit.
    pub(super) user_token: Option<HubToken>,
    /// The token that the user has sent, even if it does not go along to the Hub.
    pub(super) sent_token: Option<TokenHash>,
    /// Whether to ask as the site if the user has no token, or if that is refused.
    may_ask_as_site: bool,
    /// Whose share of the slots it uses.
    pub(super) uid: Uid,
    describing: Slots,
    listing: Slots,
    ahead: Slots,
    pub(super) window: DownloadWindow,
    memory: Arc<Memory>,
    faults: Arc<Faults>,
    /// Why this piece of work is stuck.
    stall: Arc<Mutex<Option<DownloadError>>>,
}

impl Upstream {
    pub fn new(options: &UpstreamOptions, clock: &Arc<dyn Clock>) -> Result<Self> {
        let mut base = options.base()?;
        let slots = |most| Slots::new(within_descriptors(most, DESCRIPTORS_PER_REQUEST));
        Ok(Self {
            transport: options.transport()?,
            clock: Arc::clone(clock),
            login: take_login(&mut base),
            base,
            timeout: options.timeout,
            site_token: options.token.as_deref().map(HubToken::of_any_form),
            user_token: None,
            sent_token: None,
            may_ask_as_site: true,
            uid: None,
            describing: slots(REQUESTS_MAX),
            listing: slots(REQUESTS_MAX),
            ahead: slots(EARLY_WINDOWS * window_size()),
            window: DownloadWindow::new(),
            memory: Arc::new(Memory::new(clock)),
            faults: Arc::new(Faults::new(clock)),
            stall: Arc::default(),
        })
    }

    /// A client of this Hub for one piece of work of a user.
    pub fn for_user(&self, uid: Uid, user_token: Option<HubToken>) -> Self {
        let sent_token = user_token.as_ref().map(HubToken::hash);
        Self { uid, user_token, sent_token, stall: Arc::default(), ..self.clone() }
    }

    /// A client of this Hub for a file that nobody waits for yet.
    pub(crate) fn for_read_ahead(&self) -> Self {
        Self { window: self.window.for_read_ahead(), ..self.clone() }
    }

    /// A client that sees this Hub as the site does.
    pub(crate) fn as_site(&self) -> Self {
        Self { user_token: None, may_ask_as_site: true, ..self.clone() }
    }

    /// A client that sees this Hub as the user alone does. `None` if they have no token.
    pub fn as_user(&self) -> Option<Self> {
        self.user_token.is_some().then(|| Self { may_ask_as_site: false, ..self.clone() })
    }

    /// The right to keep the smallest range in memory.
    pub(crate) fn slot_ahead(&self) -> Option<Slot> {
        self.ahead.try_acquire(self.uid)
    }

    pub fn stall(&self) -> Option<DownloadError> {
        self.stall.lock().clone()
    }

    pub(crate) fn set_stall(&self, reason: Option<DownloadError>) {
        *self.stall.lock() = reason;
    }

    pub(crate) fn last_fault(&self) -> Option<UpstreamFault> {
        self.faults.last()
    }

    /// The host, for messages.
    pub fn host(&self) -> &str {
        self.base.host_str().unwrap_or_default()
    }

    /// The address, without a password.
    pub fn url(&self) -> String {
        format!("{}{}", self.base.origin().ascii_serialization(), self.base.path().trim_end_matches('/'))
    }

    fn address<'a>(&self, path: impl IntoIterator<Item = &'a str>) -> Url {
        address_below(&self.base, path)
    }

    fn api(&self, repo: &RepoId, rest: &[&str]) -> Url {
        let names = ["api", repo.kind.plural()].into_iter().chain(repo.name.split('/'));
        self.address(names.chain(rest.iter().copied()))
    }

    fn is_hub(&self, url: &Url) -> bool {
        url.origin() == self.base.origin()
    }
}

/// Removes the name and password from an address, and returns them as a header.
fn take_login(url: &mut Url) -> Option<HeaderValue> {
    let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    if login == ":" {
        return None;
    }
    url.set_username("").and(url.set_password(None)).ok()?;
    let login: Vec<u8> = percent_decode_str(&login).collect();
    let mut header = HeaderValue::from_str(&format!("Basic {}", BASE64.encode(&login))).ok()?;
    header.set_sensitive(true);
    Some(header)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_layout::repo_id::RepoKind;
    use hfcache_sim::clock::SimClock;

    #[tokio::test]
    async fn addresses_are_those_of_the_hub() {
        let options = |url: &str| UpstreamOptions { url: url.into(), ..UpstreamOptions::default() };
        let clock: Arc<dyn Clock> = SimClock::exact();
        let repo = RepoId::new(RepoKind::Dataset, "acme/rows").unwrap();
        let hub = Upstream::new(&options("https://hub.example/proxy/"), &clock).unwrap();
        let url = hub.api(&repo, &["revision", "refs/pr/1"]);
        assert_eq!(url.as_str(), "https://hub.example/proxy/api/datasets/acme/rows/revision/refs%2Fpr%2F1");
        for wrong in ["", "huggingface.co", "file:///etc/passwd", "ftp://x", "http://me:12/34@host"] {
            assert!(options(wrong).check().is_err(), "{wrong}");
        }
    }
}
