//! Answers requests for files: from the cache, or while a gateway downloads them.

use super::asker;
use super::recent::Recent;
use super::resolve::admission::count;
use super::waiting::{Waits, gave_up};
use super::wanted::Wishes;
use bytes::Bytes;
use hfcache_base::Backoff;
use hfcache_base::meta::Attr;
use hfcache_cache::access::programs::AccessControl;
use hfcache_cache::cache::cluster::content::FileReader;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::cluster::{Blob, ExistingRepo};
use hfcache_cache::space::CacheSpace;
use hfcache_cache::usage::record::Use;
use hfcache_gateway::gateway::Arrival;
use hfcache_gateway::gateway::error::{Cause, DownloadError};
use hfcache_gateway::gateway::relay::{Relay, Storing, Transfer};
use hfcache_gateway::gateway::retry::Retried;
use hfcache_gateway::http::audit;
use hfcache_gateway::http::client::HubClient;
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::content::send_file;
use hfcache_gateway::http::content::{self, WantedPart};
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::mounted::Mounted;
use hfcache_gateway::http::response::{
    ApiResult, HubBody, LINKED_ETAG, LINKED_SIZE, REPO_COMMIT, text, value, warn,
};
use hfcache_gateway::load::settings::missing_settings;
use hfcache_gateway::load::{Consumer, FileLoader, FileLocation, LoadError};
use hfcache_layout::etag::{ContentHash, HashKind, git_oid};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::tree::{RepoFile, lfs_pointer};
use hyper::header::{
    ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, HeaderValue, IF_NONE_MATCH, RANGE,
};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use serde_json::{Value, json};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// How long HEAD waits for the hash of a file that was never checked. GET waits to the end.
const HEAD_WAIT: Duration = Duration::from_secs(2);
/// How long a pull waits for the batch that has a file, before it asks for that alone.
const BATCH_WAIT: Duration = Duration::from_secs(4);
/// How long to wait until a file that was just written has been saved.
const SAVE_WAIT: Duration = Duration::from_secs(5);

pub(super) struct FileSender {
    pub(super) store: Store,
    pub(super) waits: Arc<Waits>,
    pub(super) wishes: Arc<Wishes>,
    pub(super) loader: Arc<FileLoader>,
    /// Who has asked about a blob that was missing, as clients do before a download.
    pub(super) announced: Recent,
    /// Python clients refuse to load larger files over plain HTTP.
    pub(super) plain_max: u64,
    pub(super) space: Option<Arc<CacheSpace>>,
    pub(super) access: Option<Arc<AccessControl>>,
}

impl FileSender {
    pub(super) async fn file(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        context: RequestContext<'_>,
    ) -> ApiResult {
        self.record_asker(context, repo, commit).await;
        let head = context.head;
        match self.loader.locate(repo, commit, path, &asker(context)).await {
            Ok(located) => self.send(repo, commit, path, located, context).await,
            // `file_exists` would take the error for a missing file, so only the download gets it.
            Err(LoadError::NoSource(file))
                if head.method == Method::HEAD && HubClient::of(head).python.is_some() =>
            {
                Ok(describe_whole(commit, &file, head))
            }
            Err(error) => Err(self.refusal(context, &repo.id, commit, path, error)),
        }
    }

    /// Sends a file as git has it. As on the Hub, a large file is only its pointer.
    pub(super) async fn raw(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        context: RequestContext<'_>,
    ) -> ApiResult {
        let file = match repo.tree(commit).await?.and_then(|tree| tree.file(path).cloned()) {
            Some(listed) => Some(listed),
            None => match self.locate(repo, commit, path, context).await? {
                FileLocation::Here(blob, _) => {
                    blob.etag.map(|etag| RepoFile::of_blob(path.into(), etag, blob.attr.size))
                }
                FileLocation::Upstream(relay) => Some(relay.wanted.file.listed()),
            },
        };
        let Some(file) = file.filter(|file| file.sha256().is_some()) else {
            return self.file(repo, commit, path, context).await;
        };
        let pointer = Bytes::from(lfs_pointer(file.etag(), file.size));
        let hash = ContentHash::new(HashKind::GitSha1, git_oid(&pointer));
        let len = pointer.len() as u64;
        let part = content::part(text(context.head, RANGE), len);
        let (mut response, range) = describe_file(commit, &hash, len, part, context.head);
        if let Some(range) = range {
            *response.body_mut() =
                HubBody::Left(pointer.slice(range.start as usize..range.end as usize).into());
        }
        Ok(response)
    }

