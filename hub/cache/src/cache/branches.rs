//! Moves branches, so that they always load. All changes need the lock for commits.

use super::io::Locked;
use super::repo::{Repo, require_path};
use hfcache_base::Result;
use hfcache_base::meta::{FileKind, Presence, Timestamp};
use hfcache_layout::branch::{BY_NAME, MAIN, UpdateBlocker, needed};
use hfcache_layout::card::README;
use hfcache_layout::origin::NameStanding;
use hfcache_layout::paths::{BEHIND, FILES_MAX, RepoLock, TREE_MAX, UPSTREAM};
use hfcache_layout::repo_id::{RepoKind, is_commit, split_path};
use hfcache_layout::tree::{RepoFile, directories_above};
use hfcache_layout::weights::purge::{has_lost_weights, has_only_lost_settings};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeSet;

/// Why a branch stays at its commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NotMovedReason {
    /// A pin holds it.
    Held,
    /// The new commit lacks files that the old one has here.
    Incomplete,
    /// The branch was only to be created, and somebody else was faster.
    Exists,
    /// The upstream Hub alone decides what the branch means, and names another commit.
    Upstream,
}

/// The branches and tags of one repository.
#[derive(Clone, Copy)]
pub struct Branches<'a> {
    repo: &'a Repo,
}

impl Repo {
    pub const fn branches(&self) -> Branches<'_> {
        Branches { repo: self }
    }
}

