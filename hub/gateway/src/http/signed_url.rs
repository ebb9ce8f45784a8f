//! Addresses for content. Clients send no token there, so the address itself proves that its user got it from
//! the cluster. It names the repository, and works on every node.

use crate::http::connection::{bearer, endpoint};
use crate::http::response::{HubBody, json_response, value};
use aws_lc_rs::digest::{Digest, SHA256, digest};
use aws_lc_rs::hmac;
use data_encoding::HEXLOWER_PERMISSIVE;
use hfcache_base::InodeId;
use hfcache_layout::repo_id::RepoId;
use hyper::header::HeaderName;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use serde_json::json;
use std::time::{Duration, SystemTime};

pub const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// `huggingface_hub` uses an address for its next upload, too, unless it expires within a minute.
const UNCACHED_LIFETIME: Duration = Duration::from_secs(59);

const CAS_URL: HeaderName = HeaderName::from_static("x-xet-cas-url");
const ACCESS_TOKEN: HeaderName = HeaderName::from_static("x-xet-access-token");
const EXPIRATION: HeaderName = HeaderName::from_static("x-xet-token-expiration");

/// What an address is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferPurpose {
    Upload,
    Download,
}

impl TransferPurpose {
    /// The part of the path before a pass.
    pub const fn path(self) -> &'static str {
        match self {
            Self::Upload => "uploads",
            Self::Download => "downloads",
        }
    }

    /// How many days an address works after the one on which it was issued. Uploads can take long; for
    /// downloads, clients ask for a new address.
    const fn days_max(self) -> u64 {
        match self {
            Self::Upload => 7,
            Self::Download => 1,
        }
    }
}

/// Where the content of one repository goes, or comes from. Xet clients remember for each address what they
/// have sent there. So it is the same all day, and an interrupted upload continues. On the next day, or after
/// the repository was deleted, it is another one, and nobody relies on content that is no longer here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferToken {
    pub(crate) purpose: TransferPurpose,
    pub repo: RepoId,
    /// The directory of the repository.
    pub dir: InodeId,
    /// The day, counted from 1970.
    pub day: u64,
    /// Changes when content is removed from the repository. It only makes the address a new one for clients.
    pub epoch: Option<u64>,
    signature: Vec<u8>,
}

pub fn today() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs() / DAY.as_secs()
}

impl TransferToken {
    /// Signs a token for a client whose own token was accepted.
    pub fn new(purpose: TransferPurpose, repo: &RepoId, dir: InodeId, day: u64, token: &Digest) -> Self {
        let mut pass = Self { purpose, repo: repo.clone(), dir, day, epoch: None, signature: Vec::new() };
        let key = hmac::Key::new(hmac::HMAC_SHA256, token.as_ref());
        pass.signature = hmac::sign(&key, pass.signed().as_bytes()).as_ref().to_vec();
        pass
    }

    fn signed(&self) -> String {
        format!("{}/{}.{}.{}", self.purpose.path(), self.repo.directory(), self.dir.0, self.day)
    }

    pub fn parse(purpose: TransferPurpose, text: &str) -> Option<Self> {
        let mut parts = text.rsplitn(4, '.');
        let signature = parts.next()?;
        let day = parts.next()?;
        let dir = parts.next()?;
        let directory = parts.next()?;
        let (signature, epoch) = match signature.split_once('-') {
            Some((signature, epoch)) => (signature, Some(epoch.parse().ok()?)),
            None => (signature, None),
        };
        let signature = HEXLOWER_PERMISSIVE.decode(signature.as_bytes()).ok()?;
        let repo = RepoId::from_directory(directory.as_bytes())?;
        Some(Self {
            purpose,
            repo,
            dir: InodeId(dir.parse().ok()?),
            day: day.parse().ok()?,
            epoch,
            signature,
        })
    }

    /// Whether it was issued to a client with this token, and not too long ago.
    fn is_valid(&self, today: u64, token: &Digest) -> bool {
        let key = hmac::Key::new(hmac::HMAC_SHA256, token.as_ref());
        let is_signed = hmac::verify(&key, self.signed().as_bytes(), &self.signature).is_ok();
        is_signed && (self.day..=self.day.saturating_add(self.purpose.days_max())).contains(&today)
    }

