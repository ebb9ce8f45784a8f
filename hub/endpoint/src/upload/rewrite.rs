//! Deletes from the history of a repository: all earlier commits of a branch, or some large files. People do
//! this to get rid of secrets, so each call takes effect wholly, or changes nothing and says why.

use super::Push;
use super::body::invalid;
use super::commit::{MESSAGE_MAX, head, known};
use super::operations::commit_id;
use hfcache_base::{Kind, Result};
use hfcache_cache::cache::add::{Addition, NewCommit};
use hfcache_cache::cache::cluster::removal::{RemovalClaim, RemovalRequest};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::history::LoggedCommit;
use hfcache_cache::cache::io::Locked;
use hfcache_cache::cache::repo::Repo;
use hfcache_cache::threads::task_failed;
use hfcache_gateway::http::error::ApiError;
use hfcache_layout::branch::MAIN;
use hfcache_layout::origin::{CommitSource, Origin};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::keep::{KeepReason, KeepRules};
use hfcache_layout::tree::{RepoFile, Tree};
use hfcache_layout::units::{date, rough};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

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

#[derive(Deserialize)]
pub(crate) struct Squash {
    message: String,
}

impl Deletions {
    fn contain(&self, file: &RepoFile) -> bool {
        file.sha256().is_some_and(|sha256| self.sha.contains(sha256))
    }
}

fn must_stay(id: &RepoId, commit: &str, reason: &str) -> ApiError {
    ApiError::new(
        StatusCode::CONFLICT,
        format!("commit {commit} {reason}, so nothing was deleted; see `hfcache ls {id}`"),
    )
}

/// Claims commits for removal. Fails if one of them must stay.
async fn claim_all<'a>(
    store: &'a Store,
    lock: &'a Locked,
    request: &RemovalRequest<'a>,
) -> Result<RemovalClaim<'a>, ApiError> {
    let claim = store.removals().claim(lock, request).await?;
    let Some((commit, reason)) = claim.kept.first_key_value() else { return Ok(claim) };
    let mut refusal = must_stay(request.id, commit, &format!("is {}", reason.label()));
    if *reason != KeepReason::Pinned {
        let protection = rough(store.removals().protection().await?.as_secs());
        refusal.message += &format!(". Try again when no program has loaded it for {protection}");
    }
    claim.give_up().await?;
    Err(refusal)
}

/// Revisions share files, so a job on one that stays can make the others look used. Only a file that is open, and
/// that would go, is then a reason to refuse.
async fn squash_request<'a>(
    store: &Store,
    id: &'a RepoId,
    commits: &'a BTreeSet<String>,
) -> Result<RemovalRequest<'a>> {
    let unused_for = store.removals().protection().await?;
    let mut staying = store.repo(id).records().all().await?;
    staying.retain(|commit, _| !commits.contains(commit));
    // One use is not recorded for all commits at the same moment.
    let is_used =
        staying.values().any(|record| !record.is_unclaimed() && store.age(record.used) < unused_for * 5 / 4);
    let rules =
        if is_used { KeepRules::Remove { spares_open: true } } else { KeepRules::Prune { unused_for } };
    Ok(RemovalRequest { staying: staying.into_keys().collect(), ..RemovalRequest::new(id, commits, rules) })
}

