//! The upstream Hub, in memory. It answers as huggingface.co does, see `tests/hf/hub_answers.json`.

use crate::spec::Action;
use crate::spec::upstream::{Conditions, HubRepos, change};
use crate::steps::{Access, File, Name, Op, Spender, Token, Who, git_id};
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_gateway::{Transport, TransportError, TransportFailure};
use hfcache_layout::is_commit;
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, ETAG, RANGE};
use hyper::http::response::Builder;
use hyper::{HeaderMap, Method, Response};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use reqwest::ResponseBuilderExt;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

const LATENCY: Duration = Duration::from_millis(10);
/// A little shorter than a job waits.
const STALL: Duration = Duration::from_secs(25);
/// Longer than eviction waits for an answer.
pub const SLOWNESS: Duration = Duration::from_secs(7);

pub const SITE_TOKEN: &str = "hf_site";

pub struct MockHub {
    started: Instant,
    repos: Mutex<HubRepos>,
    conditions: Mutex<Conditions>,
    /// How many tokens each user has replaced.
    replaced: Mutex<BTreeMap<Who, u32>>,
    breaks_next: AtomicBool,
    stalls_next: AtomicBool,
}

type Answer = (Builder, Bytes);

/// The table that the Hub of the tests with real clients has, too.
static CASES: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(include_str!("../../hf/hub_answers.json")).unwrap_or_default());

