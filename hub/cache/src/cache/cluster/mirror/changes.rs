//! Makes and removes entries of the mirror. A file is completed in a closed directory, and then gets its name in one
//! step, so that no job sees a part of it, or sees it with other permissions.

use super::MirrorStore;
use crate::cache::cluster::draft::Draft;
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::store::{CONCURRENCY, DIRECTORY_MODE};
use crate::cache::io::random_suffix;
use futures::{StreamExt, stream};
use hfcache_base::access::User;
use hfcache_base::acl::{ACCESS, DEFAULT};
use hfcache_base::meta::{Attr, FileKind, NewNode, Presence, RenameMode, SetAttr, SetTime, Timestamp};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_layout::etag::{git_oid, is_etag};
use hfcache_layout::mirror::plan::WRITTEN;
use hfcache_layout::mirror::{
    IMPORTED, MirrorChange, MirrorContent, MirrorEntry, MirrorNote, MirrorOutcome, NOTE, STAGING, decode,
    split,
};
use std::collections::HashSet;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

/// A draft that nobody has written to for so long is a leftover.
const DRAFT_AGE_MAX: Duration = Duration::from_secs(6 * 3_600);

fn name_of(encoded: &str) -> Vec<u8> {
    decode(encoded).into_os_string().into_vec()
}

impl MirrorStore {
    async fn ensure_directory(&self, dir: &Attr, name: &str, mode: u32) -> Result<Attr> {
        if self.store.find_in(dir, name).await?.is_none() {
            self.store.make(dir, name, NewNode::Directory, mode).await?;
        }
        let found = self.store.find_in(dir, name).await?;
        found.filter(|found| found.kind == FileKind::Directory).ok_or_else(|| Kind::NotDirectory.into())
    }

    /// The directory in which the nodes make files. Nobody else can list it.
    pub async fn staging(&self) -> Result<Attr> {
        let root = self.store.files.attr(self.store.root).await?.attr;
        let top = self.ensure_directory(&root, IMPORTED, DIRECTORY_MODE).await?;
        self.ensure_directory(&top, STAGING, 0o711).await
    }

    /// Makes the directory in which `owner` stages the files of a tree. Returns its path in the mount.
    pub async fn open_staging(&self, top: &str, owner: u32) -> Result<String> {
        let dir = self.staging_of(top).await?;
        if dir.uid != owner {
            self.store.files.set_attr(dir.ino, SetAttr { uid: Some(owner), ..SetAttr::default() }).await?;
        }
        Ok(format!("{IMPORTED}/{STAGING}/{}", git_oid(top.as_bytes())))
    }

    async fn staging_of(&self, top: &str) -> Result<Attr> {
        self.ensure_directory(&self.staging().await?, &git_oid(top.as_bytes()), 0o700).await
    }

    /// Makes changes that do not depend on each other, durably.
    pub async fn change(&self, top: &str, changes: Vec<MirrorChange>) -> Result<Vec<MirrorOutcome>> {
        let staging = &self.staging_of(top).await?;
        // Files with equal content wait for the first one, so that they can share its data.
        let mut hashes = HashSet::new();
        let (first, later): (Vec<_>, Vec<_>) = changes.into_iter().enumerate().partition(|(_, change)| {
            let MirrorChange::Put { note: MirrorNote { hash: Some(hash), .. }, .. } = change else {
                return true;
            };
            hashes.insert(hash.clone())
        });
        let mut outcomes = Vec::new();
        for changes in [first, later] {
            let make = |(at, change)| async move { (at, Box::pin(self.make_change(staging, change)).await) };
            outcomes.extend(
                stream::iter(changes).map(make).buffer_unordered(CONCURRENCY).collect::<Vec<_>>().await,
            );
        }
        self.store.files.catch_up().await?;
        outcomes.sort_by_key(|(at, _)| *at);
        let failed = |error: Error| {
            let of_system = std::io::Error::from_raw_os_error(error.errno());
            MirrorOutcome::Failed(if error.kind().is_full() {
                of_system.to_string()
            } else {
                error.to_string()
            })
        };
        Ok(outcomes.into_iter().map(|(_, outcome)| outcome.unwrap_or_else(failed)).collect())
    }

