//! The upstream Hub, in memory. It answers as huggingface.co does.

use crate::spec::Action;
use crate::spec::upstream::HubRepo;
use crate::steps::{Access, File, Name, Op, Who, git_id};
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_hub::{Transport, TransportError};
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, ETAG, RANGE};
use hyper::http::response::Builder;
use hyper::{HeaderMap, Method, Response};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use reqwest::ResponseBuilderExt;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const LATENCY: Duration = Duration::from_millis(10);

#[derive(Default)]
pub struct MockHub {
    repos: Mutex<BTreeMap<Name, HubRepo>>,
    damages_next: AtomicBool,
}

type Answer = (Builder, Bytes);

fn error(status: u16, code: &str) -> Answer {
    let head =
        Response::builder().status(status).header("x-error-code", code).header("x-error-message", code);
    (head, json!({ "error": code }).to_string().into())
}

fn data(json: &Value) -> Answer {
    (Response::builder().header("content-type", "application/json"), json.to_string().into())
}

/// A file as an entry of a tree.
pub fn describe(file: File, version: u8) -> Value {
    let content = file.content(version);
    let size = content.bytes.len();
    let mut entry = json!({ "type": "file", "path": file.path(), "size": size, "oid": content.hash });
    if file.is_large() {
        let pointer =
            format!("version https://git-lfs.github.com/spec/v1\noid sha256:{}\nsize {size}\n", content.hash);
        entry["oid"] = git_id(pointer.as_bytes()).into();
        entry["lfs"] = json!({ "oid": content.hash, "size": size, "pointerSize": pointer.len() });
    }
    entry
}

impl MockHub {
    pub fn change(&self, action: &Action) {
        self.damages_next.fetch_or(action.op == Op::Damage, Ordering::Relaxed);
        self.repos.lock().entry(action.name).or_default().change(&action.op, &action.title);
    }

    pub fn answer(&self, method: &Method, path: &str, headers: &HeaderMap) -> Answer {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let token = text(AUTHORIZATION).and_then(|text| text.strip_prefix("Bearer "));
        let who = Who::ALL.into_iter().find(|who| Some(who.token().as_str()) == token);
        let parts =
            Vec::from_iter(path.split('/').skip(1).map(|part| percent_decode_str(part).decode_utf8_lossy()));
        let parts = Vec::from_iter(parts.iter().map(AsRef::as_ref));
        let (["api", "models", namespace, name, rest @ ..] | [namespace, name, rest @ ..]) = parts.as_slice()
        else {
            return (Response::builder().status(404), Bytes::new());
        };
        let repos = self.repos.lock();
        let found = repos.iter().find(|(known, repo)| {
            let is_hidden = matches!(repo.access, Access::Hidden(..)) && !repo.admits(who);
            known.text().eq_ignore_ascii_case(&format!("{namespace}/{name}"))
                && !repo.commits.is_empty()
                && !is_hidden
        });
        let Some((name, repo)) = found else {
            return error(if who.is_some() { 404 } else { 401 }, "RepoNotFound");
        };
        // Everybody may see what a gated repository has.
        if matches!(rest, ["auth-check"] | ["resolve", ..]) && !repo.admits(who) {
            return error(if who.is_some() { 403 } else { 401 }, "GatedRepo");
        }
        let Some((commit, files)) = repo.meaning(rest.get(1).copied().unwrap_or("main")) else {
            return error(404, "RevisionNotFound");
        };
        match rest {
            [] | ["revision", _] => data(&json!({
                "id": name.text(),
                "sha": commit,
                "private": matches!(repo.access, Access::Hidden(..)),
                "gated": if matches!(repo.access, Access::Gated(..)) { json!("manual") } else { json!(false) },
                "siblings": Value::from_iter(files.keys().map(|file| json!({ "rfilename": file.path() }))),
            })),
            ["auth-check"] => data(&json!({})),
            ["refs"] => {
                let main = json!({ "name": "main", "ref": "refs/heads/main", "targetCommit": commit });
                data(&json!({ "branches": [main], "tags": [], "converts": [] }))
            }
            ["tree", _] => data(&files.iter().map(|(file, version)| describe(*file, *version)).collect()),
            ["resolve", _, path @ ..] => {
                let (head, body) = match files.iter().find(|(file, _)| file.path() == path.join("/")) {
                    Some((file, version)) => self.content(method, *file, *version, text(RANGE)),
                    None => error(404, "EntryNotFound"),
                };
                (head.header("x-repo-commit", commit), body)
            }
            _ => (Response::builder().status(404), Bytes::new()),
        }
    }

    fn content(&self, method: &Method, file: File, version: u8, range: Option<&str>) -> Answer {
        let content = file.content(version);
        let size = content.bytes.len();
        let mut head = Response::builder().header(ETAG, format!("\"{}\"", content.hash));
        let mut bytes = content.bytes.clone();
        if let Some((first, last)) = range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-')) {
            let last = last.parse().unwrap_or(usize::MAX).min(size - 1);
            let first = first.parse().unwrap_or(0).min(last);
            head = head.status(206).header(CONTENT_RANGE, format!("bytes {first}-{last}/{size}"));
            bytes = bytes[first..=last].to_vec();
        }
        // No hash covers a range, so only whole files are damaged.
        if method == Method::GET && bytes.len() == size && self.damages_next.swap(false, Ordering::Relaxed) {
            bytes[size - 2] ^= 1;
        }
        (
            head.header(CONTENT_LENGTH, bytes.len()),
            if method == Method::HEAD { Bytes::new() } else { bytes.into() },
        )
    }
}

#[async_trait]
impl Transport for MockHub {
    async fn ask(&self, request: reqwest::Request) -> Result<reqwest::Response, TransportError> {
        tokio::time::sleep(LATENCY).await;
        let (head, body) = self.answer(request.method(), request.url().path(), request.headers());
        let response = head.url(request.url().clone()).body(body);
        response.map(Into::into).map_err(|e| TransportError { host: None, cause: Some(e.to_string()) })
    }

    async fn download(&self, request: reqwest::Request) -> Result<reqwest::Response, TransportError> {
        self.ask(request).await
    }
}
