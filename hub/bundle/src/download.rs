//! Downloads repositories into an ordinary cache, on a machine with internet access and without a cluster.

use super::have::Have;
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_base::seam::Clock;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::add::{Addition, NewCommit};
use hfcache_cache::cache::directory::hashing::{hash, read_small};
use hfcache_cache::cache::directory::import_session::origin;
use hfcache_cache::cache::directory::{PlainCache, PlainRepo};
use hfcache_cache::cache::published_refs::PublishedRefs;
use hfcache_cache::cache::records::{Claims, RepoRecords};
use hfcache_cache::wanted::choice::FileChoice;
use hfcache_gateway::gateway::error::{Cause, DownloadError};
use hfcache_gateway::gateway::message::{UpstreamQuery, WantedFile};
use hfcache_gateway::gateway::pieces::{Pieces, Source};
use hfcache_gateway::gateway::retry::{DOWNLOAD_TIMEOUT, Retried, Retry};
use hfcache_gateway::gateway::upstream::repos::{Description, Listing, named_in};
use hfcache_gateway::gateway::upstream::{Upstream, UpstreamOptions};
use hfcache_gateway::http::credentials::HubToken;
use hfcache_layout::branch::MAIN;
use hfcache_layout::origin::CommitSource;
use hfcache_layout::paths::{BLOBS, INCOMPLETE, RepoLock, beside};
use hfcache_layout::repo_id::{RepoAt, RepoId, RepoKind, is_commit};
use hfcache_layout::rules::imported::Visibility;
use hfcache_layout::tree::{RepoFile, Tree};
use hfcache_layout::weights::roles::{GENERATION_CONFIG, is_for_transformers};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{Seek, Write};
use std::sync::Arc;
use std::time::Duration;

const CONCURRENT_FILES: usize = 4;
const CONFIG_MAX: u64 = 4 << 20;
/// A firewall may drop the question without any answer.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(20);

fn failure(error: DownloadError) -> Error {
    let advice =
        if error.cause.is_hidden() { "; check the name, or set HF_TOKEN to a token with access" } else { "" };
    Error::new(Kind::Unavailable, error.message + advice)
}

pub struct Downloader {
    upstream: Arc<Upstream>,
    cache: PlainCache,
}

/// A revision as the Hub has it.
pub struct Remote {
    /// With the name that the Hub gives it, and its commit.
    pub at: RepoAt,
    /// The files to download.
    pub files: Vec<RepoFile>,
    asked: RepoAt,
    commit: String,
    tree: Tree,
    /// `None` if the Hub does not list them.
    refs: Option<PublishedRefs>,
}

impl Remote {
    /// Keeps the files that these requests need, and returns the others.
    pub fn keep(&mut self, choice: &FileChoice) -> Vec<RepoFile> {
        choice.narrow(self.at.id.kind, &self.tree.files, &mut self.files)
    }

    /// Adds the `generation_config.json` beside the weights, because a cluster refuses them without it.
    pub fn add_settings(&mut self) {
        let weights = self.files.iter().filter(|file| is_for_transformers(&file.path));
        let paths: BTreeSet<String> = weights.map(|file| beside(&file.path, GENERATION_CONFIG)).collect();
        let listed = paths.iter().filter_map(|path| self.tree.file(path));
        let settings: Vec<RepoFile> = listed.filter(|file| !self.files.contains(file)).cloned().collect();
        self.files.extend(settings);
    }

    /// Leaves out the large files that the other side has. Small ones may name further repositories to pack.
    pub fn skip(&mut self, have: &Have) {
        self.files.retain(|file| !file.is_large() || !have.has(&self.at.id, file.etag()));
    }

    /// The files that were asked for and do not exist.
    pub fn absent(&self, choice: &FileChoice) -> Vec<String> {
        choice.absent(&self.tree)
    }
}

impl Downloader {
    /// The token in the options is the user's own.
    pub fn new(mut options: UpstreamOptions, cache: PlainCache, clock: &Arc<dyn Clock>) -> Result<Self> {
        let token = options.token.take().as_deref().map(HubToken::of_any_form);
        Ok(Self { upstream: Arc::new(Upstream::new(&options, clock)?.for_user(None, token)), cache })
    }

    fn retry(&self) -> Retry {
        Retry::new(&self.upstream.clock, Retried::Job(DOWNLOAD_TIMEOUT))
    }

    /// Waits while the Hub limits requests. Without a connection, it fails at once.
    pub async fn look_up(&self, asked: &RepoAt) -> Result<Remote> {
        let mut retry = self.retry();
        loop {
            match self.try_look_up(asked).await {
                Err(error) if error.cause == Cause::RateLimited => {
                    retry.after(error).await.map_err(failure)?
                }
                found => return found.map_err(failure),
            }
        }
    }

