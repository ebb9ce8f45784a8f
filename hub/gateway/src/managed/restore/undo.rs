//! Undoes a removal. A commit comes back whole or not at all, and never to more readers than it had.
//!
//! No lock keeps the trash from losing entries meanwhile. So blobs and lists come back first, while a commit
//! can still stay away. Its links, branches and origin are read beforehand, and written anew if they are lost.

use super::check::RestoreCheck;
use super::outcome::{LOST, NO_SPACE, RestoredRepo};
use super::refill::Refill;
use super::trashed::{
    Removal, commit_of, emptied_meanwhile, find_removal, former_readers, is_in, is_private_download,
};
use crate::managed::ManagedWriter;
use futures::FutureExt;
use futures::future::join_all;
use hfcache_base::access::User;
use hfcache_base::meta::{FileKind, Timestamp};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_cache::access::OWN_WORK;
use hfcache_cache::cache::cluster::absence::shared_links::may_share_links;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::removal::{LAST_REMOVAL, NOTE};
use hfcache_cache::cache::cluster::store::{CONCURRENCY, Store};
use hfcache_cache::cache::cluster::trash::TrashEntry;
use hfcache_cache::cache::io::CacheIo;
use hfcache_cache::threads::compute;
use hfcache_layout::branch::TAGS;
use hfcache_layout::paths::{
    BLOBS, FOLDERS, ORIGINS, RECORD_MAX, REFS, SNAPSHOTS, TREE_MAX, TREES, split_last,
};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::names::{are_nested, parse_ref};
use hfcache_layout::rules::readers::Readers;
use hfcache_layout::tree::parse_tree;
use std::collections::{BTreeMap, BTreeSet};

/// Whether a path is neither a blob nor in a folder. A blob only comes back for a commit that needs it. A
/// folder has second names for blobs, and is made again when somebody asks for it.
fn is_record(path: &str) -> bool {
    !is_in(path, BLOBS) && !is_in(path, FOLDERS)
}

/// The path in a repository of the list of a commit's files.
fn list_of(commit: &str) -> String {
    format!("{TREES}/{commit}.json")
}

