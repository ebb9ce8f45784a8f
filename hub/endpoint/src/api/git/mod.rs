//! Answers git and git-lfs, for reading only. Nothing is stored for them: git's objects are made from the lists of
//! files. See ADR 0036.
//!
//! ```text
//! fetch     chooses the commits to send       refs        lists branches and tags
//! pack      sends their objects               lfs         leads to the large files
//! history   gives commits their parents       content     gets lists and small files
//! objects   makes trees and pointers          attributes  marks the pointers as such
//! protocol  reads requests, writes packets
//! ```

mod attributes;
mod content;
mod fetch;
pub(super) mod history;
mod lfs;
mod objects;
mod pack;
pub(crate) mod protocol;
mod refs;

use super::files::FileSender;
use super::info::Descriptions;
use super::resolve::Revisions;
use super::{Hub, budget_client};
use crate::upload::body::{BodyLimit, Sent};
use crate::upload::lfs::Batch;
use hfcache_base::access::is_private;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::threads::parse_in_place;
use hfcache_gateway::gateway::error::Cause;
use hfcache_gateway::http::client::{GitProgram, HubClient};
use hfcache_gateway::http::connection::{Connection, RequestContext};
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::response::{ApiResult, ERROR_MESSAGE, HubBody, text, value};
use hfcache_gateway::http::route::{GitRequest, HubRoute, UrlQuery};
use hfcache_layout::lock_file::RepoLines;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use history::Roots;
use hyper::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use protocol::{Command, Packets, REQUEST_MAX};
use serde_json::json;

const GIT_PROTOCOL: HeaderName = HeaderName::from_static("git-protocol");
const COMMAND: BodyLimit = BodyLimit::streamed(REQUEST_MAX, 4 * REQUEST_MAX);
/// The types of the answers.
const CAPABILITIES: &str = "application/x-git-upload-pack-advertisement";
const RESULT: &str = "application/x-git-upload-pack-result";
const LFS: &str = "application/vnd.git-lfs+json";

/// A request for a repository that its user may read.
struct Visit<'a> {
    context: RequestContext<'a>,
    /// As the client has spelled it.
    name: RepoId,
    repo: ExistingRepo,
    locked: Option<&'a RepoLines>,
    revisions: &'a Revisions,
    descriptions: &'a Descriptions,
    files: &'a FileSender,
    roots: &'a Roots,
}

impl Visit<'_> {
    /// Whether the job's lock file lets it have a commit.
    fn allows(&self, commit: &str) -> bool {
        self.locked.is_none_or(|lines| !lines.excludes(Some(commit)))
    }
}

