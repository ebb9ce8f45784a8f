//! Answers requests for files: from the cache, or while a gateway downloads them.

use crate::api::Hub;
use crate::cache::cluster::Repo;
use crate::cache::cluster::content::{Content, Part, part};
use crate::gateway::Arrival;
use crate::gateway::message::WantedFile;
use crate::gateway::relay::Relay;
use crate::http::audit;
use crate::http::connection::Asker;
use crate::http::describe::is_private;
use crate::http::refusal::Refusal;
use crate::http::response::{Answered, HubBody, LINKED_ETAG, LINKED_SIZE, REPO_COMMIT, WARNING, text, value};
use crate::layout::etag::Naming;
use crate::layout::tree::Tree;
use hyper::header::{
    ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, HeaderValue, IF_NONE_MATCH, IF_RANGE,
    RANGE,
};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use serde_json::{Value, json};
use std::ops::Range;
use std::sync::Arc;

impl Hub {
    pub(crate) async fn file(&self, repo: &Repo<'_>, commit: &str, path: &str, asker: Asker<'_>) -> Answered {
        let head = asker.head;
        let downloaded = |start: u64| {
            // Clients ask for the other parts, too.
            if start == 0 {
                audit::downloaded(asker, &repo.id, commit, path);
            }
        };
        if let Some(blob) = repo.file(commit, path).await? {
            let (mut response, range) = self.describe_file(commit, &blob.etag, blob.attr.size, head);
            if head.method == Method::HEAD {
                self.offer_parts(repo, commit, &blob, head, response.headers_mut());
            }
            if let Some(range) = range {
                downloaded(range.start);
                let content = Content::open_for(&self.files, repo.user, blob.attr.ino).await?;
                *response.body_mut() = HubBody::Right(content.send(range));
            }
            return Ok(response);
        }
        let relay = self.absent(repo, commit, path, asker).await?;
        let (etag, commit) = (relay.file.etag().to_owned(), relay.file.commit.clone());
        let (mut response, range) = self.describe_file(&commit, &etag, relay.file.size, head);
        if head.method == Method::HEAD && relay.file.size > self.options.plain_max {
            // Clients check no parts, so they get them from a complete file only.
            let warning = format!("large; Python clients can load {path} after `hfcache pull {}`", repo.id);
            response.headers_mut().insert(WARNING, value(&warning));
        }
        if let Some(range) = range {
            let (start, damaged) = (range.start, self.damaged.clone());
            *response.body_mut() = HubBody::Right(relay.send(range, move || damaged.add(&etag)).await?);
            downloaded(start);
        }
        Ok(response)
    }

    /// How much of a file has arrived in the cluster. Downloads it if it is missing.
    pub(crate) async fn pull(
        &self,
        repo: &Repo<'_>,
        commit: &str,
        path: &str,
        asker: Asker<'_>,
    ) -> Result<Value, Refusal> {
        if let Some(blob) = repo.file(commit, path).await? {
            audit::downloaded(asker, &repo.id, commit, path);
            return Ok(json!({ "done": blob.attr.size, "size": blob.attr.size, "stored": true }));
        }
        let relay = self.absent(repo, commit, path, asker).await?;
        let size = relay.file.size;
        match relay.gateways.fetch(&relay.file, relay.token.as_ref(), None, 0, 0).await? {
            Arrival::Some { done, .. } => Ok(json!({ "done": done, "size": size, "stored": false })),
            Arrival::Stored => {
                audit::downloaded(asker, &repo.id, commit, path);
                Ok(json!({ "done": size, "size": size, "stored": true }))
            }
            // The next request starts again, unless this happens too often.
            Arrival::Damaged => Ok(json!({ "done": 0, "size": size, "stored": false })),
        }
    }

    /// How to get a file that is not in the cache.
    async fn absent(
        &self,
        repo: &Repo<'_>,
        commit: &str,
        path: &str,
        asker: Asker<'_>,
    ) -> Result<Relay, Refusal> {
        let missing = || Refusal::no_entry(&repo.id, path);
        if repo.is_missing(commit, path).await? {
            return Err(missing().in_commit(commit));
        }
        // If nobody knows whether the file exists, `datasets` needs this code, because the file may be optional. Without a
        // commit, no client remembers the answer.
        let tree = self.complete_tree(repo, commit).await?.ok_or_else(missing)?;
        let file = tree.file(path).ok_or_else(|| missing().in_commit(commit))?;
        match self.gateways().await {
            Some(gateways) if !tree.is_local() => {
                let file = WantedFile::new(&repo.id, commit, file);
                Ok(Relay {
                    gateways: Arc::clone(gateways),
                    files: Arc::clone(&self.files),
                    root: self.root,
                    file,
                    // What everybody may use must not depend on the rights of one user.
                    token: asker.token().filter(|_| is_private(repo.dir())),
                })
            }
            _ => {
                self.note_wanted(repo.user, &repo.id, commit, Some(path));
                Err(Refusal::not_held(&repo.id, path))
            }
        }
    }

    /// The complete list of files. Older clients do not store it, but a gateway can.
    async fn complete_tree(&self, repo: &Repo<'_>, commit: &str) -> Result<Option<Tree>, Refusal> {
        if let Some(tree) = repo.known_tree(commit).await? {
            return Ok(Some(tree));
        }
        match self.gateways().await {
            Some(gateways) if gateways.resolve(&repo.id, commit, false).await.is_ok() => {
                Ok(repo.known_tree(commit).await?)
            }
            _ => Ok(None),
        }
    }

    /// The response without its body, and which part of the file to send.
    fn describe_file(
        &self,
        commit: &str,
        etag: &str,
        size: u64,
        head: &Parts,
    ) -> (Response<HubBody>, Option<Range<u64>>) {
        let quoted = format!("\"{etag}\"");
        let mut response = Response::new(HubBody::Left(Default::default()));
        let headers = response.headers_mut();
        headers.insert(REPO_COMMIT, value(commit));
        headers.insert(ETAG, value(&quoted));
        headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        if Naming::of(etag) == Naming::Sha256 {
            headers.insert(LINKED_ETAG, value(&quoted));
            headers.insert(LINKED_SIZE, size.into());
        }
        if text(head, IF_NONE_MATCH).is_some_and(|known| is_among(&quoted, known)) {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            return (response, None);
        }
        // Who continues a damaged download must start again. A server may always ignore a range.
        let is_usable =
            text(head, IF_RANGE).is_none_or(|known| known == quoted) && !self.damaged.contains(etag);
        let range = match part(text(head, RANGE).filter(|_| is_usable), size) {
            Part::Whole => 0..size,
            Part::Range(range) => {
                let shown = format!("bytes {}-{}/{size}", range.start, range.end - 1);
                headers.insert(CONTENT_RANGE, value(&shown));
                *response.status_mut() = StatusCode::PARTIAL_CONTENT;
                range
            }
            Part::Outside => {
                headers.insert(CONTENT_RANGE, value(&format!("bytes */{size}")));
                *response.status_mut() = StatusCode::RANGE_NOT_SATISFIABLE;
                return (response, None);
            }
        };
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        headers.insert(CONTENT_LENGTH, (range.end - range.start).into());
        (response, Some(range).filter(|range| head.method != Method::HEAD && !range.is_empty()))
    }
}

/// Whether an `If-None-Match` header names this etag.
fn is_among(etag: &str, known: &str) -> bool {
    known == "*" || known.split(',').any(|one| one.trim().trim_start_matches("W/") == etag)
}
