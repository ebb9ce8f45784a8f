//! The repositories below `hub/.by-name`. Nobody can change them, their snapshots have the blobs in place of
//! their links, and `main` leads to a snapshot. Beside a
//! saved dataset, each user can keep files of their own, as in their view.

use super::by_name::TOP;
use super::nodes::{Backing, NOBODY, Node};
use super::numbers::is_listed;
use super::{Job, UserViews};
use crate::request::{Call, Reply};
use hfcache_base::access::{SEARCH, may};
use hfcache_base::acl::ACCESS;
use hfcache_base::meta::FileKind;
use hfcache_base::seam::MetaView;
use hfcache_base::seam::lists::{Face, Viewer};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Caller, Entry, Row};
use hfcache_layout::branch::MAIN;
use hfcache_layout::paths::{BLOBS, SNAPSHOTS};
use hfcache_layout::{RepoId, RepoKind};
use std::time::Duration;

/// `Dataset.save_to_disk` writes this file. `shuffle` and `map` later store their results beside it.
const SAVED_STATE: &[u8] = b"state.json";

/// Whether the files in a directory belong to a commit.
fn is_in_snapshot(dir: &Node) -> bool {
    matches!(dir.path.as_slice(), [_, name, _, ..] if name == SNAPSHOTS.as_bytes())
}

impl UserViews {
    pub(super) async fn serve_plain(
        &self,
        caller: Caller,
        pid: u32,
        id: InodeId,
        dir: &Node,
        call: Call,
    ) -> Result<Reply> {
        let ino = dir.backing.ino().ok_or(Kind::Stale)?;
        let viewer = self.options.viewer(Face::ByName, caller, pid);
        match call {
            Call::Lookup { name } if dir.path.len() == 1 && name == MAIN.as_bytes() => {
                self.main_link(caller, pid, &String::from_utf8_lossy(&dir.path[0])).await.map(Reply::Entry)
            }
            Call::Lookup { name } if dir.path.is_empty() && !name.windows(2).any(|pair| pair == b"--") => {
                self.by_name.find(caller, TOP, &name).await.map(Reply::Entry)
            }
            Call::Lookup { name } => match self.plain_entry(caller, viewer, dir, ino, &name).await {
                Err(e) if e.kind() == Kind::NotFound => self.own_file(caller, dir, &name).await,
                found => found,
            }
            .map(Reply::Entry),
            Call::Create { .. } | Call::Unlink { .. } | Call::Rename { .. }
                if self.is_saved_dataset(caller, dir).await? =>
            {
                self.change(caller, &Node { owner: caller.uid, ..dir.clone() }, call).await
            }
            Call::Readdir { cookie, .. } if dir.path.is_empty() => {
                self.by_name.list(caller, id, TOP, cookie).await.map(Reply::Rows)
            }
            Call::Readdir { handle, cookie, size, .. } => {
                let page = Call::Readdir { handle, cookie, size, plus: false };
                self.plain_rows(caller, viewer, dir, ino, page).await.map(Reply::Rows)
            }
            Call::Getattr => {
                let mut entry = self.tree.entry(caller, ino, call).await?;
                self.show(caller, dir, &mut entry.attr).await?;
                self.renumber(&mut entry, id);
                Ok(Reply::Attr(entry))
            }
            Call::Getxattr { name, .. } if name == ACCESS && self.is_saved_dataset(caller, dir).await? => {
                let list = self.tree.acl(caller, ino).await?.ok_or(Kind::NoData)?;
                Ok(Reply::Value(list.writable_for_readers().to_bytes()))
            }
            Call::Access { .. }
            | Call::Opendir { .. }
            | Call::Releasedir
            | Call::Statfs
            | Call::Getxattr { .. }
            | Call::Listxattr { .. } => self.tree.ask(caller, ino, call).await,
            Call::Fsyncdir => Ok(Reply::Done),
            _ => Err(Kind::ReadOnly.into()),
        }
    }

    pub(super) async fn is_saved_dataset(&self, caller: Caller, dir: &Node) -> Result<bool> {
        let is_dataset = |repo| RepoId::from_directory(repo).is_some_and(|id| id.kind == RepoKind::Dataset);
        match dir.backing {
            Backing::Published(ino) if dir.snapshot.is_some() && is_dataset(&dir.path[0]) => {
                Ok(self.tree.find(caller, ino, SAVED_STATE).await?.is_some())
            }
            _ => Ok(false),
        }
    }

    /// A file of the caller beside a saved dataset.
    async fn own_file(&self, caller: Caller, dir: &Node, name: &[u8]) -> Result<Entry> {
        if self.is_saved_dataset(caller, dir).await? {
            let own = self.private.entry(caller, &Node { owner: caller.uid, ..dir.clone() }, name).await?;
            if own.attr.kind == FileKind::File {
                return Ok(Entry { name_ttl: Duration::ZERO, ..own });
            }
        }
        Err(Kind::NotFound.into())
    }

    async fn plain_entry(
        &self,
        caller: Caller,
        viewer: Viewer,
        dir: &Node,
        ino: InodeId,
        name: &[u8],
    ) -> Result<Entry> {
        if matches!(name, b"." | b"..") {
            return Err(Kind::NotFound.into());
        }
        let entry = self.tree.find_shown(caller, viewer, ino, name).await?.ok_or(Kind::NotFound)?;
        match entry.attr.kind {
            FileKind::Directory => {
                self.numbered(caller, dir.published_child(name, entry.attr.ino), entry).await
            }
            FileKind::Symlink if is_in_snapshot(dir) => {
                let Some(blobs) = self.open_blobs(caller, dir).await? else { return Ok(entry) };
                let Some(etag) = self.blob_name(caller, dir, entry.attr.ino).await? else { return Ok(entry) };
                let blob = self.blob(caller, viewer, blobs, &etag).await?;
                let of_link = entry.name_ttl;
                Ok(blob.map_or(entry, |blob| Entry { name_ttl: blob.name_ttl.min(of_link), ..blob }))
            }
            _ => Ok(entry),
        }
    }

