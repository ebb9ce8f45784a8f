//! Lets programs use files whose bytes are absent (docs/adr/0030-names-outlive-bytes.md). All requests to the inner
//! file system pass through here.
//!
//! Opening such a file waits until it is back. Nobody waits in a lookup, during which the kernel locks the directory.

use super::numbers::{ListedNumbers, is_listed};
use super::{UserViews, ViewsOptions, rules};
use crate::request::{Answer, Call, FileSystem, Reply, Request};
use hfcache_base::acl::{ACCESS, Acl};
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::lists::{OnStat, Unstored};
use hfcache_base::seam::views::PRESENCE;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Caller, Entry};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// How often a file may be evicted again before the program that has waited for it gets an error.
const FETCHES_MAX: usize = 3;

/// The inner file system, in which absent files come back when they are used.
pub(super) struct StoredTree {
    pub(super) inner: Arc<dyn FileSystem>,
    pub(super) options: Arc<ViewsOptions>,
    pub(super) numbers: Mutex<ListedNumbers>,
}

impl StoredTree {
    pub(super) fn pass_on(self: &Arc<Self>, request: Request) -> Answer {
        if is_listed(request.ino) {
            return Box::pin(Arc::clone(self).serve_listed(request));
        }
        let is_concerned = match &request.call {
            Call::Getxattr { name, .. } => name.starts_with(PRESENCE.as_bytes()) || name == ACCESS,
            Call::Listxattr { .. } => true,
            Call::Open { .. } | Call::Read { .. } | Call::Copy { .. } => true,
            Call::Lookup { .. } | Call::Getattr | Call::Readdir { .. } | Call::Rmdir { .. } => true,
            _ => false,
        };
        if is_concerned {
            Box::pin(Arc::clone(self).serve_absent(request))
        } else {
            self.inner.serve(request)
        }
    }

    pub(super) fn ask(self: &Arc<Self>, caller: Caller, ino: InodeId, call: Call) -> Answer {
        self.pass_on(Request { caller, pid: 0, ino, call })
    }

    pub(super) async fn entry(self: &Arc<Self>, caller: Caller, ino: InodeId, call: Call) -> Result<Entry> {
        match self.ask(caller, ino, call).await? {
            Reply::Entry(entry) | Reply::Attr(entry) => Ok(entry),
            _ => Err(Kind::Internal.into()),
        }
    }