fn response(kind: &'static str, body: HubBody) -> Response<HubBody> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

fn no_push(id: &RepoId) -> ApiError {
    let kind = match id.kind {
        RepoKind::Model => String::new(),
        other => format!(" --repo-type {}", other.singular()),
    };
    let message = format!(
        "nothing was pushed: git can only read from hfcache. To upload this directory to the cluster, run \
         `hf upload {} .{kind}`",
        id.name
    );
    ApiError::new(StatusCode::FORBIDDEN, message)
}

/// The Hub tells people to log in, and with git, they would try a password.
fn with_token_advice(mut error: ApiError) -> ApiError {
    if matches!(Cause::of_response(&error), Cause::Gated | Cause::UnknownToken)
        && !error.message.contains("HF_TOKEN")
    {
        error.message += " (if the name is right, set HF_TOKEN to a token with access; git uses that, too)";
    }
    error
}

/// Fails unless the first request of git is that of a fetch that the node understands.
fn check_greeting(head: &Parts, query: &UrlQuery, id: &RepoId) -> Result<(), ApiError> {
    if query.get("service") == Some("git-receive-pack") {
        return Err(no_push(id));
    }
    if !text(head, GIT_PROTOCOL).is_some_and(|wishes| wishes.split(':').any(|wish| wish == "version=2")) {
        let message = "hfcache only speaks version 2 of git's protocol; use git 2.26 or later, or add \
                       `-c protocol.version=2` after `git`";
        return Err(ApiError::new(StatusCode::BAD_REQUEST, message));
    }
    Ok(())
}

impl Hub {
    pub(super) async fn answer_git(
        &self,
        context: RequestContext<'_>,
        (name, request): (RepoId, GitRequest),
        locked: Option<&RepoLines>,
        query: &UrlQuery,
        sent: &mut Sent<'_>,
    ) -> ApiResult {
        let visit = async || {
            let repo = self.revisions.repo(context, name.clone()).await.map_err(with_token_advice)?;
            let Self { revisions, descriptions, files, git_roots: roots, .. } = self;
            Ok::<_, ApiError>(Visit {
                context,
                name: name.clone(),
                repo,
                locked,
                revisions,
                descriptions,
                files,
                roots,
            })
        };
        Ok(match request {
            GitRequest::Greeting => {
                check_greeting(context.head, query, &name)?;
                visit().await?;
                let mut packets = Packets::default();
                for line in ["version 2", "ls-refs", "fetch=shallow", "object-format=sha1"] {
                    packets.line(line);
                }
                response(CAPABILITIES, HubBody::Left(packets.finish().into()))
            }
            GitRequest::Command => {
                let is_gzip = text(context.head, CONTENT_ENCODING) == Some("gzip");
                let body = sent.read_all(&COMMAND).await?;
                let body = match parse_in_place(body, |body| Command::parse(&body, is_gzip))? {
                    Command::ListRefs(prefixes) => {
                        HubBody::Left(Box::pin(visit().await?.list_refs(&prefixes)).await?.into())
                    }
                    Command::Fetch(fetch) => {
                        let budget = self.loader.budgets.of(budget_client(context));
                        Box::pin(visit().await?.fetch(&fetch, &budget)).await?
                    }
                };
                response(RESULT, body)
            }
            GitRequest::LargeFiles => {
                let batch: Batch = sent.json().await?;
                if batch.operation != "download" {
                    return Err(no_push(&name));
                }
                response(LFS, HubBody::Left(visit().await?.large_files(&batch).await?.to_string().into()))
            }
        })
    }

    /// Git knows nothing of `HF_TOKEN`. Gives its request the token that the other clients of its user would send,
    /// unless the repository is known to need none.
    pub(super) async fn add_token_of_git(&self, head: &mut Parts) {
        let Some(process) = Connection::of(head).process else { return };
        let Some(mut route) = HubRoute::find(&head.method, head.uri.path()) else { return };
        let Some((name, _)) = route.target() else { return };
        if !head.headers.contains_key(AUTHORIZATION)
            && !matches!(self.store.existing(name).await, Ok(Some(repo)) if !is_private(repo.dir()))
            && let Some(token) = self.store.files.memory.open.programs.token_of_git(process).await
        {
            head.headers.insert(AUTHORIZATION, value(&format!("Bearer {token}")));
        }
    }
}

/// Puts a refusal into the form that git or git-lfs shows to its user.
pub(super) fn reword(head: &Parts, refusal: &mut Response<HubBody>) {
    let Some(program) = HubClient::of(head).git else { return };
    let Some(message) = refusal.headers().get(ERROR_MESSAGE).and_then(|message| message.to_str().ok()) else {
        return;
    };
    // After 401, both would ask for a password.
    let status =
        if refusal.status() == StatusCode::UNAUTHORIZED { StatusCode::FORBIDDEN } else { refusal.status() };
    let (status, kind, body) = match program {
        GitProgram::Lfs => (status, LFS, json!({ "message": message }).to_string().into()),
        // Of a command that has failed, git would only show the status.
        GitProgram::Git if head.method == Method::POST => {
            let mut packets = Packets::default();
            packets.line(&format!("ERR {message}"));
            (StatusCode::OK, RESULT, packets.finish())
        }
        GitProgram::Git => (status, "text/plain; charset=utf-8", format!("{message}\n").into()),
    };
    *refusal.status_mut() = status;
    refusal.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    *refusal.body_mut() = HubBody::Left(body.into());
}