impl Branches<'_> {
    /// Whether a branch only has an imported folder until the Hub has said what it has under this name.
    pub async fn is_provisional(self, name: &str) -> Result<bool> {
        if name != MAIN {
            return Ok(false);
        }
        let Some(folder) = self.repo.read_ref(BY_NAME).await? else { return self.may_give_way().await };
        Ok(self.repo.read_ref(MAIN).await?.as_ref() == Some(&folder)
            && self.repo.records().of(&folder).await?.is_upload())
    }

    /// Whether the repository is an import that gets a generated name if the Hub has this one.
    pub async fn may_give_way(self) -> Result<bool> {
        let Some(main) = self.repo.read_ref(MAIN).await? else { return Ok(false) };
        let origin = self.repo.records().of(&main).await?.origin;
        Ok(origin.is_some_and(|origin| origin.standing() == NameStanding::Provisional))
    }

    /// Makes a branch or tag refer to a commit, whatever it referred to before.
    pub async fn set_ref(self, name: &str, commit: &str) -> Result<()> {
        require_path(name)?;
        // A longer name, such as `dev/v1` for `dev`, can leave empty directories when it fails or goes.
        for path in
            [self.repo.id.ref_path(name), self.repo.id.upstream_path(name), self.repo.id.behind_path(name)]
        {
            self.remove_empty_directories(path).await?;
        }
        self.repo.io.put(&self.repo.id.ref_path(name), commit.as_bytes()).await
    }

    /// Removes the empty directories below `top`. Never removes a file, because clients of a shared directory
    /// add branches without the lock.
    async fn remove_empty_directories(self, top: String) -> Result<()> {
        if self.repo.io.stat(&top).await?.is_none_or(|stat| stat.kind != FileKind::Directory) {
            return Ok(());
        }
        let mut dirs = vec![top];
        let mut listed = 0;
        while dirs.len() <= FILES_MAX
            && let Some(dir) = dirs.get(listed).cloned()
        {
            listed += 1;
            let below =
                self.repo.io.list(&dir).await?.into_iter().filter(|(_, kind)| *kind == FileKind::Directory);
            dirs.extend(below.map(|(name, _)| format!("{dir}/{name}")));
        }
        for dir in dirs.iter().rev() {
            self.repo.io.remove_dir(dir).await?;
        }
        Ok(())
    }

    /// Removes a branch or tag, and directories that only it needed.
    pub async fn remove_ref(self, name: &str) -> Result<()> {
        require_path(name)?;
        self.repo.io.remove(&self.repo.id.ref_path(name)).await?;
        self.repo.io.remove(&self.repo.id.upstream_path(name)).await?;
        self.repo.io.remove(&self.repo.id.behind_path(name)).await?;
        for dir in directories_above(name) {
            if !self.repo.io.remove_dir(&self.repo.id.ref_path(dir)).await? {
                break;
            }
        }
        Ok(())
    }

    /// When a branch or tag was last checked or changed; `None` for commits.
    pub async fn branch_time(self, revision: &str) -> Result<Option<Timestamp>> {
        if is_commit(revision) || split_path(revision).is_none() {
            return Ok(None);
        }
        Ok(self.repo.io.stat(&self.repo.id.ref_path(revision)).await?.map(|stat| stat.modified))
    }

    /// Creates a branch, or moves it if the new commit is ready. Links the files that have not changed.
    pub async fn move_ref(self, _: &Locked, name: &str, commit: &str) -> Result<Option<NotMovedReason>> {
        let old = self.repo.read_ref(name).await?;
        if let Some(old) = old.as_ref().filter(|old| *old != commit) {
            if self.repo.pins().await?.hold(name) {
                return Ok(Some(NotMovedReason::Held));
            }
            if let Some(tree) = self.repo.tree(commit).await? {
                self.repo.writer().link_all_here(commit, tree.files.iter().collect()).await?;
            }
            // The files of a commit in place are as good as here, unless a purge has taken them.
            let is_new_in_place = self.repo.records().of(commit).await?.in_place().is_some();
            let is_incomplete = self.is_purged(old, commit).await?
                || !is_new_in_place && !self.lacking(name, old, commit).await?.is_empty();
            if is_incomplete {
                return Ok(Some(NotMovedReason::Incomplete));
            }
            self.carry_absent(name, old, commit).await?;
        }
        if old.as_deref() != Some(commit) {
            self.set_ref(name, commit).await?;
        }
        self.repo.io.remove(&self.repo.id.upstream_path(name)).await?;
        self.repo.io.remove(&self.repo.id.behind_path(name)).await?;
        Ok(None)
    }

    /// Whether the new commit looks like what a purge has left of a source in place.
    async fn is_purged(self, old: &str, new: &str) -> Result<bool> {
        let record = self.repo.records().of(new).await?;
        let is_in_place = record.in_place().is_some();
        if !is_in_place && self.repo.records().of(old).await?.in_place().is_none() {
            return Ok(false);
        }
        let (Some(before), Some(after)) = (self.repo.tree(old).await?, self.repo.tree(new).await?) else {
            return Ok(false);
        };
        // A commit of the Hub or of git has lost a file because somebody wanted that.
        let is_folder = is_in_place && record.is_upload();
        Ok(has_lost_weights(&before, &after) || is_folder && has_only_lost_settings(&before, &after))
    }

    /// The files that keep a branch from moving between two commits. None if nobody knows the files of the
    /// new one.
    pub async fn lacking(self, name: &str, old: &str, new: &str) -> Result<Vec<RepoFile>> {
        self.successors(name, old, new, self.repo.cached_files(old).await?).await
    }

    /// A branch does not wait for files that were evicted. Its paths go on working, because the files that take
    /// their place are absent, too.
    async fn carry_absent(self, name: &str, old: &str, new: &str) -> Result<()> {
        let Some(index) = self.repo.io.index() else { return Ok(()) };
        let entries = self.repo.snapshot(old).await?;
        if entries.iter().all(|entry| entry.presence == Presence::Present) {
            return Ok(());
        }
        let files =
            self.successors(name, old, new, entries.into_iter().map(|entry| entry.path).collect()).await?;
        index.add_absent(&self.repo.id, new, &files.iter().collect::<Vec<_>>()).await
    }

    /// The files of the new commit that take the place of these of the old one, and are not here.
    async fn successors(
        self,
        name: &str,
        old: &str,
        new: &str,
        mut used: BTreeSet<String>,
    ) -> Result<Vec<RepoFile>> {
        let Some(tree) = self.repo.tree(new).await? else { return Ok(Vec::new()) };
        let before = self.repo.tree(old).await?;
        let held = self.repo.cached_files(new).await?;
        let refused = self.blocker(name, old, Some(new)).await?.unwrap_or_default().refused;
        // Unless somebody has wanted the whole model, its card is only here for the catalogue.
        if self.repo.id.kind == RepoKind::Model
            && before.as_ref().is_some_and(|all| used.len() < all.files.len())
        {
            used.remove(README);
        }
        let needed = needed(before.as_deref(), &used, &tree, &refused);
        Ok(needed.into_iter().filter(|file| !held.contains(&file.path)).cloned().collect())
    }

    /// The recorded reason why a branch has not moved. `None` if there is none, or it is about other commits.
    async fn blocker(self, name: &str, old: &str, new: Option<&str>) -> Result<Option<UpdateBlocker>> {
        let json = self.repo.io.read(&self.repo.id.behind_path(name), TREE_MAX).await?;
        let found: Option<UpdateBlocker> = json.and_then(|json| serde_json::from_slice(&json).ok());
        Ok(found.filter(|found| found.old == old && found.new.as_deref() == new))
    }

    /// Records that these files of a branch's next commit cannot come. It moves if it can do without them.
    pub async fn give_up(self, name: &str, paths: &[String], reason: &str) -> Result<()> {
        let lock = self.repo.lock(RepoLock::Commit).await?;
        let Some(old) = self.repo.read_ref(name).await? else { return Ok(()) };
        let new = self.pending(name).await?.map(|(_, new)| new);
        let known = self.blocker(name, &old, new.as_deref()).await?.unwrap_or_default();
        let mut now = UpdateBlocker { old, new, reason: reason.to_owned(), ..known.clone() };
        now.refused.extend(paths.iter().cloned());
        if now == known {
            return Ok(());
        }
        self.repo.io.put(&self.repo.id.behind_path(name), json!(now).to_string().as_bytes()).await?;
        if let Some(new) = &now.new
            && self.move_ref(&lock, name, new).await? == Some(NotMovedReason::Incomplete)
        {
            // It may have recorded one of these files as the next to wait for.
            self.repo
                .io
                .put(&self.repo.id.upstream_path(name), format!("{} {new}", now.old).as_bytes())
                .await?;
            drop(lock);
            self.advance(new).await?;
        }
        Ok(())
    }

    /// The branches that cannot move without this file.
    pub async fn waiting_for(self, commit: &str, path: &str) -> Result<Vec<String>> {
        let mut waiting = Vec::new();
        for name in self.repo.io.names_below(&self.repo.id.path(UPSTREAM)).await? {
            if let Some((old, _)) = self.pending(&name).await?.filter(|(_, new)| new == commit)
                && self.lacking(&name, &old, commit).await?.iter().any(|file| file.path == path)
            {
                waiting.push(name);
            }
        }
        Ok(waiting)
    }

    /// Says why a branch does not follow the upstream Hub, if that is so.
    pub async fn behind(self, name: &str) -> Result<Option<String>> {
        // Each request of a job comes here, and nearly always there is neither record.
        if split_path(name).is_none()
            || self.repo.io.stat(&self.repo.id.upstream_path(name)).await?.is_none()
                && self.repo.io.stat(&self.repo.id.behind_path(name)).await?.is_none()
        {
            return Ok(None);
        }
        let Some(old) = self.repo.read_ref(name).await? else { return Ok(None) };
        let new = self.pending(name).await?.map(|(_, new)| new);
        let reason = self.blocker(name, &old, new.as_deref()).await?.map(|blocker| blocker.reason);
        let id = &self.repo.id;
        let Some(new) = new else {
            return Ok(reason.map(|reason| format!("{id}@{name} gets no updates: {reason}")));
        };
        let reason = reason.unwrap_or_else(|| format!("`hfcache pull {id}@{name}` gets them"));
        Ok(Some(format!(
            "{id}@{name} is behind the Hub, because files of commit {new:.8} are missing; {reason}"
        )))
    }

    /// Like [`Self::behind`], for all branches.
    pub(crate) async fn all_behind(self) -> Result<Vec<String>> {
        let mut names: BTreeSet<_> =
            self.repo.io.names_below(&self.repo.id.path(UPSTREAM)).await?.into_iter().collect();
        names.extend(self.repo.io.names_below(&self.repo.id.path(BEHIND)).await?);
        let mut reasons = Vec::new();
        for name in names {
            reasons.extend(self.behind(&name).await?);
        }
        Ok(reasons)
    }

    /// Records which commit a branch means upstream, and moves it there now or later.
    pub async fn follow_upstream(self, lock: &Locked, name: &str, commit: &str) -> Result<()> {
        if self.move_ref(lock, name, commit).await? == Some(NotMovedReason::Incomplete)
            && self.pending(name).await?.is_none_or(|(_, new)| new != commit)
            && let Some(old) = self.repo.read_ref(name).await?
        {
            // With the old commit, because a client may move the branch, too.
            self.repo.io.put(&self.repo.id.upstream_path(name), format!("{old} {commit}").as_bytes()).await?;
        }
        // The time of the file says when the branch was checked.
        self.repo.io.touch(&self.repo.id.ref_path(name)).await
    }

    /// The commit of a branch, and the newer one whose files are not all here yet.
    pub async fn pending(self, name: &str) -> Result<Option<(String, String)>> {
        Ok(self.awaited(name).await?.map(|(commits, _)| commits))
    }

    /// Like [`Self::pending`], with a file that was missing at the last attempt.
    async fn awaited(self, name: &str) -> Result<Option<((String, String), Option<String>)>> {
        let path = self.repo.id.upstream_path(name);
        if split_path(name).is_none() || self.repo.io.stat(&path).await?.is_none() {
            return Ok(None);
        }
        let Some(old) = self.repo.read_ref(name).await? else { return Ok(None) };
        let Some(record) = self.repo.record(&path).await? else { return Ok(None) };
        let record = String::from_utf8_lossy(&record);
        let mut fields = record.splitn(3, ' ');
        let Some(from) = fields.next() else { return Ok(None) };
        let Some(new) = fields.next() else { return Ok(None) };
        let may_move = from == old
            && is_commit(new)
            && self.repo.tree(new).await?.is_some()
            && !self.repo.pins().await?.hold(name);
        let path = fields.next().filter(|path| split_path(path).is_some());
        if !may_move {
            return Ok(None);
        }
        Ok(Some(((old, new.to_owned()), path.map(str::to_owned))))
    }

    /// Moves the branches that have only waited for files of this commit. This follows each download, so a
    /// branch records one of its missing files, and only looks at the others when that has arrived.
    pub async fn advance(self, commit: &str) -> Result<()> {
        for name in self.repo.io.names_below(&self.repo.id.path(UPSTREAM)).await? {
            if self.may_be_ready(&name, commit).await?.is_none() {
                continue;
            }
            let lock = self.repo.lock(RepoLock::Commit).await?;
            while let Some(old) = self.may_be_ready(&name, commit).await?
                && self.move_ref(&lock, &name, commit).await? == Some(NotMovedReason::Incomplete)
            {
                let lacking = self.lacking(&name, &old, commit).await?;
                // With the middle one, half of them arrive before the next look, in either order.
                let Some(file) = lacking.get(lacking.len() / 2) else { continue };
                let record = format!("{old} {commit} {}", file.path);
                self.repo.io.put(&self.repo.id.upstream_path(&name), record.as_bytes()).await?;
                break;
            }
        }
        Ok(())
    }

    /// The commit of a branch that waits for this one, unless it is known to lack a file.
    async fn may_be_ready(self, name: &str, commit: &str) -> Result<Option<String>> {
        Ok(match self.awaited(name).await?.filter(|((_, new), _)| new == commit) {
            Some((_, Some(path))) if !self.repo.has_file(commit, &path).await? => None,
            awaited => awaited.map(|((old, _), _)| old),
        })
    }
}