    /// The address on the host that the client asked, whatever its name for this node.
    pub fn url(&self, head: &Parts) -> String {
        let signature = HEXLOWER_PERMISSIVE.encode(&self.signature);
        let epoch = self.epoch.map(|epoch| format!("-{epoch}")).unwrap_or_default();
        format!("{}/api/{}.{signature}{epoch}", endpoint(head), self.signed())
    }

    /// The address as Xet clients expect it, in headers.
    pub fn xet_access(&self, head: &Parts) -> [(HeaderName, String); 3] {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let lifetime = if self.epoch.is_some() { UNCACHED_LIFETIME } else { DAY };
        let expires = (now + lifetime).as_secs();
        [(CAS_URL, self.url(head)), (ACCESS_TOKEN, "hfcache".into()), (EXPIRATION, expires.to_string())]
    }

    /// The response that tells a Xet client this address.
    pub fn for_xet(&self, head: &Parts) -> Response<HubBody> {
        let access = self.xet_access(head);
        let [(_, url), (_, token), (_, expires)] = &access;
        let expires: u64 = expires.parse().unwrap_or_default();
        let answer = json!({ "casUrl": url, "accessToken": token, "exp": expires });
        let mut response = json_response(StatusCode::OK, &answer);
        response.headers_mut().extend(access.map(|(name, text)| (name, value(&text))));
        response
    }
}

/// The purpose in a path, and what follows.
fn purpose(path: &str) -> Option<(TransferPurpose, &str)> {
    let (first, rest) = path.strip_prefix("/api/")?.split_once('/')?;
    let purpose = [TransferPurpose::Upload, TransferPurpose::Download]
        .into_iter()
        .find(|purpose| purpose.path() == first)?;
    Some((purpose, rest))
}

/// A path for logs, without secrets.
pub fn shown(path: &str) -> &str {
    match purpose(path) {
        Some((_, secret)) => path.strip_suffix(secret).unwrap_or_default(),
        None => path,
    }
}

/// Whether a client may use this path without the token.
pub fn is_admitted(path: &str, token: &Digest) -> bool {
    let pass =
        purpose(path).and_then(|(purpose, rest)| TransferToken::parse(purpose, rest.split('/').next()?));
    pass.is_some_and(|pass| pass.is_valid(today(), token))
}

/// What an address was issued with: the token of a request, or none.
pub fn token_of(head: &Parts) -> Digest {
    digest(&SHA256, bearer(head).unwrap_or_default().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_layout::repo_id::RepoKind;
    use hyper::Request;
    use hyper::header::{AUTHORIZATION, HOST};

    #[test]
    fn an_address_works_for_one_repository_and_some_days() {
        let (head, ()) = Request::builder()
            .header(HOST, "node7:8610")
            .header(AUTHORIZATION, "Bearer hf_a")
            .body(())
            .unwrap()
            .into_parts();
        let repo = RepoId::new(RepoKind::Model, "acme/tiny-0.5").unwrap();
        let issued =
            |purpose, day| TransferToken::new(purpose, &repo, InodeId(7), day, &token_of(&head)).url(&head);
        let url = issued(TransferPurpose::Upload, today());
        assert_eq!(url, issued(TransferPurpose::Upload, today()));
        let path = url.strip_prefix("http://node7:8610").unwrap();
        let token = digest(&SHA256, b"hf_a");
        let other = digest(&SHA256, b"hf_b");
        assert!(is_admitted(path, &token) && is_admitted(&format!("{path}/v1/shards"), &token));
        assert!(!is_admitted(path, &other) && !is_admitted(&path.replace("tiny", "huge"), &token));
        assert!(!is_admitted("/api/uploads/", &token) && !is_admitted("/api/models", &token));
        assert!(!is_admitted(&path.replace("uploads", "downloads"), &token), "it is for another purpose");
        assert_eq!((shown(path), shown("/api/models")), ("/api/uploads/", "/api/models"));
        for (purpose, days) in [(TransferPurpose::Upload, 7), (TransferPurpose::Download, 1)] {
            let path_of = |day| issued(purpose, day).replace("http://node7:8610", "");
            assert!(is_admitted(&path_of(today() - days), &token));
            assert!(!is_admitted(&path_of(today() - days - 1), &token));
            assert!(!is_admitted(&path_of(today() + 1), &token));
        }
    }
}
