//! Downloads repositories into an ordinary cache, on a machine with internet access and without a cluster.

use crate::cache::add::{Addition, NewCommit};
use crate::cache::directory::hashing::{hash, read_small};
use crate::cache::directory::import_session::origin;
use crate::cache::directory::{PlainCache, PlainRepo};
use crate::gateway::deadline::DOWNLOAD_TIMEOUT;
use crate::gateway::message::WantedFile;
use crate::gateway::pieces::{Pieces, Source};
use crate::gateway::upstream::{Upstream, UpstreamOptions, named_in};
use crate::http::error::ApiError;
use crate::layout::etag::Naming;
use crate::layout::origin::CommitSource;
use crate::layout::paths::{BLOBS, INCOMPLETE, RepoLock};
use crate::layout::repo_id::{RepoAt, RepoId, RepoKind, is_commit};
use crate::layout::tree::{RepoFile, Tree};
use crate::wanted::choice::FileChoice;
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_base::{Error, Kind, Result};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{Seek, Write};
use std::sync::Arc;

const CONCURRENT_FILES: usize = 4;
const CONFIG_MAX: u64 = 4 << 20;

fn failure(error: ApiError) -> Error {
    let advice =
        if error.is_hidden() { "; check the name, or set HF_TOKEN to a token with access" } else { "" };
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
    /// Those to download.
    pub files: Vec<RepoFile>,
    asked: RepoAt,
    commit: String,
    tree: Tree,
}

impl Remote {
    /// Keeps the files that these requests need, and returns the others.
    pub fn keep(&mut self, choice: &FileChoice) -> Vec<RepoFile> {
        choice.narrow(self.at.id.kind, &self.tree.files, &mut self.files)
    }

    /// The files that were asked for and do not exist.
    pub fn absent(&self, choice: &FileChoice) -> Vec<String> {
        choice.absent(&self.tree)
    }
}

impl Downloader {
    pub fn new(options: UpstreamOptions, cache: PlainCache) -> Result<Self> {
        let mut upstream = Upstream::new(options)?;
        // Nobody else could take over.
        upstream.retry_time = DOWNLOAD_TIMEOUT;
        Ok(Self { upstream: Arc::new(upstream), cache })
    }

    /// Waits while the Hub limits requests.
    pub async fn look_up(&self, asked: &RepoAt) -> Result<Remote> {
        let revision = asked.revision.as_deref().unwrap_or("main");
        let (commit, about) = loop {
            match self.upstream.describe(&asked.id, revision).await {
                Err(error) if error.is_limited => tokio::time::sleep(error.pause().unwrap_or_default()).await,
                described => break described.map_err(failure)?,
            }
        };
        let id = named_in(&asked.id, &about);
        self.upstream.check_gate(&id, &about).await.map_err(failure)?;
        let tree = self.upstream.tree(&id, &commit, about).await.map_err(failure)?;
        let at = RepoAt { id, revision: Some(commit.clone()) };
        Ok(Remote { at, files: tree.files.clone(), asked: asked.clone(), commit, tree })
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
            commits: vec![commit],
            refs: Vec::new(),
            aliases,
            origin: origin(source),
            claims: Default::default(),
        };
        repo.repo.add(&repo.repo.lock(RepoLock::Commit).await?, &addition).await?;
        match remote.asked.revision.as_deref().unwrap_or("main") {
            commit if is_commit(commit) => Ok(()),
            // As clients do, whatever files the old commit had.
            branch => repo.repo.set_ref(branch, &remote.commit).await,
        }
    }

    async fn store(&self, repo: &PlainRepo, file: WantedFile, progress: &dyn Fn(u64)) -> Result<()> {
        let etag = file.etag().to_owned();
        let size = file.size;
        if repo.repo.blob(&etag).await?.is_some_and(|blob| blob.size == size) {
            progress(size);
            return Ok(());
        }
        let unfinished = repo.blob(&format!("{etag}.bundle{INCOMPLETE}"));
        let mut draft = File::options().read(true).append(true).create(true).open(&unfinished)?;
        let done = draft.metadata()?.len().min(size);
        progress(done);
        let source = Source {
            upstream: Arc::clone(&self.upstream),
            repo: repo.id.clone(),
            file,
            is_background: false,
        };
        let mut pieces = Pieces::start(Arc::new(source), done..size).await.map_err(failure)?;
        loop {
            let batch = pieces.next().await.map_err(failure)?;
            if batch.is_empty() {
                break;
            }
            draft.write_all(&batch)?;
            progress(batch.len() as u64);
        }
        let naming = Naming::of(&etag);
        let hashed = tokio::task::spawn_blocking(move || {
            draft.sync_all()?;
            draft.rewind()?;
            hash(&draft, naming, &|_| ())
        });
        if hashed.await.map_err(|_| Kind::Canceled)?? != etag {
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