impl ManagedWriter {
    /// See [`Self::restore`]. The paths of failures start at the directory of the repository.
    pub(super) async fn undo(
        &self,
        mut check: RestoreCheck,
        user: &User,
        id: &RepoId,
        commit: Option<&str>,
        dry_run: bool,
    ) -> Result<Option<RestoredRepo>> {
        let store = &self.store;
        let may_change = self.authorize(user, id).await.is_ok();
        if !may_change && !matches!(store.as_user(Some(user)).existing(id).await, Ok(Some(_))) {
            return Ok(None);
        }
        let lock = if dry_run { None } else { Some(store.repo(id).lock_to_remove().await?) };
        let entries = store.trash().trashed(id).await?;
        let removal = find_removal(store, id, &entries, commit).await?;
        let dir = store.find(&id.directory()).await?;
        let last: Option<Timestamp> = match &dir {
            Some(dir) => store.attribute(dir.ino, LAST_REMOVAL).await?,
            None => None,
        };
        let is_old =
            |removal: &Removal| commit.is_none() && last.is_some_and(|last| last > *removal.times.end());
        if removal.as_ref().is_none_or(is_old) && (may_change || store.admitted(id).await?.is_some()) {
            let mut commits = store.repo(id).commits().await?;
            commits.retain(|other| commit.is_none_or(|commit| commit == other));
            let done = Refill { store, id, check: &mut check, dry_run }.run(&entries, &commits).await?;
            if done.files > 0 || !done.failed.is_empty() {
                return Ok(Some(done));
            }
        }
        let Some(removal) = removal else { return Ok(None) };
        if !may_change && !is_private_download(store, &removal).await? {
            return Ok(None);
        }
        let readers = former_readers(store, &entries, &removal).await?;
        if let Some(dir) = &dir {
            if is_old(&removal) {
                let example = removal.commits.keys().next().cloned().unwrap_or_default();
                let reason = format!(
                    "the trash only has commits from before the last removal from {id}. To get one of them, \
                     add {SNAPSHOTS}/COMMIT to the path, such as {SNAPSHOTS}/{example}"
                );
                return Err(Error::new(Kind::NotFound, reason));
            }
            // An interrupted restore may have left an empty directory without its rule.
            if let Some(readers) = &readers
                && (dir.size > 0 || store.permissions().readers(dir).await? != Readers::Everybody)
                && !store.permissions().readers(dir).await?.is_within(readers)
            {
                let reason = format!(
                    "more users can read {id} now than when these commits were removed. Restrict it as it \
                     was, or let root restore them elsewhere with --to"
                );
                return Err(Error::new(Kind::NotPermitted, reason));
            }
        }
        let (copies, shared_links, done) = Default::default();
        let mut undo =
            Undo { store, id, check, dry_run, entries: &entries, removal, copies, shared_links, done };
        undo.copy_records().await?;
        let whole = undo.whole_commits().await?;
        if whole.is_empty() {
            return Ok(Some(undo.done));
        }
        if let Some(lock) = &lock {
            let dir = store.ensure_repo(id).await?;
            if let Some(readers) = &readers {
                store.admission(lock, id).keep_to(readers).await?;
            }
            if let Some(readers) = readers.filter(|readers| dir.size == 0 && *readers != Readers::Everybody)
                && store.permissions().readers(&dir).await? == Readers::Everybody
            {
                store.permissions().set_readers(&dir, &readers).await?;
            }
            store
                .put_attribute(
                    dir.ino,
                    LAST_REMOVAL,
                    &last.unwrap_or_default().max(*undo.removal.times.start()),
                )
                .await?;
        }
        undo.run(whole, commit.is_none()).await?;
        if !dry_run && dir.is_none() && !store.repo(id).has_commits().await? {
            // Nothing has fitted, and an empty directory would take the name.
            for path in [id.path(BLOBS), id.path(TREES), id.directory()] {
                store.discard(&path).await?;
            }
        } else if !dry_run {
            let dir = store.dir(&id.directory()).await?;
            // Files of a gated download only name the users that it had when they went.
            store.directories().make_readable(&dir).await?;
            store.permissions().unpin_outsiders(id, &self.accounts).await?;
            store.billing().charge_pins(id, &self.accounts).await?;
            self.note_ends(id).await?;
            store.files.fsync_names(dir.ino).await?;
        }
        Ok(Some(undo.done))
    }
}

struct Undo<'a> {
    store: &'a Store,
    id: &'a RepoId,
    check: RestoreCheck,
    dry_run: bool,
    /// All that the trash has of the repository, oldest first.
    entries: &'a [TrashEntry],
    removal: Removal,
    /// The targets of links, and the content of branches, tags and origins.
    copies: BTreeMap<InodeId, Vec<u8>>,
    /// For each commit, the paths and blobs of the links that have to be made from its list.
    shared_links: BTreeMap<String, Vec<(String, String)>>,
    done: RestoredRepo,
}

/// The newest entry of each path.
type Newest<'a> = BTreeMap<&'a str, &'a TrashEntry>;