    async fn make_change(&self, staging: &Attr, change: MirrorChange) -> Result<MirrorOutcome> {
        let (files, caller) = (&self.store.files, self.store.caller());
        match change {
            MirrorChange::MakeDirectory { dir, name } => {
                let made = files.make(caller, dir, &name_of(&name), NewNode::Directory, 0o700).await?;
                Ok(MirrorOutcome::Done(made.attr.ino))
            }
            MirrorChange::Put { dir, replaces, note, content } => {
                let Some(staged) = self.stage(staging, &note, content).await? else {
                    return Ok(MirrorOutcome::NoDuplicate);
                };
                let placed = self.place(staging, &staged, dir, replaces, &note).await;
                if !matches!(placed, Ok(MirrorOutcome::Done(_))) {
                    let _next_import_does = self.discard(staging, &staged).await;
                }
                placed
            }
            MirrorChange::Describe { ino, note } => {
                let entry = self.entry(ino).await?;
                // Its time must not hide that somebody has just written to it.
                if entry.shape.kind != FileKind::Directory && entry.shape != note.shape {
                    return Ok(MirrorOutcome::Failed(WRITTEN.into()));
                }
                self.describe(&entry, &note).await.map(|()| MirrorOutcome::Done(ino))
            }
            MirrorChange::Keep { ino } => self.keep(ino).await.map(|()| MirrorOutcome::Done(ino)),
            MirrorChange::Remove { dir, name, ino, keeps_stored } => {
                self.remove(dir, &name_of(&name), ino, keeps_stored).await
            }
        }
    }

    async fn discard(&self, staging: &Attr, name: &str) -> Result<()> {
        let Some(file) = self.store.find_in(staging, name).await? else { return Ok(()) };
        self.store.files.unlink(self.store.caller(), staging.ino, name.as_bytes()).await?;
        self.store.files.discard(file.ino).await
    }

    /// Returns the name of the new entry in the staging directory; `None` if the cluster lacks its content.
    async fn stage(
        &self,
        staging: &Attr,
        note: &MirrorNote,
        content: MirrorContent,
    ) -> Result<Option<String>> {
        let (shape, name) = (&note.shape, random_suffix()?);
        if let MirrorContent::Nothing = content {
            let node = match shape.kind {
                FileKind::File => NewNode::File,
                FileKind::Symlink => NewNode::Symlink(name_of(&shape.target)),
                kind => NewNode::Special(kind, shape.size as u32),
            };
            let ino = self.store.make(staging, &name, node, 0o600).await?.ok_or(Kind::Exists)?.ino;
            if shape.kind == FileKind::File && shape.size > 0 {
                self.store
                    .files
                    .set_attr(ino, SetAttr { size: Some(shape.size), ..SetAttr::default() })
                    .await?;
                self.store.files.set_presence(vec![ino], Presence::Dropped).await?;
            }
            return Ok(Some(name));
        }
        match (self.copy_duplicate(staging, &name, note).await?, content) {
            (Some(copy), content) => {
                copy.publish().await?;
                if let MirrorContent::Staged(own) = content {
                    self.discard(staging, &own).await?;
                }
                Ok(Some(name))
            }
            (None, MirrorContent::Staged(own)) => Ok(Some(own)),
            (None, _) => Ok(None),
        }
    }

    /// Makes a file that shares the data of another one with the hash of this note.
    async fn copy_duplicate(&self, dir: &Attr, name: &str, note: &MirrorNote) -> Result<Option<Draft>> {
        let Some(hash) = &note.hash else { return Ok(None) };
        self.store.blobs().draft_duplicate(hash, note.shape.size, dir, name).await
    }

