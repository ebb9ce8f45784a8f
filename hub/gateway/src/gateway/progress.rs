//! How far the downloads of one user are, on all gateways.

use super::GatewayClient;
use super::message::{HubRequester, Reply, Request, Running};
use futures::future::join_all;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::repo::Repo;
use hfcache_cache::space::needs::SHARDS_MAX;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::shards::set_of;
use hfcache_layout::tree::{RepoFile, Tree};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A file that somebody waits for, or all shards of a model.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DownloadProgress {
    pub repo: String,
    pub commit: String,
    /// The path of the first file.
    pub path: String,
    pub files: u64,
    /// Bytes that have arrived.
    pub done: u64,
    pub size: u64,
}

/// The files that a job needs if it needs this one. Jobs often read only a few shards of a dataset.
fn together<'a>(id: &RepoId, tree: &'a Tree, path: &str) -> Vec<&'a RepoFile> {
    let set = if id.kind == RepoKind::Model { set_of(tree, path) } else { None };
    set.filter(|set| set.len() <= SHARDS_MAX).unwrap_or_else(|| tree.file(path).into_iter().collect())
}

impl DownloadProgress {
    /// How far a download is; `None` if the commit does not list this file, and no gateway is downloading it.
    pub async fn of(repo: &Repo, commit: &str, path: &str, running: &[Running]) -> Result<Option<Self>> {
        let tree = repo.tree(commit).await?.unwrap_or_default();
        let is_it = |one: &&Running| one.file.commit == commit && one.file.path == path;
        let unlisted = running.iter().find(is_it).map(|one| one.file.listed());
        let mut files = together(&repo.id, &tree, path);
        if files.is_empty() {
            files.extend(&unlisted);
        }
        let Some(first) = files.first() else { return Ok(None) };
        let mut progress = Self {
            repo: repo.id.to_string(),
            commit: commit.to_owned(),
            path: first.path.clone(),
            files: files.len() as u64,
            done: 0,
            size: 0,
        };
        for file in files {
            let is_here = repo.blob(file.etag()).await?.is_some();
            let arrived =
                running.iter().filter(|one| one.file.etag() == file.etag()).map(|one| one.done).max();
            let done = if is_here { file.size } else { arrived.unwrap_or(0).min(file.size) };
            progress.done = progress.done.saturating_add(done);
            progress.size = progress.size.saturating_add(file.size);
        }
        Ok(Some(progress))
    }

    /// `model-1.bin and 2 more files of org/model`.
    pub fn name(&self) -> String {
        let Self { repo, path, .. } = self;
        match self.files {
            0 | 1 => format!("{path} of {repo}"),
            2 => format!("{path} and 1 more file of {repo}"),
            files => format!("{path} and {} more files of {repo}", files - 1),
        }
    }
}

impl GatewayClient {
    /// Asks all gateways. Fails if none of them answers.
    pub async fn running(&self, requester: HubRequester) -> Result<Vec<Running>> {
        let gateway_list = self.router.gateway_list().await;
        let request = Request::Downloads;
        // Any storage node may be reading from a directory of the site.
        let mut nodes = gateway_list.up.clone();
        if self.router.store.sources().exist().await? {
            nodes = self.router.storage_nodes("");
        }
        let calls: Vec<_> =
            nodes.iter().map(|node| self.router.ask_node(*node, requester, &request)).collect();
        let mut lists: Vec<Vec<Running>> = Vec::new();
        for answer in join_all(calls).await {
            if let Ok((Reply::Answered, json)) = answer {
                lists.extend(serde_json::from_slice(&json).ok());
            }
        }
        if lists.is_empty() {
            let gateways = [gateway_list.up, gateway_list.away].concat();
            if !gateways.is_empty() {
                return Err(Error::new(Kind::Unavailable, self.router.silent(&gateways).message));
            }
        }
        Ok(lists.concat())
    }

    /// What the programs of a user wait for, on any node. Root gets the downloads of all users.
    pub async fn downloads_of(&self, uid: u32) -> Result<Vec<DownloadProgress>> {
        let running = self.running(HubRequester { uid: Some(uid), is_background: false }).await?;
        let mut found = BTreeMap::new();
        for Running { file, is_own, .. } in &running {
            if !is_own {
                continue;
            }
            let repo = self.router.store.repo(&file.check()?);
            let tree = repo.tree(&file.commit).await?.unwrap_or_default();
            let first = together(&repo.id, &tree, &file.path).first().map(|first| first.path.clone());
            let key = (&file.repo, &file.commit, first);
            if !found.contains_key(&key)
                && let Some(progress) =
                    DownloadProgress::of(&repo, &file.commit, &file.path, &running).await?
            {
                found.insert(key, progress);
            }
            tokio::task::consume_budget().await;
        }
        Ok(found.into_values().collect())
    }
}