    /// What the Hub calls a repository; `None` if it does not say. `commit` is `None` for a plain folder. Fails if the
    /// Hub cannot be reached.
    pub async fn visibility(&self, id: &RepoId, commit: Option<&str>) -> Result<Option<Visibility>> {
        // Without a token, because a mirror may show a repository to one user only, and not call it private.
        let anybody = self.upstream.for_user(None, None);
        let answer = match (self.describe(&anybody, id, MAIN).await?, commit) {
            (Err(error), Some(commit)) if error.cause == Cause::NoRevision => {
                self.describe(&anybody, id, commit).await?
            }
            (answer, _) => answer,
        };
        Ok(match answer {
            Ok(described) => Some(Visibility::of(&described.about)),
            Err(error) if error.is_gated() => Some(Visibility::Gated),
            Err(error) if !error.cause.is_hidden() => None,
            Err(_) if commit.is_some() => Some(Visibility::Private),
            // Most folders have a name that the Hub does not know at all.
            Err(_) => match self.upstream.as_user() {
                Some(user) => self.describe(&user, id, MAIN).await?.ok().map(|_| Visibility::Private),
                None => None,
            },
        })
    }

    /// The list of the files of a commit, or why the Hub does not give it. Fails if the Hub cannot be reached.
    pub async fn list(&self, id: &RepoId, commit: &str) -> Result<Result<Tree>> {
        let described = self.describe(&self.upstream, id, commit).await?;
        let list = async {
            let described = described.map_err(failure)?;
            if described.commit != commit {
                return Err(Error::new(Kind::Protocol, "the Hub has described another commit"));
            }
            let id = named_in(id, &described.about);
            let upstream = self.upstream.with_access(&id, &described).await.map_err(failure)?;
            upstream.tree(&id, &described, Listing::Complete).await.map_err(failure)
        };
        Ok(list.await)
    }

    /// The Hub's description or its refusal. Waits while the Hub limits requests, and fails without an answer.
    async fn describe(
        &self,
        hub: &Upstream,
        id: &RepoId,
        revision: &str,
    ) -> Result<Result<Description, DownloadError>> {
        let mut retry = self.retry();
        loop {
            match hub.clock.within(VISIBILITY_TIMEOUT, hub.describe(id, revision)).await {
                None => return Err(Error::new(Kind::Unavailable, format!("{} does not answer", hub.host()))),
                Some(Err(error)) if error.cause == Cause::RateLimited => {
                    retry.after(error).await.map_err(failure)?
                }
                Some(Err(error)) if error.cause.is_cut_off() => return Err(failure(error)),
                Some(answer) => return Ok(answer),
            }
        }
    }

    async fn try_look_up(&self, asked: &RepoAt) -> Result<Remote, DownloadError> {
        let described = self.upstream.describe(&asked.id, asked.revision.as_deref().unwrap_or(MAIN)).await?;
        let id = named_in(&asked.id, &described.about);
        let upstream = self.upstream.with_access(&id, &described).await?;
        let refs = match upstream.answer(&UpstreamQuery::Refs { repo: id.directory(), with_prs: true }).await
        {
            Err(error) if error.cause == Cause::RateLimited => return Err(error),
            answer => answer.ok().and_then(|answer| PublishedRefs::of(&answer, upstream.clock.wall())),
        };
        let tree = upstream.tree(&id, &described, Listing::Complete).await?;
        let commit = described.commit;
        let at = RepoAt { id, revision: Some(commit.clone()) };
        Ok(Remote { at, files: tree.files.clone(), asked: asked.clone(), commit, tree, refs })
    }

