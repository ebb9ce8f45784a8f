//! Files that Python clients refuse to load over plain HTTP, because they are too large. They are told
//! instead how to put the file together from parts, as Xet does it. Recent ones also get uploads back the way
//! they have sent them. All other clients, and all other files, get the file as it is.

use super::files::{FileSender, changed};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_gateway::http::audit;
use hfcache_gateway::http::body::Pieces;
use hfcache_gateway::http::client::HubClient;
use hfcache_gateway::http::connection::{Connection, RequestContext, endpoint};
use hfcache_gateway::http::content::send_file;
use hfcache_gateway::http::content::{WantedPart, part};
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::mounted::Mounted;
use hfcache_gateway::http::response::{ApiResult, HubBody, json_response, text, value};
use hfcache_gateway::http::route::LargePart;
use hfcache_gateway::http::signed_url::{TransferPurpose, TransferToken, today, token_of};
use hfcache_layout::etag::{ContentHash, HashKind};
use hfcache_layout::xet::plan::{Framer, XetPlan};
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderMap, HeaderName, LINK, RANGE};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};

const XET_HASH: HeaderName = HeaderName::from_static("x-xet-hash");
/// The version since which `huggingface_hub` requires an `hf_xet` that understands these answers.
const XET_SINCE: (u32, u32) = (1, 28);

impl FileSender {
    /// Adds where a client learns how to put a large file together.
    pub(super) async fn offer_parts(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        hash: &ContentHash,
        size: u64,
        head: &Parts,
        headers: &mut HeaderMap,
    ) {
        let is_upload = async || repo.records().of(commit).await.is_ok_and(|record| record.is_upload());
        let is_offered = size > self.plain_max || size > 0 && can_use_xet(head) && is_upload().await;
        // Its name takes the place of a Xet hash, for which this kind is too short.
        if !is_offered || hash.kind == HashKind::GitSha1 {
            return;
        }
        let kind = repo.id.kind.plural();
        let name = &repo.id.name;
        let url = format!("{}/api/{kind}/{name}/xet-read-token/{commit}", endpoint(head));
        headers.insert(XET_HASH, value(&hash.name));
        headers.insert(LINK, value(&format!("<{url}>; rel=\"xet-auth\"")));
    }

    /// Tells where the large files of a repository are. The address itself is the secret, because clients
    /// send no token there.
    pub(super) fn large_files(&self, repo: &ExistingRepo, head: &Parts) -> Response<HubBody> {
        TransferToken::new(TransferPurpose::Download, &repo.id, repo.dir().ino, today(), &token_of(head))
            .for_xet(head)
    }

    /// Answers requests at that address. What the user may read is checked each time.
    pub(super) async fn large_part(
        &self,
        repo: &ExistingRepo,
        wanted: &LargePart,
        context: RequestContext<'_>,
    ) -> ApiResult {
        let head = context.head;
        let (LargePart::Plan(sha256) | LargePart::Xorb(sha256, _)) = wanted;
        let permit = self.store.access_policy().await?.let_out(&repo.id, "this file", sha256)?;
        let blob = repo.blob_named(sha256).await?.filter(|blob| blob.size > 0);
        let blob = blob.ok_or_else(|| ApiError::no_entry(&repo.id, sha256))?;
        if !self.store.files.has_hash(&blob, sha256).await? {
            return Err(changed(repo, sha256));
        }
        let plan = XetPlan { sha256, size: blob.size };
        let outside = || ApiError::new(StatusCode::RANGE_NOT_SATISFIABLE, "the file has no such part");
        let asked = |size| match part(text(head, RANGE), size) {
            WantedPart::Whole => Ok(0..size),
            WantedPart::Range(range) => Ok(range),
            WantedPart::Outside => Err(outside()),
        };
        match wanted {
            LargePart::Plan(_) => {
                let here = format!("{}{}", endpoint(head), head.uri.path());
                let place = here.split_once("/v2/").map_or(here.as_str(), |(place, _)| place);
                let url = |xorb| format!("{place}/xorbs/{sha256}/{xorb}");
                let wanted = asked(plan.size)?;
                if wanted.start == 0 {
                    audit::downloaded(context, &repo.id, sha256, "");
                }
                let described = plan.describe(&wanted, url);
                Ok(json_response(StatusCode::OK, &described.ok_or_else(outside)?))
            }
            LargePart::Xorb(_, xorb) => {
                let len = plan.xorb_len(*xorb);
                let bytes = asked(len)?;
                let content = plan.content(*xorb, &bytes).ok_or_else(outside)?;
                let framer = Framer::new(content.end - content.start);
                let file = repo.store.open(&blob, permit).await?;
                let mut response =
                    Response::new(HubBody::Right(framed(send_file(file, blob, content), framer)));
                *response.status_mut() = StatusCode::PARTIAL_CONTENT;
                let headers = response.headers_mut();
                headers.insert(CONTENT_LENGTH, (bytes.end - bytes.start).into());
                headers
                    .insert(CONTENT_RANGE, value(&format!("bytes {}-{}/{len}", bytes.start, bytes.end - 1)));
                Ok(response)
            }
        }
    }
}

/// Whether Xet is certain to work where plain HTTP does. It has connections and certificates of its own.
fn can_use_xet(head: &Parts) -> bool {
    let connection = Connection::of(head);
    let is_direct = connection.client.is_some()
        && !connection.is_encrypted
        && !head.headers.contains_key("x-forwarded-for");
    is_direct && Mounted::of(head).is_none() && HubClient::of(head).python >= Some(XET_SINCE)
}

/// Turns content into the chunks of a xorb.
fn framed(mut content: Pieces, mut framer: Framer) -> Pieces {
    Pieces::produce(async move |sender| {
        while let Some(next) = content.next().await {
            for piece in framer.push(next?) {
                if sender.send(Ok(piece)).await.is_err() {
                    return Ok(());
                }
            }
        }
        Ok(())
    })
}
