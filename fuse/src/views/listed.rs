//! Adds to each snapshot the names that only the list of its commit has
//! (docs/adr/0034-a-commit-is-its-list.md). Nothing of them is stored.
//!
//! Such a name is a link to a blob, like a stored one. Opening that blob brings its bytes, and then fails with
//! `ESTALE`. So the kernel follows the path again, and finds the stored file.

use super::absent::StoredTree;
use super::numbers::{self, ListedName, is_listed};
use crate::request::{Call, Opened, Reply, Request};
use hfcache_base::meta::{Attr, FileKind, Presence};
use hfcache_base::seam::lists::{Face, Shown, Spot, Unstored, Viewer};
use hfcache_base::seam::views::PRESENCE;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_files::{Caller, Entry, Row};
use hfcache_layout::mirror::IMPORTED;
use hfcache_layout::weights::roles::{GENERATION_CONFIG, format_of};
use std::sync::Arc;
use std::time::Duration;

/// How long the kernel keeps such a directory and the stored names in it. It is told of no change there.
const DIRECTORY_TTL: Duration = Duration::from_secs(5);
const BLOB_MODE: u32 = 0o644;

fn below(dir: &Spot, name: &str) -> Spot {
    let path = if dir.path.is_empty() { name.to_owned() } else { format!("{}/{name}", dir.path) };
    Spot { dir: dir.dir, path }
}

fn is_weights(name: &[u8], kind: FileKind) -> bool {
    kind != FileKind::Directory && str::from_utf8(name).is_ok_and(|name| format_of(name).is_some())
}

fn is_weights_link(name: &[u8], kind: FileKind) -> bool {
    kind == FileKind::Symlink && is_weights(name, kind)
}

impl StoredTree {
    fn listed(&self, ino: InodeId) -> Result<ListedName> {
        self.numbers.lock().get(ino).ok_or_else(|| Kind::Stale.into())
    }

    fn spot_of(&self, dir: InodeId) -> Result<Spot> {
        if is_listed(dir) { Ok(self.listed(dir)?.spot) } else { Ok(Spot { dir, path: String::new() }) }
    }

    /// Whether a list may have names in a directory. This is asked for the whole mount, so it never waits.
    fn may_have_list(&self, viewer: Viewer, dir: InodeId) -> bool {
        if viewer.face == Face::ByName || is_listed(dir) {
            return true;
        }
        let state = self.options.meta.read_stale();
        self.options.published.is_managed(state.as_ref(), dir) || state.is_incomplete()
    }

    /// Whether this may be a directory of the mirror whose weights need the settings beside them. It never waits.
    fn may_have_mirrored_settings(&self, dir: InodeId) -> bool {
        let state = self.options.meta.read_stale();
        let find = || -> Result<bool> {
            state.lookup(dir, GENERATION_CONFIG.as_bytes())?;
            let (mirror, mut above) = (state.lookup(InodeId::ROOT, IMPORTED.as_bytes())?.ino, dir);
            while above != mirror && above != InodeId::ROOT {
                above = state.parent(above)?;
            }
            Ok(above == mirror)
        };
        !is_listed(dir) && (find().unwrap_or(false) || state.is_incomplete())
    }

    /// Looks up a name, whether it is stored or only listed.
    pub(super) async fn find_shown(
        self: &Arc<Self>,
        caller: Caller,
        viewer: Viewer,
        dir: InodeId,
        name: &[u8],
    ) -> Result<Option<Entry>> {
        let stored = self.find(caller, dir, name).await?;
        let Ok(text) = str::from_utf8(name) else { return Ok(stored) };
        let spot = || Ok::<_, Error>(below(&self.spot_of(dir)?, text));
        let lists = &self.options.lists;
        match stored {
            // It keeps its number, because it may be a program's working directory.
            Some(entry) if entry.attr.kind == FileKind::Directory => {
                let spot = spot()?;
                let known = self.numbers.lock().find_directory(&spot);
                match known {
                    Some((ino, listed)) => self.listed_entry(caller, ino, &listed).await.map(Some),
                    None => Ok(Some(entry)),
                }
            }
            Some(entry)
                if is_weights_link(name, entry.attr.kind) && self.may_have_list(viewer, dir)
                    || is_weights(name, entry.attr.kind) && self.may_have_mirrored_settings(dir) =>
            {
                let may_lack_settings = lists.note_weights(viewer.opener.thread, &spot()?).await?;
                Ok(Some(if may_lack_settings { Entry { name_ttl: Duration::ZERO, ..entry } } else { entry }))
            }
            None if self.may_have_list(viewer, dir) => {
                let spot = spot()?;
                let Some((shown, time)) = lists.find(viewer, &spot).await? else { return Ok(None) };
                let listed = ListedName { spot, shown, time };
                let ino = self.numbers.lock().give(&listed);
                let mut entry = self.listed_entry(caller, ino, &listed).await?;
                // The owner's first download from a dataset changes what their view shows.
                if matches!(viewer.face, Face::View(_)) {
                    entry.name_ttl = Duration::ZERO;
                }
                Ok(Some(entry))
            }
            stored => Ok(stored),
        }
    }