    /// Continues an interrupted download. `progress` gets numbers of bytes, also of what is there already.
    pub async fn download(&self, remote: &Remote, progress: &dyn Fn(u64)) -> Result<()> {
        let repo = self.cache.repo(remote.at.id.clone());
        fs::create_dir_all(repo.dir().join(BLOBS))?;
        let _only_one = repo.repo.lock(RepoLock::Import).await?;
        let blobs: BTreeMap<&str, &RepoFile> = remote.files.iter().map(|file| (file.etag(), file)).collect();
        progress(
            remote.files.iter().map(|file| file.size).sum::<u64>()
                - blobs.values().map(|file| file.size).sum::<u64>(),
        );
        let stored = stream::iter(blobs.into_values()).map(async |file| {
            let stored = self.store(&repo, WantedFile::new(&repo.id, &remote.commit, file), progress).await;
            stored.map_err(|e| e.context(file.path.clone()))
        });
        stored.buffer_unordered(CONCURRENT_FILES).try_collect::<()>().await?;
        let files = remote.files.iter().map(|file| (file.path.clone(), file.etag().to_owned())).collect();
        let commit = NewCommit {
            commit: remote.commit.clone(),
            tree: Some(remote.tree.clone()),
            files,
            is_from_hub: true,
            ..NewCommit::default()
        };
        let source = CommitSource::Upstream { url: self.upstream.url() };
        let aliases = vec![remote.asked.id.clone()];
        let addition = Addition {
            continues: false,
            shares_data: false,
            stamps: Default::default(),
            commits: vec![commit],
            refs: Vec::new(),
            keeps_refs: false,
            aliases,
            origin: origin(source),
            claims: Claims {
                restriction: None,
                records: RepoRecords { published_refs: remote.refs.clone(), ..RepoRecords::default() },
            },
        };
        repo.repo.writer().add(&repo.repo.lock(RepoLock::Commit).await?, &addition).await?;
        match remote.asked.revision.as_deref().unwrap_or(MAIN) {
            commit if is_commit(commit) => Ok(()),
            // As clients do, whatever files the old commit had.
            branch => repo.repo.branches().set_ref(branch, &remote.commit).await,
        }
    }

    async fn store(&self, repo: &PlainRepo, file: WantedFile, progress: &dyn Fn(u64)) -> Result<()> {
        let (etag, kind) = (file.etag().to_owned(), file.hash().kind);
        let size = file.size;
        if repo.repo.blob(&etag).await?.is_some_and(|blob| blob.size == size) {
            progress(size);
            return Ok(());
        }
        let unfinished = repo.blob(&format!("{etag}.bundle{INCOMPLETE}"));
        let mut draft = File::options().read(true).append(true).create(true).open(&unfinished)?;
        let mut done = draft.metadata()?.len().min(size);
        progress(done);
        let source = Source {
            upstream: Arc::clone(&self.upstream),
            repo: repo.id.clone(),
            file,
            is_background: false,
        };
        let source = Arc::new(source);
        // Nobody else could take over.
        let mut retry = self.retry();
        while done < size {
            let mut received = Pieces::start(Arc::clone(&source), done..size).await;
            while let Ok(pieces) = &mut received {
                match pieces.next().await {
                    Ok(batch) if batch.is_empty() => break,
                    Ok(batch) => {
                        draft.write_all(&batch)?;
                        done += batch.len() as u64;
                        progress(batch.len() as u64);
                    }
                    Err(error) => received = Err(error),
                }
            }
            let Err(error) = received else { break };
            retry.advance(done);
            retry.after(error).await.map_err(failure)?;
        }
        let hashed = tokio::task::spawn_blocking(move || {
            draft.sync_all()?;
            draft.rewind()?;
            hash(&draft, kind, &|_| ())
        });
        if !hashed.await.map_err(|_| Kind::Canceled)??.has(&etag) {
            fs::remove_file(&unfinished)?;
            return Err(Error::new(Kind::Corrupt, "the download is damaged; repeat the command"));
        }
        Ok(fs::rename(unfinished, repo.blob(&etag))?)
    }

    fn config(&self, remote: &Remote, path: &str) -> Option<Value> {
        let blob = self.cache.repo(remote.at.id.clone()).blob(remote.tree.file(path)?.etag());
        serde_json::from_slice(&read_small(&blob, CONFIG_MAX).ok()?).ok()
    }

    /// The model that a downloaded adapter needs.
    pub fn base_model(&self, remote: &Remote) -> Option<RepoAt> {
        let config = self.config(remote, "adapter_config.json")?;
        let id = RepoId::new(RepoKind::Model, config["base_model_name_or_path"].as_str()?)?;
        Some(RepoAt { id, revision: config["revision"].as_str().map(str::to_owned) })
    }

    /// The repositories from which a downloaded model loads classes, as in `org/code--module.Class`.
    pub fn code_repos(&self, remote: &Remote) -> BTreeSet<RepoId> {
        let repo = |class: &Value| RepoId::new(RepoKind::Model, class.as_str()?.split_once("--")?.0);
        let mut found = BTreeSet::new();
        for path in ["config.json", "tokenizer_config.json", "preprocessor_config.json"] {
            let config = self.config(remote, path).unwrap_or_default();
            for classes in config["auto_map"].as_object().into_iter().flat_map(|map| map.values()) {
                let classes = classes.as_array().map_or(std::slice::from_ref(classes), Vec::as_slice);
                found.extend(classes.iter().filter_map(repo));
            }
        }
        found
    }
}
