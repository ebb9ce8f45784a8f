//! The repositories below `hub/.by-name`. They are shown as they are stored, except that nobody can change
//! them, that snapshots have the blobs in place of their links, and that `main` leads to a snapshot.

use super::UserViews;
use super::by_name::{MAIN, TOP};
use super::nodes::{Backing, Node};
use crate::request::{Call, Reply};
use hfcache_base::access::{SEARCH, may};
use hfcache_base::meta::FileKind;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Caller, Entry, Row};
use std::time::Duration;

/// The owner of these nodes. No user has this number.
pub(super) const NOBODY: u32 = u32::MAX;
const SNAPSHOTS: &str = "snapshots";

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
        match call {
            Call::Lookup { name } if dir.path.len() == 1 && name == MAIN.as_bytes() => {
                self.main_link(caller, pid, ino, &dir.path[0]).await.map(Reply::Entry)
            }
            Call::Lookup { name } if dir.path.is_empty() && !name.windows(2).any(|pair| pair == b"--") => {
                self.find_by_name(caller, TOP, &name).await.map(Reply::Entry)
            }
            Call::Lookup { name } => self.plain_entry(caller, dir, ino, &name).await.map(Reply::Entry),
            Call::Readdir { cookie, .. } if dir.path.is_empty() => {
                self.list_by_name(caller, id, TOP, cookie).await.map(Reply::Rows)
            }
            Call::Readdir { handle, cookie, size, .. } => {
                let page = Call::Readdir { handle, cookie, size, plus: false };
                self.plain_rows(caller, dir, ino, page).await.map(Reply::Rows)
            }
            Call::Getattr => {
                let mut entry = self.entry(caller, ino, call).await?;
                self.show(caller, dir, &mut entry.attr).await?;
                self.renumber(&mut entry, id);
                Ok(Reply::Attr(entry))
            }
            Call::Access { .. }
            | Call::Opendir { .. }
            | Call::Releasedir
            | Call::Statfs
            | Call::Getxattr { .. }
            | Call::Listxattr { .. } => self.ask(caller, ino, call).await,
            Call::Fsyncdir => Ok(Reply::Done),
            _ => Err(Kind::ReadOnly.into()),
        }
    }

    async fn plain_entry(&self, caller: Caller, dir: &Node, ino: InodeId, name: &[u8]) -> Result<Entry> {
        if matches!(name, b"." | b"..") {
            return Err(Kind::NotFound.into());
        }
        let entry = self.entry(caller, ino, Call::Lookup { name: name.to_vec() }).await?;
        match entry.attr.kind {
            FileKind::Directory => {
                let backing = Backing::Published(entry.attr.ino);
                let node = Node { owner: NOBODY, path: dir.path_of(name), backing, snapshot: None };
                self.numbered(caller, node, entry).await
            }
            FileKind::Symlink if is_in_snapshot(dir) => {
                let blob = self.blob(caller, dir, ino, entry.attr.ino).await?;
                let of_link = entry.name_ttl;
                Ok(blob.map_or(entry, |blob| Entry { name_ttl: blob.name_ttl.min(of_link), ..blob }))
            }
            _ => Ok(entry),
        }
    }

    async fn plain_rows(&self, caller: Caller, dir: &Node, ino: InodeId, page: Call) -> Result<Vec<Row>> {
        let Reply::Rows(mut rows) = self.ask(caller, ino, page).await? else {
            return Err(Kind::Internal.into());
        };
        for row in rows.iter_mut().filter(|row| row.kind == FileKind::Symlink && is_in_snapshot(dir)) {
            if let Some(blob) = self.blob(caller, dir, ino, row.ino).await? {
                (row.ino, row.kind) = (blob.attr.ino, blob.attr.kind);
            }
        }
        Ok(rows)
    }

    /// The blob to which a link in `dir` leads. Any other link is left to the kernel, which checks the
    /// permissions of each directory on the way. So are links into a directory that not everybody may search.
    async fn blob(&self, caller: Caller, dir: &Node, ino: InodeId, link: InodeId) -> Result<Option<Entry>> {
        let Reply::Value(target) = self.ask(caller, link, Call::Readlink).await? else { return Ok(None) };
        let depth = dir.path.len() - 1;
        let way = "../".repeat(depth) + "blobs/";
        let Some(etag) = target.strip_prefix(way.as_bytes()).filter(|etag| !etag.contains(&b'/')) else {
            return Ok(None);
        };
        // By inode, because the name of the repository may belong to another one by now.
        let mut repo = ino;
        for _ in 0..depth {
            repo = self.entry(caller, repo, Call::Lookup { name: b"..".to_vec() }).await?.attr.ino;
        }
        let is_same_repo = self.nodes.lock().has(repo, NOBODY);
        let Some(blobs) = self.find(caller, repo, b"blobs").await?.filter(|_| is_same_repo) else {
            return Ok(None);
        };
        if blobs.attr.kind != FileKind::Directory || !may(None, &blobs.attr, None, SEARCH) {
            return Ok(None);
        }
        Ok(self.find(caller, blobs.attr.ino, etag).await?.filter(|blob| blob.attr.kind == FileKind::File))
    }

    /// The link to the snapshot of `main`, or to the one with which this job has begun.
    async fn main_link(&self, caller: Caller, pid: u32, repo: InodeId, name: &[u8]) -> Result<Entry> {
        let snapshots = self.find(caller, repo, SNAPSHOTS.as_bytes()).await?.ok_or(Kind::NotFound)?.attr.ino;
        let job_of = self.options.job_of;
        let job = self.options.files.runtime().spawn_blocking(move || job_of(pid));
        let job = job.await.map_err(|_| Kind::Internal)?;
        let now = self.options.clock.now();
        let held = self.held.lock().get(caller.uid, job, repo, now);
        let commit = match held {
            Some(commit) if self.find(caller, snapshots, commit.as_bytes()).await?.is_some() => commit,
            _ => {
                let name = String::from_utf8_lossy(name);
                self.options.published.commit_of(&name, MAIN).await?.ok_or(Kind::NotFound)?
            }
        };
        let target = format!("{SNAPSHOTS}/{commit}");
        self.held.lock().hold(caller.uid, job, repo, commit, now);
        // The kernel has one name for all jobs, so it must ask each time.
        Ok(Entry { name_ttl: Duration::ZERO, ..self.link_to(caller, target.into()).await? })
    }
}
