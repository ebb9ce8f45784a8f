//! Requests for the rest of a file. If the part that their client has may be damaged, it must not become a
//! file that looks complete.

use super::files::FileSender;
use hfcache_base::access::NOBODY;
use hfcache_cache::cache::cluster::unchecked::ReceivedFrom;
use hfcache_gateway::http::client::HubClient;
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::content::{WantedPart, part};
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::response::text;
use hfcache_layout::repo_id::RepoId;
use hyper::header::{IF_RANGE, RANGE};
use hyper::{Method, StatusCode};
use std::time::Duration;

/// How long an announced file is remembered: longer than any download takes.
const ANNOUNCED_AGE_MAX: Duration = Duration::from_secs(86_400);

impl FileSender {
    /// The part of a file to send.
    pub(super) async fn part_to_send(
        &self,
        context: RequestContext<'_>,
        repo: &RepoId,
        etag: &str,
        size: u64,
    ) -> Result<WantedPart, ApiError> {
        let head = context.head;
        let uid = context.user.map(|user| user.uid);
        let is_same = text(head, IF_RANGE).is_none_or(|known| known == format!("\"{etag}\""));
        let asked = if is_same { text(head, RANGE) } else { None };
        let part = part(asked, size);
        let is_rest = matches!(&part, WantedPart::Range(range) if range.start > 0 && range.end == size);
        if head.method == Method::HEAD || !is_rest {
            return Ok(part);
        }
        // To continue a download, clients leave the end open.
        let is_open = asked.is_some_and(|asked| asked.ends_with('-'));
        // A server may ignore a range. But a stream of `HfFileSystem` would take the whole file for the rest.
        // Unlike a download, it begins without HEAD.
        let can_start_again = HubClient::of(head).python.is_none() || self.is_announced(context, etag);
        match self.store.unchecked().received(repo, etag, uid).await? {
            ReceivedFrom::Sound => Ok(part),
            _ if is_open && can_start_again => Ok(WantedPart::Whole),
            ReceivedFrom::Doubtful if !is_open => Ok(part),
            _ => {
                let message = "the part of this file that you have received may be damaged; read the file again from its beginning";
                Err(ApiError::new(StatusCode::PRECONDITION_FAILED, message).shown())
            }
        }
    }

    pub(super) fn is_announced(&self, context: RequestContext<'_>, etag: &str) -> bool {
        self.announced.is_recent(etag, context.user.map_or(NOBODY, |user| user.uid), ANNOUNCED_AGE_MAX)
    }

    /// Records that a client is about to download a file that is not in the cache.
    pub(super) fn announce(&self, context: RequestContext<'_>, etag: &str) {
        self.announced.add(etag, context.user.map_or(NOBODY, |user| user.uid));
    }
}