impl<'a> Undo<'a> {
    /// What has gone with this removal.
    fn removed(&self) -> Newest<'a> {
        let entries = self.entries.iter().filter(|entry| self.removal.times.contains(&entry.id.at));
        entries.map(|entry| (entry.path.as_str(), entry)).collect()
    }

    async fn exists(&self, path: &str) -> Result<bool> {
        Ok(self.store.find(&self.id.path(path)).await?.is_some())
    }

    fn fail(&mut self, path: &str, reason: impl Into<String>) {
        self.done.failed.push((path.to_owned(), reason.into()));
    }

    async fn copy_records(&mut self) -> Result<()> {
        for (path, entry) in self.removed() {
            if !is_in(path, REFS) && commit_of(path).is_none_or(|of| !self.removal.commits.contains_key(of)) {
                continue;
            }
            let is_small = entry.attr.size <= RECORD_MAX;
            let copy = match entry.attr.kind {
                FileKind::Symlink if is_in(path, SNAPSHOTS) => self.store.files.readlink(entry.id.ino).await,
                FileKind::File if is_small && (is_in(path, REFS) || is_in(path, ORIGINS)) => {
                    async { self.store.open(&entry.attr, OWN_WORK).await?.read_all(RECORD_MAX).await }.await
                }
                _ => continue,
            };
            self.copies.insert(entry.id.ino, if_found(copy)?.ok_or_else(emptied_meanwhile)?);
        }
        Ok(())
    }

    /// The target of a link in a snapshot.
    fn target_of(&self, entry: &TrashEntry) -> Option<String> {
        if entry.attr.kind != FileKind::Symlink {
            return None;
        }
        let copy = self.copies.get(&entry.id.ino)?;
        Some(String::from_utf8_lossy(copy).into_owned())
    }

    /// Why an entry may not come back.
    async fn objection(&mut self, entry: &TrashEntry) -> Result<Option<String>> {
        let path = self.id.path(&entry.path);
        let admitted = match self.target_of(entry) {
            Some(target) => self.check.admit_link(&path, &target).await,
            None => self.check.admit(&path, &entry.attr).await,
        };
        match if_found(admitted) {
            Ok(Some(_)) => Ok(None),
            Ok(None) => Ok(Some(LOST.into())),
            Err(e) if e.kind().is_transient() => Err(e),
            Err(e) => Ok(Some(e.to_string())),
        }
    }

    /// The commits that have all their content, each with the blobs that it needs from the trash. A blob that
    /// several commits had has gone with the last of them, so it may be from another removal.
    async fn whole_commits(&mut self) -> Result<BTreeMap<String, Newest<'a>>> {
        let all_blobs: Newest<'a> = self
            .entries
            .iter()
            .filter(|entry| is_in(&entry.path, BLOBS))
            .map(|entry| (entry.path.as_str(), entry))
            .collect();
        let removed = self.removed();
        let mut whole = BTreeMap::new();
        let counts: Vec<(String, usize)> = self
            .removal
            .commits
            .iter()
            .map(|(commit, trashed)| (commit.clone(), trashed.note.as_ref().map_or(0, |note| note.files)))
            .collect();
        for (commit, count) in counts {
            let snapshot = format!("{SNAPSHOTS}/{commit}");
            let below = format!("{snapshot}/");
            let mut found: BTreeSet<String> = self.store.repo(self.id).cached_files(&commit).await?;
            let mut blobs = Newest::new();
            let (mut lost, mut links) = (Vec::new(), Vec::new());
            for (path, link) in
                removed.range(below.as_str()..).take_while(|(path, _)| path.starts_with(&below))
            {
                let name = &path[below.len()..];
                if link.attr.kind == FileKind::Directory || !found.insert(name.to_owned()) {
                    continue;
                }
                let Some(target) = self.target_of(link) else { continue };
                links.push((name.to_owned(), split_last(&target).1.to_owned()));
            }
            if found.len() < count {
                let mut shared = self.listed_links(&commit, count).await?;
                shared.retain(|(name, _)| found.insert(name.clone()));
                links.extend(shared.iter().cloned());
                self.shared_links.insert(commit.clone(), shared);
            }
            for (name, etag) in links {
                let blob = format!("{BLOBS}/{etag}");
                if self.exists(&blob).await? {
                    continue;
                }
                match all_blobs.get(blob.as_str()) {
                    Some(entry) => match self.objection(entry).await? {
                        Some(reason) => lost.push(format!("{name}: {reason}")),
                        None => drop(blobs.insert(&entry.path, entry)),
                    },
                    None => lost.push(format!("the content of {name} is no longer in the trash")),
                }
            }
            match (lost.first(), lost.len() + count.saturating_sub(found.len())) {
                (_, 0) => drop(whole.insert(commit, blobs)),
                (Some(reason), 1) => self.fail(&snapshot, reason),
                (Some(reason), count) => {
                    self.fail(&snapshot, format!("{count} of its files are lost; {reason}"))
                }
                (None, count) => {
                    self.fail(&snapshot, format!("the trash no longer has {count} of its files"))
                }
            }
        }
        Ok(whole)
    }

    /// The paths and blobs of a commit that had `count` links, if it may have shared those. The trash only gets a link
    /// with its last name.
    async fn listed_links(&self, commit: &str, count: usize) -> Result<Vec<(String, String)>> {
        let list = self.removed().get(list_of(commit).as_str()).copied();
        let (Some(list), true) = (list, may_share_links(count)) else { return Ok(Vec::new()) };
        let json = self.store.open(&list.attr, OWN_WORK).await?.read_all(TREE_MAX).await?;
        let tree = compute(move || parse_tree(&json)).await?.filter(|tree| tree.files.len() == count);
        Ok(tree
            .iter()
            .flat_map(|tree| &tree.files)
            .map(|file| (file.path.clone(), file.etag().to_owned()))
            .collect())
    }

    async fn put_back_shared_links(&mut self, commits: &BTreeSet<String>) -> Result<()> {
        let repo = self.store.repo(self.id);
        for commit in commits {
            let links = self.shared_links.remove(commit).unwrap_or_default();
            if !self.dry_run {
                let link = links.iter().map(|(path, etag)| repo.writer().link(commit, path, etag).boxed());
                self.store.all(link.collect()).await?;
            }
            self.done.files += links.len() as u64;
        }
        Ok(())
    }

    /// Puts everything back, in the order in which commits are added. Origins come last, because their notes
    /// are needed if this is interrupted.
    async fn run(&mut self, whole: BTreeMap<String, Newest<'a>>, is_all: bool) -> Result<()> {
        let commits = self.put_back_content(&whole).await?;
        self.remove_unused(&whole, &commits).await?;
        if commits.is_empty() {
            return Ok(());
        }
        let is_complete = is_all && self.done.failed.is_empty();
        let is_wanted = |entry: &&TrashEntry| match commit_of(&entry.path) {
            _ if !is_record(&entry.path) => false,
            Some(commit) if entry.path == list_of(commit) => false,
            Some(commit) => commits.contains(commit),
            None => is_in(&entry.path, REFS) || is_complete,
        };
        let (dirs, files): (Vec<_>, Vec<_>) = self
            .removed()
            .into_values()
            .filter(is_wanted)
            .partition(|entry| entry.attr.kind == FileKind::Directory);
        let (refs, files): (Vec<_>, Vec<_>) = files.into_iter().partition(|entry| is_in(&entry.path, REFS));
        let (origins, mut files): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|entry| is_in(&entry.path, ORIGINS));
        let stage = |entry: &TrashEntry| RestoreCheck::stage(&self.id.path(&entry.path));
        files.sort_by_cached_key(|entry| stage(entry));
        let stages: Vec<Vec<_>> = files.chunk_by(|a, b| stage(a) == stage(b)).map(<[_]>::to_vec).collect();
        for entries in stages {
            self.put_back_records(entries).await?;
        }
        self.put_back_shared_links(&commits).await?;
        self.put_back_refs(refs, &commits).await?;
        for origin in origins {
            if !self.dry_run {
                if_found(self.store.files.remove_xattr(origin.id.ino, NOTE).await)?;
            }
            self.put_back_records(vec![origin]).await?;
        }
        // An interrupted removal may have left an origin in its place, together with its note.
        for commit in &commits {
            if !self.dry_run
                && let Some(origin) = self.store.find(&self.id.origin_path(commit)).await?
            {
                if_found(self.store.files.remove_xattr(origin.ino, NOTE).await)?;
            }
        }
        // Absent commits may have kept the names of blobs that these commits need.
        let refill = Refill { store: self.store, id: self.id, check: &mut self.check, dry_run: self.dry_run };
        self.done.add(refill.run(self.entries, &commits).await?);
        for dir in dirs.iter().filter(|dir| is_complete || commit_of(&dir.path).is_some()) {
            self.done.directories += 1;
            if !self.dry_run {
                // Only a commit without files has a directory that nothing has made again.
                if split_last(&dir.path).0 == SNAPSHOTS {
                    self.store.dir(&self.id.path(&dir.path)).await?;
                }
                self.store.files.empty_trash(vec![dir.id]).await?;
            }
        }
        Ok(())
    }

    /// Restores blobs, and then lists, which make commits exist. Returns the commits that have got both.
    async fn put_back_content(&mut self, whole: &BTreeMap<String, Newest<'a>>) -> Result<BTreeSet<String>> {
        let (records, removed) = (self.room_for_records(), self.removed());
        let mut with_blobs = Vec::new();
        for (commit, blobs) in whole {
            if self.put_back_for(commit, blobs, records).await? {
                with_blobs.push(commit);
            }
        }
        // Others may have taken the space meanwhile. A commit must not stop with its list but without its branch.
        let has_room = self.has_room(records, &Newest::new()).await?;
        let mut commits = BTreeSet::new();
        for commit in with_blobs {
            let list = removed.get_key_value(list_of(commit).as_str()).map(|(path, list)| (*path, *list));
            if !has_room {
                self.fail(&format!("{SNAPSHOTS}/{commit}"), NO_SPACE);
            } else if self.put_back_for(commit, &list.into_iter().collect(), 0).await? {
                commits.insert(commit.clone());
            }
        }
        Ok(commits)
    }

    /// Restores files without which a commit stays away, if that leaves room for `records` more bytes. Returns
    /// whether all of them are back.
    async fn put_back_for(&mut self, commit: &str, files: &Newest<'a>, records: u64) -> Result<bool> {
        let restored = if self.has_room(records, files).await? {
            self.put_back(files.values().copied().collect()).await
        } else {
            Err(Kind::NoSpace.into())
        };
        let reason = match restored {
            Err(e) if e.kind().is_full() => Some(NO_SPACE.to_owned()),
            failed => failed?.pop().map(|(path, reason)| format!("{path}: {reason}")),
        };
        let Some(reason) = reason else { return Ok(true) };
        self.fail(&format!("{SNAPSHOTS}/{commit}"), reason);
        Ok(false)
    }

    /// Removes the blobs that have come back for commits that stay away. They would only fill the cache.
    async fn remove_unused(
        &mut self,
        whole: &BTreeMap<String, Newest<'a>>,
        back: &BTreeSet<String>,
    ) -> Result<()> {
        let mut unused: Newest = whole.values().flatten().map(|(path, blob)| (*path, *blob)).collect();
        for path in back.iter().flat_map(|commit| whole[commit].keys()) {
            unused.remove(path);
        }
        for (path, blob) in unused {
            let path = self.id.path(path);
            if self.store.find(&path).await?.is_some_and(|found| found.ino == blob.id.ino) {
                self.store.remove(&path).await?;
                self.done.files = self.done.files.saturating_sub(1);
                self.done.bytes = self.done.bytes.saturating_sub(blob.attr.size);
            }
        }
        Ok(())
    }

    fn room_for_records(&self) -> u64 {
        let records = self.removed().into_values().filter(|entry| is_record(&entry.path));
        records.map(|entry| entry.attr.allocated).sum::<u64>() + RECORD_MAX
    }

    /// Whether the cache has room for these blobs and for `records` more bytes. The blobs only need room
    /// under a quota, because the trash already has them on the disks.
    async fn has_room(&self, records: u64, blobs: &Newest<'_>) -> Result<bool> {
        let mut needed = records;
        for (path, blob) in blobs {
            if !self.exists(path).await? {
                needed += blob.attr.allocated;
            }
        }
        let (files, cache) = (&self.store.files, self.store.dir("").await?.ino);
        Ok(files.available(cache).await? >= records && files.left_by_quotas(cache).await? >= needed)
    }

    async fn put_back_records(&mut self, entries: Vec<&TrashEntry>) -> Result<()> {
        let failed = self.put_back(entries).await?;
        self.done.failed.extend(failed);
        Ok(())
    }

    /// Restores files and links, except those whose names exist. Published names never change their content.
    /// Returns the paths that could not come back, and why.
    async fn put_back(&mut self, entries: Vec<&TrashEntry>) -> Result<Vec<(String, String)>> {
        let mut failed = Vec::new();
        for some in entries.chunks(CONCURRENCY) {
            let mut admitted = Vec::new();
            for entry in some {
                let path = self.id.path(&entry.path);
                if let Some(found) = self.store.find(&path).await? {
                    // Only an absent file without a hash gives way to its link.
                    if !found.is_absent() || entry.attr.kind != FileKind::Symlink {
                        continue;
                    }
                    if !self.dry_run {
                        self.store.discard(&path).await?;
                    }
                }
                match self.objection(entry).await? {
                    Some(reason) => failed.push((entry.path.clone(), reason)),
                    None if self.dry_run => admitted.push((*entry, None)),
                    None => {
                        let dir = self.store.dir(split_last(&path).0).await?;
                        admitted.push((*entry, Some(dir.ino)));
                    }
                }
            }
            let results = join_all(admitted.iter().map(|(entry, dir)| self.restore_entry(entry, *dir))).await;
            for ((entry, _), is_back) in admitted.into_iter().zip(results) {
                if is_back? {
                    self.done.files += 1;
                    self.done.bytes += entry.attr.size;
                } else {
                    failed.push((entry.path.clone(), LOST.to_owned()));
                }
            }
        }
        Ok(failed)
    }

    /// Returns `false` if the trash has lost the entry, and there is no copy. A dry run has no directory.
    async fn restore_entry(&self, entry: &TrashEntry, dir: Option<InodeId>) -> Result<bool> {
        let Some(dir) = dir else { return Ok(true) };
        let (path, name) = (self.id.path(&entry.path), split_last(&entry.path).1.as_bytes());
        if if_found(self.store.files.restore(entry.id, dir, name).await)?.is_some() {
            return Ok(true);
        }
        match (self.target_of(entry), self.copies.get(&entry.id.ino)) {
            (Some(target), _) => self.store.symlink(&path, &target).await.map(|_| true),
            (None, Some(content)) => self.store.put(&path, content).await.map(|()| true),
            (None, None) => Ok(false),
        }
    }

    /// Gives these commits their branches and tags again. One that exists stays where it is.
    async fn put_back_refs(&mut self, entries: Vec<&TrashEntry>, commits: &BTreeSet<String>) -> Result<()> {
        let mut refs: BTreeMap<String, (String, Option<&TrashEntry>)> = BTreeMap::new();
        for (commit, trashed) in &self.removal.commits {
            let names = trashed.note.iter().flat_map(|note| &note.refs);
            refs.extend(names.map(|name| (name.clone(), (commit.clone(), None))));
        }
        for entry in entries {
            let commit = self.copies.get(&entry.id.ino).and_then(|content| parse_ref(content));
            refs.extend(
                commit.map(|commit| (entry.path[REFS.len() + 1..].to_owned(), (commit, Some(entry)))),
            );
        }
        refs.retain(|_, (commit, _)| commits.contains(commit));
        let repo = self.store.repo(self.id);
        let present = repo.all_refs().await?;
        for (name, (commit, entry)) in refs {
            // A tag has two names, and must not turn a new branch of its name into a tag.
            let short = name.strip_prefix(TAGS).unwrap_or(&name);
            let is_in_the_way = |(other, at): &(String, String)| {
                (*other == name || other == short) && *at != commit || are_nested(other, short)
            };
            match entry {
                _ if present.iter().any(is_in_the_way) => {
                    self.fail(
                        &format!("{REFS}/{name}"),
                        format!("already exists; the commit is back as {commit}"),
                    );
                }
                Some(entry) => self.put_back_records(vec![entry]).await?,
                None if self.dry_run || repo.read_ref(&name).await?.is_some() => {}
                None => repo.branches().set_ref(&name, &commit).await?,
            }
        }
        if self.dry_run {
            return Ok(());
        }
        let dirs = [REFS, BLOBS, TREES, SNAPSHOTS].map(|dir| self.id.path(dir));
        self.store.sync(&dirs).await
    }
}