    /// Gives an absent file its bytes from elsewhere in the cluster. Returns whether there were any.
    pub async fn fill_from_duplicate(&self, file: InodeId, note: &MirrorNote) -> Result<bool> {
        let (staging, name) = (self.staging().await?, random_suffix()?);
        let blob = split(&note.source).map_or("", |(_, name)| name);
        let copy = match &note.hash {
            Some(_) => self.copy_duplicate(&staging, &name, note).await?,
            // A blob of a cache has not been read. Its name is only a claim, which gets nobody a private file.
            None if is_etag(blob) => {
                let owner = User { uid: note.rights.uid, gids: Vec::new() };
                let reader = self.store.as_user(Some(&owner));
                reader.blobs().draft_duplicate(blob, note.shape.size, &staging, &name).await?
            }
            None => None,
        };
        let Some(copy) = copy else { return Ok(false) };
        self.fill(file, copy, note.hash.as_deref().unwrap_or(blob)).await.map(|()| true)
    }

    /// Gives an absent file the bytes of a draft with this hash, unless it has got others meanwhile.
    pub async fn fill(&self, file: InodeId, draft: Draft, hash: &str) -> Result<()> {
        let files = &self.store.files;
        draft.save().await?;
        let entry = self.entry(file).await?;
        let Some(note) = entry.note.filter(|note| entry.is_absent && note.shape.size == draft.len()) else {
            return Ok(());
        };
        let is_copy = note.is_in_place;
        self.put_note(file, &MirrorNote { hash: Some(hash.to_owned()), ..note }).await?;
        let before = files.attr(file).await?.attr;
        if !before.is_absent() {
            return Ok(());
        }
        draft.fill(&before).await?;
        if is_copy {
            self.record_brought(file).await?;
        }
        self.remember_unless_written(&before, hash).await
    }

    /// Remembers the hash of a file that has just got its bytes. Its owner may write to it at once, and those bytes
    /// must not get the hash.
    pub(super) async fn remember_unless_written(&self, before: &Attr, hash: &str) -> Result<()> {
        let after = self.store.files.attr(before.ino).await?.attr;
        if after.ctime == before.ctime { self.remember_version(&after, hash).await } else { Ok(()) }
    }

    /// Starts the draft for [`Self::fill`], and removes those that a crash has left.
    pub async fn draft(&self, file: InodeId) -> Result<Draft> {
        let staging = self.staging().await?;
        for (name, old) in self.store.entries(&staging).await? {
            if old.kind == FileKind::File && self.store.age(old.ctime) > DRAFT_AGE_MAX {
                if_found(self.discard(&staging, &String::from_utf8_lossy(&name)).await)?;
            }
        }
        self.store.draft(&staging, &file.0.to_string()).await
    }

    async fn place(
        &self,
        staging: &Attr,
        staged: &str,
        dir: InodeId,
        replaces: Option<InodeId>,
        note: &MirrorNote,
    ) -> Result<MirrorOutcome> {
        let name = name_of(split(&note.source).ok_or(Kind::Invalid)?.1);
        let new = self.store.find_in(staging, staged).await?.ok_or(Kind::NotFound)?;
        let entry = self.entry(new.ino).await?;
        self.describe(&entry, note).await?;
        // Once it has its name, its owner may write to it, and those bytes must not get the hash.
        let version = self.store.files.attr(new.ino).await?.attr;
        let mode = match replaces {
            Some(old) if self.as_imported(dir, &name, old).await?.is_none() => {
                return Ok(MirrorOutcome::Failed(WRITTEN.into()));
            }
            Some(_) => RenameMode::Replace,
            None => RenameMode::NoReplace,
        };
        self.store
            .files
            .rename(self.store.caller(), (staging.ino, staged.as_bytes()), (dir, &name), mode)
            .await?;
        if let Some(hash) = &note.hash
            && !entry.is_absent
        {
            self.remember_version(&version, hash).await?;
        }
        Ok(MirrorOutcome::Done(new.ino))
    }

    /// The entry with this name and inode, unless it has content that somebody has written there.
    async fn as_imported(&self, dir: InodeId, name: &[u8], ino: InodeId) -> Result<Option<MirrorEntry>> {
        let found = if_found(self.store.files.lookup(dir, name).await)?.map(|entry| entry.attr);
        let Some(file) = found.filter(|found| found.ino == ino) else { return Ok(None) };
        let entry = self.entry(ino).await?;
        Ok((file.kind != FileKind::File || self.is_untouched(&file, &entry).await?).then_some(entry))
    }