    /// Puts the snapshot into the view of this user. Whoever is unknown, or root, may be working for anybody.
    pub(super) async fn record_asker(&self, context: RequestContext<'_>, repo: &ExistingRepo, commit: &str) {
        self.show_snapshot(repo, commit, context.user.map(|user| user.uid).filter(|uid| *uid != 0)).await;
    }

    async fn show_snapshot(&self, repo: &ExistingRepo, commit: &str, uid: Option<u32>) {
        let recorded = self
            .store
            .files
            .unless_outage(self.store.snapshot_askers().record_asker(&repo.id, commit, uid))
            .await;
        if let Some(Err(error)) = recorded {
            tracing::debug!(repo = %repo.id, %error, "record who has asked for a file");
        }
    }

    /// Answers a request for a file. Unless that is refused, it counts as a load.
    pub(super) async fn send(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        located: FileLocation,
        context: RequestContext<'_>,
    ) -> ApiResult {
        if let Some(settings) = Box::pin(missing_settings(repo, commit, path)).await? {
            Box::pin(self.try_out(repo, commit, &settings.path, context)).await.map_err(|error| {
                let message = format!("{path} is refused without its settings: {}", error.message);
                ApiError { message, ..error }.of_listed_file(&repo.id, path)
            })?;
        }
        let is_get = context.head.method == Method::GET;
        let size = match &located {
            FileLocation::Here(blob, _) => blob.attr.size,
            FileLocation::Upstream(relay) if is_get => relay.wanted.file.size,
            // The client either has its own copy, or asks again.
            FileLocation::Upstream(_) => 0,
        };
        let response = self.respond(repo, commit, path, located, context).await;
        let response = response.map_err(|error| error.of_listed_file(&repo.id, path))?;
        if let Some(access) = &self.access
            && (is_get || Mounted::of(context.head).is_none())
        {
            count(
                access,
                context,
                &repo.id,
                vec![Use::Sent { commit: commit.into(), path: path.into(), size }],
            );
        }
        Ok(response)
    }

    /// Fails if this client could not download a file. A full cache may pass it on without storing it.
    async fn try_out(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        context: RequestContext<'_>,
    ) -> Result<(), ApiError> {
        let FileLocation::Upstream(relay) = self.locate(repo, commit, path, context).await? else {
            return Ok(());
        };
        let demand = self.loader.demands.add(&relay).await?;
        let transfer = Transfer {
            range: 0..relay.wanted.file.size,
            is_picking: false,
            storing: Storing::IfItFits,
            retried: Retried::Job(self.waits.timeout),
        };
        let mut pieces = relay
            .send(transfer, demand)
            .await
            .map_err(|error| self.refusal(context, &repo.id, commit, path, LoadError::NotStored(error)))?;
        while pieces.next().await.transpose()?.is_some() {}
        Ok(())
    }

    async fn respond(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        located: FileLocation,
        context: RequestContext<'_>,
    ) -> ApiResult {
        let head = context.head;
        let downloaded = |start: u64| {
            // Clients ask for the other parts, too.
            if start == 0 {
                audit::downloaded(context, &repo.id, commit, path);
            }
        };
        let relay = match located {
            FileLocation::Upstream(relay) => relay,
            FileLocation::Here(blob, permit) => {
                let (file, hash) = self.checked(repo, commit, path, blob, head).await?;
                let part = self.part_to_send(context, &repo.id, &hash.name, file.size).await?;
                let (mut response, range) = describe_file(commit, &hash, file.size, part, head);
                if head.method == Method::HEAD {
                    self.offer_parts(repo, commit, &hash, file.size, head, response.headers_mut()).await;
                }
                if let Some(range) = range {
                    downloaded(range.start);
                    let content =
                        FileReader::open_for(&self.store.files, context.user, file.ino, permit).await?;
                    *response.body_mut() = HubBody::Right(send_file(content, file, range));
                }
                return Ok(response);
            }
        };
        let hash = relay.wanted.file.hash();
        // Its job has waited for it in a view, which can give no reasons.
        if let Some(user) = context.user
            && head.method == Method::GET
            && Mounted::of(head).is_some()
            && let Some(error) = self.loader.broken_promise(&repo.id, user.uid, &hash.name)
        {
            let refusal = self.refusal(context, &repo.id, commit, path, LoadError::NotStored(error));
            return Err(if refusal.is_transient() {
                gave_up(&repo.id, self.waits.timeout, refusal)
            } else {
                refusal
            });
        }
        let commit = relay.wanted.file.commit.clone();
        let part = self.part_to_send(context, &repo.id, &hash.name, relay.wanted.file.size).await?;
        let (mut response, range) = describe_file(&commit, &hash, relay.wanted.file.size, part, head);
        if head.method == Method::HEAD {
            self.announce(context, &hash.name);
        }
        if head.method == Method::HEAD && relay.wanted.file.size > self.plain_max {
            // Clients check no parts, so they get them from a complete file only.
            warn(
                &mut response,
                "large",
                &format!("Python clients can load {path} after `hfcache pull {}`", repo.id),
            );
        }
        if let Some(range) = range {
            let start = range.start;
            // To continue a download, clients leave the end open.
            let is_picking = text(head, RANGE).is_some_and(|asked| !asked.ends_with('-'))
                && range.end - start < relay.wanted.file.size;
            let storing = self.storing(context, &repo.id, &relay, &range).await;
            let demand = if is_picking || storing == Storing::Never {
                None
            } else {
                Some(self.loader.demands.add(&relay).await?)
            };
            let transfer = Transfer { range, is_picking, storing, retried: Retried::Job(self.waits.timeout) };
            let sent = relay.send(transfer, demand).await;
            let record = |error: &_| self.record_failure(context, &repo.id, &commit, path, error);
            *response.body_mut() = HubBody::Right(sent.inspect_err(record)?);
            downloaded(start);
        }
        Ok(response)
    }