    pub(super) async fn is_only_listed(
        self: &Arc<Self>,
        caller: Caller,
        viewer: Viewer,
        dir: InodeId,
        name: &[u8],
    ) -> Result<bool> {
        Ok(self.may_have_list(viewer, dir)
            && self.find(caller, dir, name).await?.is_none()
            && self.find_shown(caller, viewer, dir, name).await?.is_some())
    }

    /// A page of a listing with the same names. Only the last one is empty.
    pub(super) async fn shown_rows(
        self: &Arc<Self>,
        caller: Caller,
        viewer: Viewer,
        dir: InodeId,
        mut call: Call,
    ) -> Result<Vec<Row>> {
        loop {
            let request = Request { caller, pid: viewer.opener.thread, ino: dir, call: call.clone() };
            let Reply::Rows(mut rows) = self.pass_on(request).await? else {
                return Err(Kind::Internal.into());
            };
            let Call::Readdir { cookie, .. } = &mut call else { return Err(Kind::Internal.into()) };
            let has_weights = |row: &Row| row.entry.is_some() && is_weights(&row.name, row.kind);
            if rows.iter().any(has_weights) && self.may_have_mirrored_settings(dir) {
                // Only a lookup asks for their settings.
                rows.iter_mut().filter(|row| has_weights(row)).for_each(|row| row.entry = None);
            }
            if !self.may_have_list(viewer, dir) {
                return Ok(rows);
            }
            let spot = self.spot_of(dir)?;
            let last = rows.last().map_or(u64::MAX, |row| row.cookie);
            let stored = rows.iter().map(|row| String::from_utf8_lossy(&row.name).into_owned()).collect();
            let cookies = cookie.saturating_add(1)..=last;
            let changes = self.options.lists.page(viewer, &spot, cookies, &stored).await?;
            let end = changes.end.unwrap_or(last);
            rows.retain(|row| row.cookie <= end);
            for row in &mut rows {
                // Only a lookup decides how these are found.
                let is_known = |name| self.numbers.lock().find_directory(&below(&spot, name)).is_some();
                if is_weights_link(&row.name, row.kind)
                    || row.kind == FileKind::Directory && str::from_utf8(&row.name).is_ok_and(is_known)
                {
                    row.entry = None;
                }
            }
            for (cookie, name, kind) in changes.added {
                let ino = numbers::usual_number(&below(&spot, &name));
                rows.push(Row { name: name.into_bytes(), ino, kind, cookie, entry: None });
            }
            if !rows.is_empty() || end == u64::MAX {
                rows.sort_by_key(|row| row.cookie);
                return Ok(rows);
            }
            *cookie = end;
            tokio::task::yield_now().await;
        }
    }

    /// It has the owner of the stored directory above it, and a directory also has its permissions.
    async fn listed_entry(
        self: &Arc<Self>,
        caller: Caller,
        ino: InodeId,
        listed: &ListedName,
    ) -> Result<Entry> {
        self.numbers.lock().touch(caller.uid, ino);
        let above = self.entry(caller, listed.spot.dir, Call::Getattr).await?;
        let (kind, mode, size, presence) = match &listed.shown {
            Shown::Directory => (FileKind::Directory, above.attr.mode, 0, Presence::Present),
            Shown::Link(target) => (FileKind::Symlink, 0o777, target.len() as u64, Presence::Present),
            Shown::Blob(size) => (FileKind::File, BLOB_MODE, *size, Presence::Dropped),
        };
        let mut attr = Attr { ino, kind, mode, size, nlink: 1, allocated: 0, ..above.attr };
        (attr.atime, attr.mtime, attr.ctime) = (listed.time, listed.time, listed.time);
        attr.set_presence(presence);
        let ttl =
            if kind == FileKind::Directory { above.attr_ttl.min(DIRECTORY_TTL) } else { Duration::ZERO };
        Ok(Entry { attr, attr_ttl: ttl, name_ttl: ttl })
    }

