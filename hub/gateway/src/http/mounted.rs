//! The address for clients whose cache is the mount. It has the same routes, below a prefix that no
//! repository can have. Some scripts count the parts of each path, so there is also a form without the prefix.

use aws_lc_rs::hmac;
use hfcache_base::seam::views::LockId;
use hfcache_layout::etag::hex;
use hfcache_layout::lock_file::LockFile;
use hyper::header::HOST;
use hyper::http::request::Parts;
use hyper::{Request, Uri};

const PREFIX: &str = "/-/mounted";
/// Linux connects this address to 127.0.0.1, but clients still name it in their requests.
const BARE_HOST: &str = "0.0.0.0:";
/// Comes before the digest of a lock file, at the end of the prefix.
const LOCK_MARK: char = '.';

/// Added to the extensions of a request to that address: the prefix that was removed from its path.
#[derive(Clone, Debug)]
pub struct Mounted(String);

impl Mounted {
    pub fn of(head: &Parts) -> Option<&Self> {
        head.extensions.get()
    }

    /// Removes the prefix from a request, if it has one. `None` for a request to the plain address.
    pub fn take<B>(request: &mut Request<B>) -> Option<Self> {
        let is_bare =
            request.headers().get(HOST).is_some_and(|host| host.as_bytes().starts_with(BARE_HOST.as_bytes()));
        Self::take_prefix(request).or_else(|| is_bare.then(|| Self::assume(request)))
    }

    fn take_prefix<B>(request: &mut Request<B>) -> Option<Self> {
        let whole = request.uri().path_and_query()?.as_str();
        let after = whole.strip_prefix(PREFIX).filter(|after| after.starts_with(['/', '-', LOCK_MARK]))?;
        let (prefix, rest) = whole.split_at(PREFIX.len() + after.find('/')?);
        let mounted = Self(prefix.to_owned());
        let rest = rest.parse::<Uri>().ok()?;
        *request.uri_mut() = rest;
        request.extensions_mut().insert(mounted.clone());
        Some(mounted)
    }

    /// Treats a request without the prefix like one with it.
    pub fn assume<B>(request: &mut Request<B>) -> Self {
        let mounted = Self(String::new());
        request.extensions_mut().insert(mounted.clone());
        mounted
    }

    pub fn prefix(&self) -> &str {
        &self.0
    }

    /// Whether the address was made with this secret. Compares hashes, so that the time it takes says
    /// nothing.
    pub fn proves(&self, secret: &str) -> bool {
        key(self.0.split(LOCK_MARK).next().unwrap_or_default()) == key(&mounted_url("", Some(secret)))
    }

    /// The client's lock file. A damaged digest stands for the one that refuses everything.
    pub fn lock(&self) -> Option<LockId> {
        let (_, digest) = self.0.split_once(LOCK_MARK)?;
        Some(LockId::parse(digest).unwrap_or_else(|| LockFile::default().id()))
    }
}

fn key(secret: &str) -> String {
    hex(&hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), PREFIX.as_bytes()).as_ref()[..16])
}

/// `HF_ENDPOINT` for clients whose cache is the mount. With a secret, the address shows that it comes from
/// somebody who knows that, without telling it.
pub fn mounted_url(endpoint: &str, secret: Option<&str>) -> String {
    let key = secret.map(|secret| format!("-{}", key(secret))).unwrap_or_default();
    format!("{}{PREFIX}{key}", endpoint.trim_end_matches('/'))
}

/// The same as an address from [`mounted_url`], without a path. `None` unless that is on 127.0.0.1, and has no secret.
pub fn bare_url(mounted: &str) -> Option<String> {
    let port: u16 = mounted.strip_prefix("http://127.0.0.1:")?.strip_suffix(PREFIX)?.parse().ok()?;
    Some(format!("http://{BARE_HOST}{port}"))
}

/// Whether an address is one for clients of the mount.
pub fn is_mounted_url(url: &str) -> bool {
    url.contains(PREFIX) || url.starts_with(&format!("http://{BARE_HOST}"))
}

/// An address from [`mounted_url`] or [`bare_url`], for a job with a lock file.
pub fn locked_url(mounted: &str, lock: &LockFile) -> String {
    let prefix = if mounted.contains(PREFIX) { "" } else { PREFIX };
    format!("{mounted}{prefix}{LOCK_MARK}{}", lock.id())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(uri: &str) -> (Option<Mounted>, String) {
        let mut request = Request::get(uri).body(()).unwrap();
        (Mounted::take(&mut request), request.uri().to_string())
    }

    #[test]
    fn the_prefix_is_removed() {
        assert_eq!(take("/-/mounted/api/models?search=a").1, "/api/models?search=a");
        for other in ["/mounted/a/resolve/main/x", "/-/mountedx/a", "/-/mounted", "/-/mounted-abc"] {
            assert!(matches!(take(other), (None, uri) if uri == other), "{other}");
        }
        let (mounted, rest) = take(&format!("{}/a/b", mounted_url("", Some("secret"))));
        let mounted = mounted.unwrap();
        assert!(rest == "/a/b" && mounted.proves("secret") && !mounted.prefix().contains("secret"));
        assert!(!mounted.proves("other") && !take("/-/mounted/a").0.unwrap().proves(""));
        let lock = LockFile::default();
        let (locked, _) = take(&format!("{}/a", locked_url(&mounted_url("", Some("secret")), &lock)));
        assert!(locked.is_some_and(|locked| locked.proves("secret") && locked.lock() == Some(lock.id())));
    }
}
