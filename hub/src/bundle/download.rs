//! Downloads repositories into an ordinary cache, on a machine with internet access and without a cluster.

use crate::cache::add::{Addition, NewCommit};
use crate::cache::directory::hashing::{hash, read_small};
use crate::cache::directory::intake::origin;
use crate::cache::directory::{PlainCache, PlainRepo};
use crate::gateway::deadline::DOWNLOAD_TIMEOUT;
use crate::gateway::message::WantedFile;
use crate::gateway::pieces::{Pieces, Source};
use crate::gateway::upstream::{Upstream, UpstreamOptions, named_in};
use crate::http::refusal::Refusal;
use crate::layout::etag::Naming;
use crate::layout::origin::CommitSource;
use crate::layout::paths::{BLOBS, INCOMPLETE, RECORD_MAX, RepoLock};
use crate::layout::repo_id::{RepoAt, RepoId, RepoKind, is_commit};
use crate::layout::tree::{RepoFile, Tree};
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_base::{Error, Kind, Result};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Seek, Write};
use std::sync::Arc;

const FILES_AT_ONCE: usize = 4;
/// Endings of weights, by format. The first one that a model has is taken.
const FORMATS: [&[&str]; 7] = [
    &["safetensors"],
    &["bin", "pt", "pth", "ckpt"],
    &["gguf"],
    &["onnx", "onnx_data"],
    &["h5", "keras", "tflite"],
    &["msgpack"],
    &["ot", "mlmodel"],
];

fn failure(refusal: Refusal) -> Error {
    let advice =
        if refusal.is_hidden() { "; check the name, or set HF_TOKEN to a token with access" } else { "" };
    Error::new(Kind::Unavailable, refusal.message + advice)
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
    /// Keeps one format of a model's weights, and returns the files of the others.
    pub fn keep_one_format(&mut self) -> Vec<RepoFile> {
        let format = |file: &RepoFile| {
            let ending = file.path.rsplit_once('.').filter(|_| file.sha256.is_some())?.1;
            FORMATS.iter().position(|endings| endings.contains(&ending))
        };
        let dir = |file: &RepoFile| file.path.rsplit_once('/').map_or("", |(dir, _)| dir).to_owned();
        // Each part of a pipeline has a directory with a configuration, and needs its weights in whatever format.
        let is_part = |of: &str| {
            let config = format!("{of}/config.json");
            !["onnx", "openvino", "coreml"].contains(&of) && self.tree.file(&config).is_some()
        };
        let mut best: BTreeMap<String, usize> = BTreeMap::new();
        let group = |file: &RepoFile| Some(dir(file)).filter(|dir| is_part(dir)).unwrap_or_default();
        for file in self.files.iter().filter(|_| self.at.id.kind == RepoKind::Model) {
            if let Some(rank) = format(file) {
                best.entry(group(file)).and_modify(|best| *best = rank.min(*best)).or_insert(rank);
            }
        }
        let is_kept = |file: &RepoFile| {
            format(file).zip(best.get(&group(file))).is_none_or(|(rank, best)| rank == *best)
        };
        let (kept, others) = self.files.iter().cloned().partition(is_kept);
        self.files = kept;
        others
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
                Err(refusal) if refusal.is_limited => {
                    tokio::time::sleep(refusal.pause().unwrap_or_default()).await
                }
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
        stored.buffer_unordered(FILES_AT_ONCE).try_collect::<()>().await?;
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
        let addition = Addition { commits: vec![commit], refs: Vec::new(), aliases, origin: origin(source) };
        repo.repo.add(&repo.repo.lock(RepoLock::Commit).await?, &addition).await?;
        match remote.asked.revision.as_deref().unwrap_or("main") {
            commit if is_commit(commit) => Ok(()),
            // As clients do, whatever files the old commit had.
            branch => repo.repo.set_ref(branch, &remote.commit).await,
        }
    }

    async fn store(&self, repo: &PlainRepo, file: WantedFile, progress: &dyn Fn(u64)) -> Result<()> {
        let (etag, size) = (file.etag().to_owned(), file.size);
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
        let (mut pieces, mut batch) =
            (Pieces::start(Arc::new(source), done..size).await.map_err(failure)?, Vec::new());
        loop {
            pieces.next(&mut batch).await.map_err(failure)?;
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

    /// The model that a downloaded adapter needs.
    pub fn base_model(&self, remote: &Remote) -> Option<RepoAt> {
        let config =
            self.cache.repo(remote.at.id.clone()).blob(remote.tree.file("adapter_config.json")?.etag());
        let config: Value = serde_json::from_slice(&read_small(&config, RECORD_MAX).ok()?).ok()?;
        let id = RepoId::new(RepoKind::Model, config["base_model_name_or_path"].as_str()?)?;
        Some(RepoAt { id, revision: config["revision"].as_str().map(str::to_owned) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_format_of_the_weights_is_kept() {
        for (all, left_out) in [
            (
                "config.json model.safetensors onnx/config.json onnx/model.onnx original/a.pth pytorch_model.bin",
                3,
            ),
            ("flax_model.msgpack pytorch_model.bin tf_model.h5 tokenizer.model", 2),
            ("2_Dense/config.json 2_Dense/pytorch_model.bin model.safetensors", 0),
        ] {
            let file = |path: &str| {
                RepoFile::of_blob(path.into(), "0".repeat(if path.ends_with("json") { 40 } else { 64 }), 1)
            };
            let tree = Tree::of(all.split(' ').map(file).collect());
            let at: RepoAt = "acme/model".parse().unwrap();
            let mut remote =
                Remote { asked: at.clone(), at, files: tree.files.clone(), commit: String::new(), tree };
            assert_eq!(remote.keep_one_format().len(), left_out, "{all}");
        }
    }
}