    /// A client that downloads asks about a file first. One that streams does not.
    async fn storing(
        &self,
        context: RequestContext<'_>,
        id: &RepoId,
        relay: &Relay,
        range: &Range<u64>,
    ) -> Storing {
        let file = &relay.wanted.file;
        if self.is_announced(context, file.etag()) {
            // It would put a file together from parts that nobody has checked.
            return if *range == (0..file.size) { Storing::IfItFits } else { Storing::Always };
        }
        match &self.space {
            Some(space) if id.kind == RepoKind::Dataset && space.would_displace(id, &file.listed()).await => {
                Storing::Never
            }
            _ => Storing::IfItFits,
        }
    }

    /// The version of a file that has the hash which the commit promises, and that hash.
    pub(super) async fn checked(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        blob: Blob,
        head: &Parts,
    ) -> Result<(Attr, ContentHash), ApiError> {
        let files = &self.store.files;
        let file = self.saved(blob.attr).await?;
        // A job that reads one file of the mount should not pay for the list of a large dataset.
        let is_job = head.method == Method::HEAD && Mounted::of(head).is_some();
        let tree =
            if is_job && repo.is_long_and_checked(commit).await? { None } else { repo.tree(commit).await? };
        let listed = tree.as_ref().and_then(|tree| tree.file(path));
        let named = || blob.etag.as_deref().map(ContentHash::of_name);
        let Some(hash) = listed.map(|listed| listed.hash.clone()).or_else(named) else {
            return Ok((file.clone(), files.etag_of(&file).await?));
        };
        let is_right = match (head.method == Method::HEAD, Mounted::of(head)) {
            _ if listed.is_some_and(|listed| listed.size != file.size) => false,
            // They read the file themselves.
            (true, Some(_)) => true,
            (true, None) => self
                .waits
                .clock
                .within(HEAD_WAIT, files.has_hash(&file, &hash.name))
                .await
                .unwrap_or(Ok(true))?,
            (false, _) => files.has_hash(&file, &hash.name).await?,
        };
        if is_right { Ok((file, hash)) } else { Err(changed(repo, path)) }
    }

    /// Waits until a file that a program on this node has written has a version.
    async fn saved(&self, file: Attr) -> Result<Attr, ApiError> {
        let mut backoff = Backoff::new(self.waits.clock.as_ref(), SAVE_WAIT);
        while self.store.files.is_dirty(file.ino) && backoff.wait().await {}
        let file = self.store.files.attr(file.ino).await?.attr;
        self.store.files.require_unchanged(&file).await?;
        Ok(file)
    }

    /// How much of a file has arrived in the cluster. Downloads it if it is missing.
    pub(super) async fn pull(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        context: RequestContext<'_>,
    ) -> Result<Value, ApiError> {
        // It is pulled for everybody.
        self.show_snapshot(repo, commit, None).await;
        let asker = asker(context);
        let batch = Box::pin(self.loader.await_batch(repo, commit, path, &asker, Consumer::Pull));
        self.waits.clock.within(BATCH_WAIT, batch).await.transpose()?;
        let (size, arrival) = match self.locate(repo, commit, path, context).await? {
            FileLocation::Here(blob, _) => (blob.attr.size, Arrival::Stored),
            FileLocation::Upstream(Relay { gateways, wanted, .. }) => {
                (wanted.file.size, gateways.progress(&wanted).await?)
            }
        };
        match arrival {
            Arrival::Some { done, .. } => Ok(json!({ "done": done, "size": size, "stored": false })),
            Arrival::Stored => {
                audit::downloaded(context, &repo.id, commit, path);
                Ok(json!({ "done": size, "size": size, "stored": true }))
            }
            // The next request starts again, unless this happens too often.
            Arrival::Damaged => Ok(json!({ "done": 0, "size": size, "stored": false })),
        }
    }