    /// The stored directory at a spot, if somebody has fetched one of its files meanwhile.
    async fn stored_at(self: &Arc<Self>, caller: Caller, spot: &Spot) -> Result<Option<InodeId>> {
        let mut at = spot.dir;
        for name in spot.path.split('/') {
            match self.find(caller, at, name.as_bytes()).await? {
                Some(next) if next.attr.kind == FileKind::Directory => at = next.attr.ino,
                _ => return Ok(None),
            }
        }
        Ok(Some(at))
    }

    /// Answers a call about a name that only a list has. In such a directory, it finds what is stored.
    pub(super) async fn serve_listed(self: Arc<Self>, request: Request) -> Result<Reply> {
        let Request { caller, pid, ino, call } = request;
        let listed = self.listed(ino)?;
        self.numbers.lock().touch(caller.uid, ino);
        let blob = || Unstored::Listed(listed.spot.clone());
        match (call, &listed.shown) {
            (Call::Getattr, Shown::Blob(_)) if self.before_stat(caller, pid, &blob()).await? => {
                Err(Kind::Stale.into())
            }
            (Call::Getattr, _) => self.listed_entry(caller, ino, &listed).await.map(Reply::Attr),
            (Call::Readlink, Shown::Link(target)) => Ok(Reply::Value(target.clone().into_bytes())),
            (Call::Open { flags }, Shown::Blob(_)) if flags & super::refs::WRITING == 0 => {
                self.fetch(caller, pid, &blob()).await.and(Err(Kind::Stale.into()))
            }
            (call @ (Call::Getxattr { .. } | Call::Listxattr { .. }), Shown::Directory) => {
                match (self.stored_at(caller, &listed.spot).await?, &call) {
                    (None, Call::Getxattr { name, .. }) if name.starts_with(PRESENCE.as_bytes()) => {
                        Err(Kind::NotFound.into())
                    }
                    (stored, _) => self.ask(caller, stored.unwrap_or(listed.spot.dir), call).await,
                }
            }
            (Call::Getxattr { .. }, _) => Err(Kind::NoData.into()),
            (Call::Listxattr { .. }, _) => Ok(Reply::Names(Vec::new())),
            (Call::Opendir { .. }, _) => Ok(Reply::Opened(Opened::default())),
            (Call::Access { .. } | Call::Releasedir | Call::Fsyncdir, _) => Ok(Reply::Done),
            (Call::Statfs, _) => self.ask(caller, listed.spot.dir, Call::Statfs).await,
            (
                call
                @ (Call::Lookup { .. } | Call::Readdir { .. } | Call::Unlink { .. } | Call::Rmdir { .. }),
                Shown::Directory,
            ) => match (self.stored_at(caller, &listed.spot).await?, call) {
                (Some(stored), call) => {
                    Ok(short_lived(self.pass_on(Request { caller, pid, ino: stored, call }).await?))
                }
                (None, Call::Readdir { cookie, .. }) => {
                    let dots = [(&b"."[..], 1), (b"..", 2)].into_iter().filter(|(_, at)| *at > cookie);
                    let kind = FileKind::Directory;
                    let row = |(name, cookie): (&[u8], u64)| Row {
                        name: name.into(),
                        ino,
                        kind,
                        cookie,
                        entry: None,
                    };
                    Ok(Reply::Rows(dots.map(row).collect()))
                }
                (None, _) => Err(Kind::NotFound.into()),
            },
            _ => Err(Kind::AccessDenied.into()),
        }
    }
}

fn short_lived(mut reply: Reply) -> Reply {
    let limit = |entry: &mut Entry| entry.name_ttl = entry.name_ttl.min(DIRECTORY_TTL);
    match &mut reply {
        Reply::Entry(entry) => limit(entry),
        Reply::Rows(rows) => rows.iter_mut().filter_map(|row| row.entry.as_mut()).for_each(limit),
        _ => {}
    }
    reply
}