impl Push<'_> {
    /// Replaces the history of a branch by one commit. As in git, commits stay if they have a tag, or are in
    /// the history of another branch.
    pub(super) async fn squash(&self, id: &RepoId, branch: &str, asked: &Squash) -> Result<Value, ApiError> {
        if asked.message.len() > MESSAGE_MAX {
            return Err(invalid(format!("the message has more than {MESSAGE_MAX} bytes")));
        }
        let repo = self.writable(id).await?;
        let lock = self.lock(&repo).await?;
        let (branch, newest) = head(&repo, branch).await?;
        let branch = &branch;
        self.require_free(&repo, branch).await?;
        let newest = newest.ok_or_else(|| ApiError::no_revision(&repo.id, branch))?;
        let files = known(&repo, &newest).await?;
        let about = json!({
            "commit": self.about_commit(&asked.message, "", None).await,
            "info": self.info(&repo, &files).await?,
        });
        let commit = commit_id(None, &files, &asked.message);
        let mut plan = repo.history().plan_squash(branch, &commit, self.now()).await?;
        plan.commits.extend(
            plan.kept
                .iter()
                .filter(|(_, reason)| **reason == KeepReason::Pinned)
                .map(|(commit, _)| commit.clone()),
        );
        let addition = self.addition(branch, &commit, Tree::new(files, about));
        let store = self.store.clone();
        let id = repo.id.clone();
        // Also if the client goes away, so that no commit is left in part.
        let squashed = tokio::spawn(async move {
            let claim = claim_all(&store, &lock, &squash_request(&store, &id, &plan.commits).await?).await?;
            let repo = store.repo(&id);
            repo.writer().add(&lock, &addition).await?;
            repo.history().remove_uncommitted(&lock, &plan).await?;
            Ok::<_, ApiError>(claim.carry_out().await?)
        });
        squashed.await.map_err(task_failed)??;
        self.note(&repo.id, "squashed", Some(&commit));
        Ok(json!({}))
    }

    /// Lists each stored content once, with the first branch that has it now: `main`, if that does.
    pub(super) async fn lfs_files(&self, id: &RepoId) -> Result<Value, ApiError> {
        let repo = self.writable(id).await?;
        let mut refs = repo.refs().await?;
        refs.sort_by_key(|(name, _)| name != MAIN);
        let mut commits: Vec<_> = refs.into_iter().map(|(name, commit)| (Some(name), commit)).collect();
        commits.extend(repo.commits().await?.into_iter().map(|commit| (None, commit)));
        let mut blobs = repo.blob_attrs().await?;
        let mut found = Vec::new();
        for (name, commit) in commits {
            for file in &repo.tree(&commit).await?.unwrap_or_default().files {
                let Some(blob) = file.sha256().and_then(|sha256| blobs.remove(sha256)) else {
                    continue;
                };
                found.push(json!({
                    "fileOid": file.etag(),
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
        if let Some(entry) = affected.iter().find(|entry| !entry.is_upload) {
            return Err(must_stay(&repo.id, &entry.commit, "was not uploaded to this cluster"));
        }
        for entry in &affected {
            let tree = repo.tree(&entry.commit).await?.unwrap_or_default();
            let kept = tree.files.iter().filter(|file| !deletions.contain(file));
            let etags: Vec<&str> = kept.map(RepoFile::etag).collect();
            let stored = repo.blobs_among(&etags).await?;
            if !etags.iter().all(|etag| stored.contains_key(*etag)) {
                return Err(must_stay(&repo.id, &entry.commit, "has files that were evicted or lost"));
            }
        }
        if affected.is_empty() {
            return Ok(json!({}));
        }
        let store = self.store.clone();
        let id = repo.id.clone();
        // Also if the client goes away, so that no commit is left in part.
        let rewritten = tokio::spawn(async move {
            let commits = affected.iter().map(|entry| entry.commit.clone()).collect();
            let rules = KeepRules::Rewrite { unused_for: store.removals().protection().await? };
            let claim = claim_all(&store, &lock, &RemovalRequest::new(&id, &commits, rules)).await?;
            let repo = store.repo(&id);
            rewrite(&repo, &lock, &affected, &deletions).await?;
            claim.carry_out().await?;
            Ok::<_, ApiError>(repo.writer().sync([id.ref_path("")].into_iter()).await?)
        });
        rewritten.await.map_err(task_failed)??;
        self.note(&repo.id, "deleted large files", None);
        Ok(json!({}))
    }
}

/// The commits with these files and all that follow them, each after its parent.
async fn affected(repo: &Repo, deletions: &Deletions) -> Result<Vec<LoggedCommit>> {
    let known = repo.commits().await?;
    let mut children: HashMap<Option<String>, Vec<LoggedCommit>> = HashMap::new();
    for entry in repo.history().timeline().await? {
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

/// Adds the new commits, and moves the branches and tags to them. It can be repeated.
async fn rewrite(repo: &Repo, lock: &Locked, affected: &[LoggedCommit], deletions: &Deletions) -> Result<()> {
    let mut replaced: BTreeMap<String, String> = BTreeMap::new();
    for entry in affected {
        let old = repo.tree(&entry.commit).await?.ok_or(Kind::Changed)?;
        let files: Vec<_> = old.files.iter().filter(|file| !deletions.contain(file)).cloned().collect();
        let parent = entry.parent.as_ref().map(|parent| replaced.get(parent).unwrap_or(parent).as_str());
        let commit = commit_id(parent, &files, &entry.commit);
        let mut about = old.about.clone();
        if let Some(named) = about.pointer_mut("/commit/parent") {
            *named = parent.into();
        }
        let origin = repo.origin(&entry.commit).await?;
        let addition = Addition {
            continues: false,
            shares_data: false,
            stamps: Default::default(),
            commits: vec![NewCommit::complete(&commit, Tree::new(files, about))],
            refs: Vec::new(),
            keeps_refs: false,
            aliases: Vec::new(),
            origin: origin.unwrap_or_else(|| Origin::new(CommitSource::Upload, None, entry.time)),
            claims: Default::default(),
        };
        repo.writer().add(lock, &addition).await?;
        replaced.insert(entry.commit.clone(), commit);
    }
    for (name, old) in repo.refs().await? {
        if let Some(new) = replaced.get(&old) {
            repo.branches().set_ref(&name, new).await?;
        }
    }
    Ok(())
}
