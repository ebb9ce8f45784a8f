//! Lists the large files of a repository, and removes some of them from its whole history.

use super::Push;
use super::body::invalid;
use super::operations::commit_id;
use crate::cache::add::{Addition, NewCommit};
use crate::cache::history::LoggedCommit;
use crate::cache::io::Locked;
use crate::cache::remove::RemovalMode;
use crate::cache::repo::Repo;
use crate::http::error::ApiError;
use crate::layout::origin::{CommitSource, Origin};
use crate::layout::repo_id::RepoId;
use crate::layout::tree::{RepoFile, Tree};
use crate::threads::task_failed;
use crate::units::date;
use hfcache_base::{Kind, Result};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashMap, HashSet};

#[derive(Deserialize)]
pub(crate) struct LfsChanges {
    deletions: Deletions,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Deletions {
    sha: HashSet<String>,
    rewrite_history: bool,
}

impl Deletions {
    fn contain(&self, file: &RepoFile) -> bool {
        file.sha256.as_ref().is_some_and(|sha256| self.sha.contains(sha256))
    }
}

impl Push<'_> {
    /// Each stored content once, with the first branch that has it now: `main`, if that does.
    pub(super) async fn lfs_files(&self, id: &RepoId) -> Result<Value, ApiError> {
        let repo = self.writable(id).await?;
        let mut refs = repo.refs().await?;
        refs.sort_by_key(|(name, _)| name != "main");
        let mut commits = Vec::from_iter(refs.into_iter().map(|(name, commit)| (Some(name), commit)));
        commits.extend(repo.commits().await?.into_iter().map(|commit| (None, commit)));
        let mut blobs = repo.blob_attrs().await?;
        let mut found = Vec::new();
        for (name, commit) in commits {
            for file in &repo.tree(&commit).await?.unwrap_or_default().files {
                let Some(blob) = file.sha256.as_ref().and_then(|sha256| blobs.remove(sha256)) else {
                    continue;
                };
                found.push(json!({
                    "fileOid": file.sha256,
                    "filename": file.path,
                    "oid": file.oid,
                    "pushedAt": date(blob.mtime),
                    "ref": name,
                    "size": file.size,
                }));
            }
        }
        Ok(found.into())
    }

    pub(super) async fn delete_lfs_files(&self, id: &RepoId, changes: LfsChanges) -> Result<Value, ApiError> {
        let deletions = changes.deletions;
        if !deletions.rewrite_history {
            return Err(invalid("a commit must have all its files here; use rewrite_history=True"));
        }
        let repo = self.writable(id).await?;
        let lock = self.lock(&repo).await?;
        let affected = affected(&repo, &deletions).await?;
        let in_use = self.store.commits_in_use(&repo.id, self.now()).await?;
        for entry in &affected {
            let reasons = [
                (!entry.is_upload, "was not uploaded to this cluster"),
                (entry.is_pinned, "is pinned"),
                (in_use.contains(&entry.commit), "is in use"),
            ];
            if let Some((_, reason)) = reasons.iter().find(|(applies, _)| *applies) {
                let message = format!(
                    "commit {} {reason}, so nothing was deleted; see `hfcache ls {id}`",
                    entry.commit
                );
                return Err(ApiError::new(StatusCode::CONFLICT, message));
            }
        }
        if affected.is_empty() {
            return Ok(json!({}));
        }
        let changed = self.store.repo(&repo.id);
        let how = self.policy.removal();
        // Also if the client goes away, so that no commit is left in part.
        let rewritten =
            tokio::spawn(async move { rewrite(&changed, &lock, &affected, &deletions, how).await });
        rewritten.await.map_err(task_failed)??;
        self.note(&repo.id, "deleted large files", None);
        Ok(json!({}))
    }
}

/// The commits with these files and all that follow them, each after its parent.
async fn affected(repo: &Repo, deletions: &Deletions) -> Result<Vec<LoggedCommit>> {
    let known = repo.commits().await?;
    let mut children: HashMap<Option<String>, Vec<LoggedCommit>> = HashMap::new();
    for entry in repo.log(&repo.scan().await?).await? {
        children.entry(entry.parent.clone().filter(|parent| known.contains(parent))).or_default().push(entry);
    }
    let mut found = Vec::new();
    let mut todo = vec![(None, false)];
    while let Some((parent, is_parent_affected)) = todo.pop() {
        for entry in children.remove(&parent).unwrap_or_default() {
            let tree = repo.tree(&entry.commit).await?.unwrap_or_default();
            let is_affected = is_parent_affected || tree.files.iter().any(|file| deletions.contain(file));
            todo.push((Some(entry.commit.clone()), is_affected));
            found.extend(is_affected.then_some(entry));
        }
    }
    Ok(found)
}

/// Adds the new commits, moves the branches, and then removes the old commits. It can be repeated.
async fn rewrite(
    repo: &Repo,
    lock: &Locked,
    affected: &[LoggedCommit],
    deletions: &Deletions,
    how: RemovalMode,
) -> Result<()> {
    let mut replaced: BTreeMap<String, String> = BTreeMap::new();
    for entry in affected {
        let old = repo.tree(&entry.commit).await?.ok_or(Kind::Changed)?;
        let files = Vec::from_iter(old.files.iter().filter(|file| !deletions.contain(file)).cloned());
        let parent = entry.parent.as_ref().map(|parent| replaced.get(parent).unwrap_or(parent).as_str());
        let commit = commit_id(parent, &files, &entry.commit);
        let mut about = old.about.clone();
        if let Some(named) = about.pointer_mut("/commit/parent") {
            *named = parent.into();
        }
        let origin = repo.origin(&entry.commit).await?;
        let addition = Addition {
            commits: vec![NewCommit::complete(&commit, Tree::new(files, about))],
            refs: Vec::new(),
            aliases: Vec::new(),
            origin: origin.unwrap_or_else(|| Origin::new(CommitSource::Upload, None, entry.time)),
        };
        repo.add(lock, &addition).await?;
        replaced.insert(entry.commit.clone(), commit);
    }
    for (name, old) in repo.refs().await? {
        if let Some(new) = replaced.get(&old) {
            repo.set_ref(&name, new).await?;
        }
    }
    repo.remove(lock, &replaced.into_keys().collect(), how).await?;
    repo.sync([repo.id.ref_path("")].into_iter()).await
}
