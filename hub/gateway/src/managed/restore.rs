//! Decides what comes back from the trash into the cache. The path of a repository or commit means that its
//! removal is undone as a whole. Other entries come back one by one: the node restores those like any file,
//! and asks an [`EntryRestore`] about them.

mod check;
pub(crate) mod outcome;
mod refill;
mod trashed;
mod undo;

use super::ManagedWriter;
use check::RestoreCheck;
use hfcache_base::access::User;
use hfcache_base::meta::{Attr, FileKind, Trashed};
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::paths::{PINS, SNAPSHOTS};
use hfcache_layout::repo_id::RepoId;
use outcome::RestoredRepo;
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreOptions {
    pub dry_run: bool,
    /// Whether this node may not change a managed cache, and so undoes no removal.
    pub is_read_only: bool,
}

impl ManagedWriter {
    /// Undoes the last removal from the repository at this path of a managed cache, or that of the commit.
    /// `None` if the path is something else, or if the trash has no such commit that this user may restore. If
    /// this is interrupted, it can be repeated.
    pub async fn restore(
        &self,
        user: &User,
        path: &str,
        options: RestoreOptions,
    ) -> Result<Option<RestoredRepo>> {
        let Some((id, commit)) = removal_at(path) else { return Ok(None) };
        let Some(check) = self.restore_check().await? else { return Ok(None) };
        if options.is_read_only {
            let reason = "this node may not change a managed cache; use another node";
            return Err(Error::new(Kind::ReadOnly, reason));
        }
        let Some(mut restored) = self.undo(check, user, &id, commit, options.dry_run).await? else {
            return Ok(None);
        };
        for (path, _) in &mut restored.failed {
            *path = id.path(path);
        }
        if !options.dry_run {
            tracing::info!(target: "hfcache_audit", uid = user.uid, repo = %id, commit, "restored");
        }
        Ok(Some(restored))
    }

    /// `cache` is the path of the cache as the trash has it, with a slash at its end.
    pub async fn entry_restore(&self, cache: Vec<u8>, options: RestoreOptions) -> Result<EntryRestore> {
        Ok(EntryRestore { writer: self.clone(), cache, options, check: self.restore_check().await? })
    }
}

/// The repository, and maybe the commit, whose directory has this path in the cache.
fn removal_at(path: &str) -> Option<(RepoId, Option<&str>)> {
    let (repo, commit) = match path.split('/').collect::<Vec<_>>()[..] {
        [repo] | [repo, SNAPSHOTS] => (repo, None),
        [repo, SNAPSHOTS, commit] => (repo, Some(commit)),
        _ => return None,
    };
    Some((RepoId::from_directory(repo.as_bytes())?, commit))
}

/// What the cache has to say about a restore of single entries. Paths start at the root of the tree.
pub struct EntryRestore {
    writer: ManagedWriter,
    cache: Vec<u8>,
    options: RestoreOptions,
    /// `None` if the cache is not managed.
    check: Option<RestoreCheck>,
}

impl EntryRestore {
    fn in_cache(&self, path: &[u8]) -> Option<String> {
        Some(String::from_utf8_lossy(path.strip_prefix(self.cache.as_slice())?).into_owned())
    }

    fn repo_of(&self, entry: &Trashed) -> Option<RepoId> {
        RepoId::from_directory(self.in_cache(&entry.path)?.split('/').next()?.as_bytes())
    }

    /// Takes away the entries that must not come back by themselves when `from` is restored to its old place.
    /// If root restores a directory above the cache, this undoes the last removal from each repository, and
    /// adds that to `done`. Messages call the path `shown`.
    pub async fn take_over(
        &self,
        from: &[u8],
        shown: &str,
        is_root: bool,
        entries: &mut Vec<Trashed>,
        done: &mut RestoredRepo,
    ) -> Result<()> {
        if self.check.is_none() {
            return Ok(());
        }
        self.leave_out_pins(shown, entries)?;
        if !is_root || self.in_cache(from).is_some() {
            return Ok(());
        }
        let repos: BTreeSet<RepoId> = entries.iter().filter_map(|entry| self.repo_of(entry)).collect();
        let mut taken = BTreeSet::new();
        for id in repos {
            match self.writer.restore(&User::SUPERUSER, &id.directory(), self.options).await {
                Ok(None) => continue,
                Ok(Some(restored)) => done.add(restored),
                Err(e) if e.kind() == Kind::NotPermitted => done.refused.push((id.clone(), e.to_string())),
                // Its last removal is undone already.
                Err(e) if e.kind() == Kind::NotFound => {}
                Err(e) => return Err(e),
            }
            taken.insert(id);
        }
        entries.retain(|entry| self.repo_of(entry).is_none_or(|id| !taken.contains(&id)));
        Ok(())
    }

    /// A pin only comes back when its removal is undone: any other one in the trash has ended, and its owner
    /// may no longer be allowed to have it. Fails if only the directories above the pins would be restored.
    fn leave_out_pins(&self, shown: &str, entries: &mut Vec<Trashed>) -> Result<()> {
        let is_pin = |entry: &Trashed| {
            self.repo_of(entry).is_some()
                && self.in_cache(&entry.path).is_some_and(|path| path.split('/').nth(1) == Some(PINS))
        };
        let found = entries.len();
        entries.retain(|entry| !is_pin(entry));
        if entries.len() < found && entries.iter().all(|entry| entry.attr.kind == FileKind::Directory) {
            let reason = format!(
                "the trash only has former pins at {shown}, and those are not restored. Use `hfcache pin` to pin \
                 again, and `hfcache pull` for a download that was removed"
            );
            return Err(Error::new(Kind::NotFound, reason));
        }
        Ok(())
    }

    /// Sorts files into groups. Each must be back before the next begins.
    pub fn in_order<'a>(&self, files: &'a mut [Trashed]) -> Vec<&'a [Trashed]> {
        let stage = |entry: &Trashed| self.in_cache(&entry.path).map_or(0, |path| RestoreCheck::stage(&path));
        files.sort_by_cached_key(stage);
        files.chunk_by(|a, b| stage(a) == stage(b)).collect()
    }

    /// Why an entry may not get this path.
    pub async fn objection(&mut self, path: &[u8], entry: &Attr) -> Result<Option<String>> {
        let store = &self.writer.store;
        // In the cache, they stay closed.
        if self.in_cache(path).is_none()
            && entry.kind == FileKind::File
            && store.has_withdrawn_hash(&*store.withdrawals().all().await?, entry).await?
        {
            return Ok(Some("it has weights that were withdrawn; see `hfcache withdraw`".into()));
        }
        let Some((path, check)) = self.in_cache(path).zip(self.check.as_mut()) else { return Ok(None) };
        match check.admit(&path, entry).await {
            Err(e) if e.kind().is_transient() => Err(e),
            Err(e) => Ok(Some(e.to_string())),
            // A dry run has not restored the targets.
            Ok(()) if self.options.dry_run => Ok(None),
            Ok(()) => check.missing_target(&path, entry).await,
        }
    }
}