fn refusal(name: &str) -> Answer {
    let case = &CASES[name];
    // A case that is missing has no valid status, which fails the request.
    let mut head = Response::builder().status(case["status"].to_string().as_str());
    for (header, field) in [("x-error-message", "message"), ("x-error-code", "code")] {
        if let Some(text) = case[field].as_str() {
            head = head.header(header, text);
        }
    }
    (head, json!({ "error": case["message"] }).to_string().into())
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

impl Default for MockHub {
    fn default() -> Self {
        let (repos, conditions, replaced, breaks_next, stalls_next) = Default::default();
        Self { started: Instant::now(), repos, conditions, replaced, breaks_next, stalls_next }
    }
}

impl MockHub {
    pub fn change(&self, action: &Action) {
        self.breaks_next.fetch_or(action.op == Op::Break, Ordering::Relaxed);
        self.stalls_next.fetch_or(action.op == Op::Stall, Ordering::Relaxed);
        *self.replaced.lock().entry(action.who).or_default() += u32::from(matches!(action.op, Op::Token(_)));
        self.conditions.lock().change(action.who, &action.op, self.started.elapsed());
        change(&mut self.repos.lock(), action);
    }

    pub fn is_slow(&self) -> bool {
        self.conditions.lock().is_slow(self.started.elapsed())
    }

    /// The token that this user has now.
    pub fn token(&self, who: Who) -> String {
        format!("hf_{}_{}", who.login(), self.replaced.lock().get(&who).unwrap_or(&0))
    }

    /// Who asks, and with what kind of token. Otherwise the refusal.
    fn identify(&self, token: Option<&str>) -> Result<(Spender, Token), Box<Answer>> {
        let spender = match token {
            None => Some(Spender::Address),
            Some(SITE_TOKEN) => Some(Spender::Site),
            Some(token) => Who::ALL.into_iter().find(|who| self.token(*who) == token).map(Spender::User),
        };
        let conditions = self.conditions.lock();
        let Some(spender) = spender.filter(|spender| conditions.token(*spender) != Token::Invalid) else {
            return Err(refusal("invalid_token").into());
        };
        let Some(left) = conditions.limit(spender, self.started.elapsed()) else {
            return Ok((spender, conditions.token(spender)));
        };
        let (head, body) = refusal("rate_limit");
        Err((head.header("ratelimit", format!("\"api\";r=0;t={}", left.as_secs() + 1)), body).into())
    }

    pub fn answer(&self, method: &Method, path: &str, headers: &HeaderMap) -> Answer {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let (spender, token) =
            match self.identify(text(AUTHORIZATION).and_then(|text| text.strip_prefix("Bearer "))) {
                Ok(asker) => asker,
                Err(refusal) => return *refusal,
            };
        let who = if let Spender::User(who) = spender { Some(who) } else { None };
        let is_known = spender != Spender::Address;
        if path == "/api/whoami-v2" {
            return if is_known { data(&json!({ "type": "user" })) } else { refusal("unknown_user") };
        }
        let parts =
            Vec::from_iter(path.split('/').skip(1).map(|part| percent_decode_str(part).decode_utf8_lossy()));
        let parts = Vec::from_iter(parts.iter().map(AsRef::as_ref));
        let (["api", "models", namespace, name, rest @ ..] | [namespace, name, rest @ ..]) = parts.as_slice()
        else {
            return (Response::builder().status(404), Bytes::new());
        };
        let repos = self.repos.lock();
        let found = Name::ALL.into_iter().zip(repos.iter()).find(|(known, repo)| {
            let is_hidden = repo.is_private() && !repo.admits(who);
            known.text().eq_ignore_ascii_case(&format!("{namespace}/{name}"))
                && !repo.commits.is_empty()
                && !is_hidden
        });
        let Some((name, repo)) = found else {
            return refusal(if is_known { "no_repo" } else { "unknown_user" });
        };
        // Everybody may see what a gated repository has.
        if matches!(rest, ["auth-check"] | ["resolve", ..]) && matches!(repo.access, Access::Gated(..)) {
            if token == Token::Narrow {
                return refusal("narrow_token");
            }
            if !repo.admits(who) {
                return refusal(if is_known { "gated" } else { "gated_for_unknown_user" });
            }
        }
        let Some((commit, files)) = repo.meaning(rest.get(1).copied().unwrap_or("main")) else {
            return refusal("no_revision");
        };
        match rest {
            [] | ["revision", _] => data(&json!({
                // A client that has followed a redirect sees the new name.
                "id": repo.redirect.unwrap_or(name).text(),
                "sha": commit,
                "private": repo.is_private(),
                "gated": if matches!(repo.access, Access::Gated(..)) { json!("manual") } else { json!(false) },
                "siblings": Value::from_iter(files.keys().map(|file| json!({ "rfilename": file.path() }))),
            })),
            ["auth-check"] => data(&json!({})),
            ["refs"] => {
                let main = json!({ "name": "main", "ref": "refs/heads/main", "targetCommit": commit });
                data(&json!({ "branches": [main], "tags": [], "converts": [] }))
            }
            ["tree", _] => {
                let entries = files.iter().map(|(file, version)| describe(*file, *version));
                data(&entries.chain([CASES["unknown_entry"]["entry"].clone()]).collect())
            }
            ["resolve", _, path @ ..] => {
                let (head, body) = match files.iter().find(|(file, _)| file.path() == path.join("/")) {
                    Some((file, _)) if file.is_large() && self.conditions.lock().is_spent(spender) => {
                        refusal("spent_allowance")
                    }
                    Some((file, version)) => self.content(method, *file, *version, text(RANGE)),
                    None => refusal("no_entry"),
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
        let damages = || {
            self.conditions.lock().damages_until.take().is_some_and(|until| self.started.elapsed() < until)
        };
        if method == Method::GET && bytes.len() == size && damages() {
            bytes[size - 2] ^= 1;
        }
        head = head.header(CONTENT_LENGTH, bytes.len());
        if method == Method::HEAD {
            bytes.clear();
        } else if self.breaks_next.swap(false, Ordering::Relaxed) {
            bytes.truncate(bytes.len() / 2);
        }
        (head, bytes.into())
    }
}

#[async_trait]
impl Transport for MockHub {
    async fn ask(&self, request: reqwest::Request) -> Result<reqwest::Response, TransportError> {
        let revision = request.url().path().split_once("/revision/");
        let is_site =
            request.headers().get(AUTHORIZATION).is_none_or(|token| *token == format!("Bearer {SITE_TOKEN}"));
        let is_check = is_site && revision.is_some_and(|(_, revision)| is_commit(revision));
        tokio::time::sleep(if is_check && self.is_slow() { SLOWNESS } else { LATENCY }).await;
        let (head, body) = self.answer(request.method(), request.url().path(), request.headers());
        let response = head.url(request.url().clone()).body(body);
        response.map(Into::into).map_err(|e| TransportFailure::Broken(e.to_string()).into())
    }

    async fn download(&self, request: reqwest::Request) -> Result<reqwest::Response, TransportError> {
        // It begins again if its client leaves.
        if self.stalls_next.load(Ordering::Relaxed) {
            tokio::time::sleep(STALL).await;
            self.stalls_next.store(false, Ordering::Relaxed);
        }
        self.ask(request).await
    }
}
