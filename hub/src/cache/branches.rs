//! Moves branches, so that they always load. All changes need the lock for commits.

use super::io::Locked;
use super::repo::{Repo, require_path};
use crate::layout::branch::needed;
use crate::layout::paths::{RepoLock, UPSTREAM};
use crate::layout::repo_id::{is_commit, split_path};
use crate::layout::tree::{RepoFile, directories_above};
use hfcache_base::Result;
use hfcache_base::meta::Timestamp;
use serde::{Deserialize, Serialize};

/// Why a branch stays at its commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stay {
    /// A pin holds it.
    Held,
    /// The new commit lacks files that the old one has here.
    Incomplete,
}

impl Repo {
    /// Makes a branch or tag refer to a commit, whatever it referred to before.
    pub(crate) async fn set_ref(&self, name: &str, commit: &str) -> Result<()> {
        require_path(name)?;
        self.io.put(&self.id.ref_path(name), commit.as_bytes()).await
    }

    /// Removes a branch or tag, and directories that only it needed.
    pub(crate) async fn remove_ref(&self, name: &str) -> Result<()> {
        require_path(name)?;
        self.io.remove(&self.id.ref_path(name)).await?;
        self.io.remove(&self.id.upstream_path(name)).await?;
        for dir in directories_above(name) {
            if !self.io.remove_dir(&self.id.ref_path(dir)).await? {
                break;
            }
        }
        Ok(())
    }

    /// When a branch or tag was last checked or changed; `None` for commits.
    pub(crate) async fn branch_time(&self, revision: &str) -> Result<Option<Timestamp>> {
        if is_commit(revision) || split_path(revision).is_none() {
            return Ok(None);
        }
        Ok(self.io.stat(&self.id.ref_path(revision)).await?.map(|stat| stat.modified))
    }

    /// Creates a branch, or moves it if the new commit is ready. Links the files that have not changed.
    pub(crate) async fn move_ref(&self, _: &Locked, name: &str, commit: &str) -> Result<Option<Stay>> {
        let old = self.read_ref(name).await?;
        if let Some(old) = old.as_ref().filter(|old| *old != commit) {
            if self.pins().await?.hold(name) {
                return Ok(Some(Stay::Held));
            }
            if let Some(tree) = self.tree(commit).await? {
                self.link_all_here(commit, tree.files.iter().collect()).await?;
            }
            if !self.lacking(old, commit).await?.is_empty() {
                return Ok(Some(Stay::Incomplete));
            }
        }
        if old.as_deref() != Some(commit) {
            self.set_ref(name, commit).await?;
        }
        self.io.remove(&self.id.upstream_path(name)).await?;
        Ok(None)
    }

    /// The files that keep a branch from moving between two commits. None if nobody knows the files of the new one.
    pub(crate) async fn lacking(&self, old: &str, new: &str) -> Result<Vec<RepoFile>> {
        let Some(tree) = self.tree(new).await? else { return Ok(Vec::new()) };
        let (before, held) = (self.tree(old).await?, self.held(new).await?);
        let needed = needed(before.as_deref(), &self.held(old).await?, &tree);
        Ok(needed.into_iter().filter(|file| !held.contains(&file.path)).cloned().collect())
    }

    /// Records which commit a branch means upstream, and moves it there now or later.
    pub(crate) async fn follow_upstream(&self, lock: &Locked, name: &str, commit: &str) -> Result<()> {
        if self.move_ref(lock, name, commit).await? == Some(Stay::Incomplete)
            && self.pending(name).await?.is_none_or(|(_, new)| new != commit)
            && let Some(old) = self.read_ref(name).await?
        {
            // With the old commit, because a client may move the branch, too.
            self.io.put(&self.id.upstream_path(name), format!("{old} {commit}").as_bytes()).await?;
        }
        // The time of the file says when the branch was checked.
        self.io.touch(&self.id.ref_path(name)).await
    }

    /// The commit of a branch, and the newer one whose files are not all here yet.
    pub(crate) async fn pending(&self, name: &str) -> Result<Option<(String, String)>> {
        Ok(self.awaited(name).await?.map(|(commits, _)| commits))
    }

    /// The same, with a file that was missing at the last attempt.
    async fn awaited(&self, name: &str) -> Result<Option<((String, String), Option<String>)>> {
        let Some(old) = self.read_ref(name).await? else { return Ok(None) };
        let Some(record) = self.record(&self.id.upstream_path(name)).await? else { return Ok(None) };
        let record = String::from_utf8_lossy(&record);
        let mut fields = record.splitn(3, ' ');
        let (Some(from), Some(new)) = (fields.next(), fields.next()) else { return Ok(None) };
        let may_move = from == old
            && is_commit(new)
            && self.tree(new).await?.is_some()
            && !self.pins().await?.hold(name);
        let path = fields.next().filter(|path| split_path(path).is_some());
        Ok(may_move.then(|| ((old, new.to_owned()), path.map(str::to_owned))))
    }

    /// Moves the branches that have only waited for files of this commit. This follows each download, so a branch notes one of
    /// its missing files, and only looks at the others when that has arrived.
    pub(crate) async fn advance(&self, commit: &str) -> Result<()> {
        for name in self.io.names_below(&self.id.path(UPSTREAM)).await? {
            if self.may_be_ready(&name, commit).await?.is_none() {
                continue;
            }
            let lock = self.lock(RepoLock::Commit).await?;
            while let Some(old) = self.may_be_ready(&name, commit).await?
                && self.move_ref(&lock, &name, commit).await? == Some(Stay::Incomplete)
            {
                let lacking = self.lacking(&old, commit).await?;
                // With the middle one, half of them arrive before the next look, in either order.
                let Some(file) = lacking.get(lacking.len() / 2) else { continue };
                let record = format!("{old} {commit} {}", file.path);
                self.io.put(&self.id.upstream_path(&name), record.as_bytes()).await?;
                break;
            }
        }
        Ok(())
    }

    /// The commit of a branch that waits for this one, unless it is known to lack a file.
    async fn may_be_ready(&self, name: &str, commit: &str) -> Result<Option<String>> {
        Ok(match self.awaited(name).await?.filter(|((_, new), _)| new == commit) {
            Some((_, Some(path))) if !self.has_file(commit, &path).await? => None,
            awaited => awaited.map(|((old, _), _)| old),
        })
    }
}