    pub(super) async fn find(
        self: &Arc<Self>,
        caller: Caller,
        dir: InodeId,
        name: &[u8],
    ) -> Result<Option<Entry>> {
        match self.entry(caller, dir, Call::Lookup { name: name.to_vec() }).await {
            Err(e) if e.kind() == Kind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    pub(super) async fn acl(self: &Arc<Self>, caller: Caller, ino: InodeId) -> Result<Option<Acl>> {
        match self.ask(caller, ino, Call::Getxattr { name: ACCESS.to_vec(), size: 0 }).await {
            Ok(Reply::Value(value)) => Ok(Acl::parse(&value)?),
            Ok(_) => Err(Kind::Internal.into()),
            Err(e) if matches!(e.kind(), Kind::NoData | Kind::NotSupported) => Ok(None),
            Err(e) => Err(e),
        }
    }

    async fn serve_absent(self: Arc<Self>, request: Request) -> Result<Reply> {
        let Request { caller, pid, ino, call } = request;
        let ask = || self.inner.serve(Request { caller, pid, ino, call: call.clone() });
        let published = &self.options.published;
        match &call {
            Call::Lookup { .. } | Call::Getattr => {
                let mut reply = ask().await?;
                if let Reply::Entry(entry) | Reply::Attr(entry) = &mut reply
                    && is_absent_file(&entry.attr)
                {
                    // So each `stat` comes here.
                    entry.attr_ttl = Duration::ZERO;
                    if matches!(call, Call::Getattr)
                        && self.options.files.in_use(ino).0 == 0
                        && Box::pin(self.before_stat(caller, pid, &Unstored::Absent(ino))).await?
                    {
                        return ask().await;
                    }
                }
                if let Reply::Entry(entry) | Reply::Attr(entry) = &mut reply
                    && entry.attr.kind == FileKind::Directory
                {
                    Box::pin(self.show_readers(caller, entry)).await?;
                }
                Ok(reply)
            }
            Call::Readdir { .. } => Box::pin(self.listed_rows(caller, pid, ino, call)).await,
            Call::Getxattr { name, .. } if name != ACCESS => {
                let name = name[PRESENCE.len()..].to_vec();
                match self.inner.serve(Request { caller, pid, ino, call: Call::Lookup { name } }).await? {
                    Reply::Entry(entry) => Ok(Reply::Value(vec![entry.attr.presence() as u8])),
                    _ => Err(Kind::Internal.into()),
                }
            }
            Call::Getxattr { .. } | Call::Listxattr { .. } => {
                Box::pin(self.serve_access_list(Request { caller, pid, ino, call })).await
            }
            Call::Rmdir { name } => match ask().await {
                Err(e) if e.kind() == Kind::NotEmpty && self.options.opener(caller, pid).uid == 0 => {
                    let dir = self.find(caller, ino, name).await?.ok_or(Kind::NotFound)?;
                    if published.remove_unlisted(&dir.attr).await? { ask().await } else { Err(e) }
                }
                answer => answer,
            },
            _ => self.with_bytes(caller, pid, ino, ask).await,
        }
    }

    /// Makes an attempt that may need the bytes of a file. If they are absent, it fetches them, and tries again.
    pub(super) async fn with_bytes<T, F: Future<Output = Result<T>>>(
        &self,
        caller: Caller,
        thread: u32,
        file: InodeId,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        for _ in 0..FETCHES_MAX {
            match attempt().await {
                Err(e) if e.kind() == Kind::NoData => {}
                answer => return answer,
            }
            Box::pin(self.fetch(caller, thread, &Unstored::Absent(file))).await?;
        }
        Err(Kind::Io.into())
    }

    pub(super) async fn fetch(&self, caller: Caller, thread: u32, file: &Unstored) -> Result<()> {
        self.options.lists.fetch(&self.options.cluster_user(caller, thread).await, thread, file).await
    }

    /// Brings a file for a client that reports a download as done once it finds the path. Returns whether it has.
    pub(super) async fn before_stat(&self, caller: Caller, thread: u32, file: &Unstored) -> Result<bool> {
        match self.options.lists.on_stat(self.options.opener(caller, thread), file).await {
            Ok(OnStat::Bring) => self.fetch(caller, thread, file).await.map(|()| true),
            Ok(OnStat::TryToBring) => Ok(self.fetch(caller, thread, file).await.is_ok()),
            Ok(OnStat::Miss) => Err(Kind::NotFound.into()),
            // A loader takes a file that it cannot `stat` for an optional one.
            Ok(OnStat::Answer) | Err(_) => Ok(false),
        }
    }

    /// A page of a listing. Only the last one is empty.
    async fn listed_rows(&self, caller: Caller, pid: u32, dir: InodeId, mut call: Call) -> Result<Reply> {
        loop {
            let request = Request { caller, pid, ino: dir, call: call.clone() };
            let Reply::Rows(mut rows) = self.inner.serve(request).await? else {
                return Err(Kind::Internal.into());
            };
            let (Some(last), Call::Readdir { cookie, .. }) = (rows.last(), &mut call) else {
                return Ok(Reply::Rows(rows));
            };
            *cookie = last.cookie;
            let named = rows.iter().filter(|row| !matches!(&row.name[..], b"." | b".."));
            let entries = named.map(|row| (row.name.clone(), row.ino)).collect();
            let unlisted = match self.options.published.unlisted(dir, entries).await {
                // A light member may have nobody to ask.
                Err(_) if self.options.files.is_in_outage() => Vec::new(),
                unlisted => unlisted?,
            };
            rows.retain(|row| !unlisted.contains(&row.ino));
            let is_directory = |entry: &Entry| entry.attr.kind == FileKind::Directory;
            let is_private = rows.iter().filter_map(|row| row.entry.as_ref()).any(is_directory)
                && self.is_in_private_repo(dir).await?;
            for row in &mut rows {
                // The kernel must not keep the attributes of such a file, and only a lookup gives those of such a directory.
                row.entry.take_if(|entry| is_absent_file(&entry.attr) || is_private && is_directory(entry));
            }
            if !rows.is_empty() {
                return Ok(Reply::Rows(rows));
            }
            tokio::task::yield_now().await;
        }
    }
}

impl UserViews {
    /// A client locks a blob before it downloads it, and looks again once it has the lock. So this is where it waits
    /// for the cluster's download. After a failure, it goes on to ask the endpoint, which gives the reason.
    pub(super) async fn await_download(&self, caller: Caller, thread: u32, lock_file: InodeId) {
        let Some(node) = self.scratch.lock().node(lock_file) else { return };
        let Some((repo, etag)) = rules::locked_blob(&node.path) else { return };
        let user = self.options.cluster_user(caller, thread).await;
        let _told_later = self.options.published.await_blob(&user, thread, repo, etag).await;
    }
}

fn is_absent_file(attr: &Attr) -> bool {
    attr.kind == FileKind::File && attr.is_absent()
}