    /// Whether a file has the bytes of its source. Its owner can set its time back, so this also goes by its hash.
    pub async fn is_untouched(&self, file: &Attr, entry: &MirrorEntry) -> Result<bool> {
        match entry.untouched() {
            _ if self.store.files.is_dirty(file.ino) => Ok(false),
            Some(MirrorNote { hash: Some(hash), .. }) if !file.is_absent() => {
                self.store.files.version_deserves(file, hash).await
            }
            note => Ok(note.is_some()),
        }
    }

    pub async fn put_note(&self, ino: InodeId, note: &MirrorNote) -> Result<()> {
        self.store.put_attribute(ino, NOTE, note).await
    }

    async fn describe(&self, entry: &MirrorEntry, note: &MirrorNote) -> Result<()> {
        let (files, ino, old, new) = (&self.store.files, entry.ino, &entry.rights, &note.rights);
        let owned = SetAttr { uid: Some(new.uid), gid: Some(new.gid), ..SetAttr::default() };
        if old != new && (old.acl.is_some() || new.acl.is_some()) {
            // Half of the change could let in somebody whom neither the old nor the new rights do.
            files.set_attr(ino, SetAttr { mode: Some(0), ..owned.clone() }).await?;
            files.remove_xattr(ino, ACCESS).await?;
            if let Some(acl) = &new.acl {
                files.set_xattr(ino, ACCESS, acl).await?;
            }
        }
        match &new.default_acl {
            _ if old.default_acl == new.default_acl => {}
            Some(acl) => files.set_xattr(ino, DEFAULT, acl).await?,
            None => files.remove_xattr(ino, DEFAULT).await?,
        }
        let mtime = Some(SetTime::To(Timestamp(note.shape.mtime)));
        files.set_attr(ino, SetAttr { mode: Some(new.mode), mtime, ..owned }).await?;
        match note.instead.as_ref().map_or(Some(note), |kept| kept.note.as_ref()) {
            Some(note) => self.put_note(ino, note).await,
            None => files.remove_xattr(ino, NOTE).await,
        }
    }

    /// Lets neither eviction nor a backup count on the source of a file any more.
    async fn keep(&self, ino: InodeId) -> Result<()> {
        let MirrorEntry { note, is_absent, .. } = self.entry(ino).await?;
        match note {
            _ if is_absent => {
                Err(Error::new(Kind::NoData, "it was renamed in the mirror, and its bytes have not come"))
            }
            Some(note) if note.is_in_place || !note.is_rescued => {
                self.put_note(ino, &MirrorNote { is_in_place: false, is_rescued: true, ..note }).await
            }
            _ => Ok(()),
        }
    }

    async fn remove(
        &self,
        dir: InodeId,
        name: &[u8],
        ino: InodeId,
        keeps_stored: bool,
    ) -> Result<MirrorOutcome> {
        let (files, caller) = (&self.store.files, self.store.caller());
        let Some(entry) = self.as_imported(dir, name, ino).await? else {
            return Ok(MirrorOutcome::Failed(WRITTEN.into()));
        };
        if entry.shape.kind == FileKind::Directory {
            return match files.rmdir(caller, dir, name).await {
                Err(error) if error.kind() == Kind::NotEmpty => Ok(MirrorOutcome::Kept),
                removed => removed.map(|()| MirrorOutcome::Done(ino)),
            };
        }
        if let Some(note) = &entry.note
            && keeps_stored
            && (!entry.is_absent || self.fill_from_duplicate(ino, note).await?)
        {
            return self.keep(ino).await.map(|()| MirrorOutcome::Kept);
        }
        files.unlink(caller, dir, name).await?;
        if !entry.is_absent {
            // Whoever takes it out of the trash wants it, so no import must remove it again.
            let _may_be_gone = files.remove_xattr(ino, NOTE).await;
        }
        if let Some(hash) = entry.note.and_then(|note| note.hash) {
            self.forget_hash(&hash, Some(ino)).await?;
        }
        Ok(MirrorOutcome::Done(ino))
    }
}