    /// Finds where a file is. Fails if it is withdrawn. Only says that a file does not exist if that is
    /// certain.
    pub(super) async fn locate(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        context: RequestContext<'_>,
    ) -> Result<FileLocation, ApiError> {
        let located = self.loader.locate(repo, commit, path, &asker(context)).await;
        located.map_err(|error| self.refusal(context, &repo.id, commit, path, error))
    }

    /// Records a failed download for `hfcache wanted`. No import would help against a rule of the site.
    fn record_failure(
        &self,
        context: RequestContext<'_>,
        id: &RepoId,
        commit: &str,
        path: &str,
        error: &DownloadError,
    ) {
        if error.cause != Cause::SiteRule {
            self.wishes.record_wanted(context.user, id, commit, Some(path));
        }
    }

    /// What to tell a client that does not get a file. Records what an administrator could import.
    pub(super) fn refusal(
        &self,
        context: RequestContext<'_>,
        id: &RepoId,
        commit: &str,
        path: &str,
        error: LoadError,
    ) -> ApiError {
        let record = || self.wishes.record_wanted(context.user, id, commit, Some(path));
        let error = match error {
            LoadError::NoSuchFile => return ApiError::no_entry(id, path).in_commit(commit),
            LoadError::Unknown => {
                record();
                // Programs ask for many optional files, and get the same answer as without a network. But this
                // library then builds another model than the one that was published.
                let guesses = HubClient::of(context.head).is_sentence_transformers;
                return ApiError::unknown_file(id, path, !guesses);
            }
            LoadError::Unanswered(error) => return error.into(),
            LoadError::NoSource(_) => {
                record();
                ApiError::not_held(id, path).recorded()
            }
            LoadError::NotStored(error) => {
                self.record_failure(context, id, commit, path, &error);
                match error.cause {
                    cause if cause.is_transient() || cause.is_wrong_set_up() || cause.is_hidden() => {
                        error.into()
                    }
                    // After a status from 500, clients would ask again for half a minute.
                    cause => ApiError::not_held(id, path).because(&error.message).caused_by(cause),
                }
            }
            LoadError::Forbidden(reason) => reason.into(),
            LoadError::Cluster(error) => error.into(),
        };
        error.of_listed_file(id, path)
    }
}

/// The answer to HEAD.
pub(super) fn describe_whole(commit: &str, file: &RepoFile, head: &Parts) -> Response<HubBody> {
    describe_file(commit, &file.hash, file.size, WantedPart::Whole, head).0
}

/// The response without its body, and which bytes to send.
fn describe_file(
    commit: &str,
    hash: &ContentHash,
    size: u64,
    part: WantedPart,
    head: &Parts,
) -> (Response<HubBody>, Option<Range<u64>>) {
    let quoted = format!("\"{}\"", hash.name);
    let mut response = Response::new(HubBody::Left(Default::default()));
    let headers = response.headers_mut();
    headers.insert(REPO_COMMIT, value(commit));
    headers.insert(ETAG, value(&quoted));
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    if hash.kind.is_large() {
        headers.insert(LINKED_ETAG, value(&quoted));
        headers.insert(LINKED_SIZE, size.into());
    }
    if text(head, IF_NONE_MATCH).is_some_and(|known| is_among(&quoted, known)) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        return (response, None);
    }
    let range = match part {
        WantedPart::Whole => 0..size,
        WantedPart::Range(range) => {
            let shown = format!("bytes {}-{}/{size}", range.start, range.end - 1);
            headers.insert(CONTENT_RANGE, value(&shown));
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            range
        }
        WantedPart::Outside => {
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

/// The error for a file that somebody has changed in the cache.
pub(super) fn changed(repo: &ExistingRepo, path: &str) -> ApiError {
    tracing::warn!(repo = %repo.id, path, "a file in the cache does not have its hash; run `hfcache verify --remove`");
    let message = format!(
        "{path} of {0} was changed in the shared cache; `hfcache verify {0} --remove` takes it away",
        repo.id
    );
    ApiError::new(StatusCode::NOT_FOUND, message).of_listed_file(&repo.id, path)
}

/// Whether an `If-None-Match` header names this etag.
fn is_among(etag: &str, known: &str) -> bool {
    known == "*" || known.split(',').any(|one| one.trim().trim_start_matches("W/") == etag)
}