    async fn plain_rows(
        &self,
        caller: Caller,
        viewer: Viewer,
        dir: &Node,
        ino: InodeId,
        page: Call,
    ) -> Result<Vec<Row>> {
        let mut rows = self.tree.shown_rows(caller, viewer, ino, page).await?;
        let has_links = is_in_snapshot(dir) && rows.iter().any(|row| row.kind == FileKind::Symlink);
        let blobs = if has_links { self.open_blobs(caller, dir).await? } else { None };
        for row in rows.iter_mut().filter(|row| has_links && row.kind == FileKind::Symlink) {
            // Every link of a list leads to a blob. Finding its number would cost many times as much as the row.
            if is_listed(row.ino) {
                row.kind = if blobs.is_some() { FileKind::File } else { row.kind };
                continue;
            }
            let Some((blobs, etag)) = blobs.zip(self.blob_name(caller, dir, row.ino).await?) else {
                continue;
            };
            // After a lookup, the kernel would be told of each blob that arrives, although it has not asked for it.
            let stored = |state: &dyn MetaView| {
                state.lookup(blobs, &etag).map(|blob| (blob.kind == FileKind::File).then_some(blob.ino))
            };
            let blob = match self.tree.find_known(stored).await? {
                Some(stored) => Some(stored),
                None => self.blob(caller, viewer, blobs, &etag).await?.map(|listed| listed.attr.ino),
            };
            if let Some(blob) = blob {
                (row.ino, row.kind) = (blob, FileKind::File);
            }
        }
        Ok(rows)
    }

    /// The directory with the blobs of the snapshot that `dir` is in, if all readers of that may search it. Otherwise,
    /// links are left to the kernel, which checks the permissions of each directory on the way.
    async fn open_blobs(&self, caller: Caller, dir: &Node) -> Result<Option<InodeId>> {
        // By inode, because the name of the repository may belong to another one by now.
        let snapshot = dir.snapshot.ok_or(Kind::Internal)?;
        let above = |state: &dyn MetaView| state.parent(state.parent(snapshot)?).map(Some);
        let Some(repo) = self.tree.find_known(above).await? else { return Ok(None) };
        let is_same_repo = self.nodes.lock().has(repo, NOBODY);
        let Some(blobs) = self.tree.find(caller, repo, BLOBS.as_bytes()).await? else { return Ok(None) };
        let is_open =
            may(None, &blobs.attr, None, SEARCH) || self.tree.ruling_repo(blobs.attr.ino).await?.is_some();
        Ok((is_same_repo && blobs.attr.kind == FileKind::Directory && is_open).then_some(blobs.attr.ino))
    }

    /// The name of the blob to which a link in `dir` leads. Any other link is left to the kernel.
    async fn blob_name(&self, caller: Caller, dir: &Node, link: InodeId) -> Result<Option<Vec<u8>>> {
        let Reply::Value(target) = self.tree.ask(caller, link, Call::Readlink).await? else {
            return Ok(None);
        };
        let way = "../".repeat(dir.path.len() - 1) + BLOBS + "/";
        Ok(target.strip_prefix(way.as_bytes()).filter(|etag| !etag.contains(&b'/')).map(<[u8]>::to_vec))
    }

    async fn blob(
        &self,
        caller: Caller,
        viewer: Viewer,
        blobs: InodeId,
        etag: &[u8],
    ) -> Result<Option<Entry>> {
        let found = self.tree.find_shown(caller, viewer, blobs, etag).await?;
        Ok(found.filter(|blob| blob.attr.kind == FileKind::File))
    }

    async fn job_of(&self, thread: u32) -> Result<Job> {
        let (job_of, now) = (self.options.job_of, self.options.clock.now());
        if let Some(job) = self.held.lock().job_of(thread, now) {
            return Ok(job);
        }
        let job = self.options.files.runtime().spawn_blocking(move || job_of(thread));
        let job = job.await.map_err(|_| Kind::Internal)?;
        self.held.lock().note_thread(thread, job, now);
        Ok(job)
    }

    /// The link to the snapshot that a repository has here, to the one with which this job has begun, or to that
    /// of its lock file.
    pub(super) async fn main_link(&self, caller: Caller, pid: u32, repo: &str) -> Result<Entry> {
        let (job, now) = (self.job_of(pid).await?, self.options.clock.now());
        let held = self.held.lock().get(caller.uid, job, repo, now);
        let usual = match held {
            Some(commit) if self.by_name.has_snapshot(caller, repo, &commit).await? => Some(commit),
            _ => self.options.published.commit_by_name(repo).await?,
        };
        let locked =
            self.options.loads.locked_path(self.options.opener(caller, pid), repo, usual.as_deref()).await?;
        let target = format!("{SNAPSHOTS}/{}", locked.as_ref().or(usual.as_ref()).ok_or(Kind::NotFound)?);
        if locked.is_none()
            && let Some(commit) = usual
        {
            self.held.lock().hold(caller.uid, job, repo, commit, now);
        }
        // The kernel has one name for all jobs, so it must ask each time.
        Ok(Entry { name_ttl: Duration::ZERO, ..self.by_name.link_to(caller, target.into()).await? })
    }
}
