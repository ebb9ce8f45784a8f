//! Stands in for the kernel: it follows paths and checks permissions, and sends the rest to the mount's stack. It
//! caches nothing.

use crate::listing::{Found, Mounted};
use crate::steps::{LARGE, Who};
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::access::{READ, SEARCH, User, WRITE, depends_on_acl, may};
use hfcache_base::acl::{ACCESS, Acl};
use hfcache_base::meta::{Attr, FileKind, NewNode};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_cache::{ClientProcess, Loader, Loaders};
use hfcache_files::{Caller, Row, WriteFlags};
use hfcache_fuse::request::{Call, FileSystem, Reply, Request};
use hfcache_layout::LockFile;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

const LINKS_MAX: usize = 40;

/// The mount as one process uses it.
pub struct Mount {
    stack: Arc<dyn FileSystem>,
    pid: u32,
    processes: Arc<Processes>,
}

/// The environment of a process.
#[derive(Clone, Default)]
pub struct Process {
    pub lock: Option<Arc<LockFile>>,
    pub token: Option<String>,
}

/// The processes of a machine, by their IDs. Each is a job.
#[derive(Default)]
pub struct Processes(Mutex<Vec<Process>>);

impl Processes {
    pub fn get(&self, pid: u32) -> Process {
        pid.checked_sub(1).and_then(|at| self.0.lock().get(at as usize).cloned()).unwrap_or_default()
    }
}

#[async_trait]
impl Loaders for Processes {
    async fn of_thread(&self, thread: u32, _: bool) -> Result<Loader> {
        let lock_file = self.get(thread).lock.map(|lock| (lock.id(), lock));
        Ok(Loader { job: Some(thread.to_string()), lock: lock_file.as_ref().map(|(id, _)| *id), lock_file })
    }

    async fn of_client(&self, _: ClientProcess) -> Result<Loader> {
        Ok(Loader::default())
    }
}

pub struct OpenFile {
    who: Who,
    ino: InodeId,
    handle: u64,
}

pub fn user(who: Who) -> User {
    User { uid: who.uid(), gids: who.groups().to_vec() }
}

fn unexpected() -> Error {
    Error::new(Kind::Internal, "the reply does not fit the request")
}

/// The kernel repeats a call with a path once if it has met an inode that is gone.
async fn once_more<T, F: Future<Output = Result<T>>>(call: impl Fn() -> F) -> Result<T> {
    match call().await {
        Err(e) if e.kind() == Kind::Stale => call().await,
        result => result,
    }
}

impl Mount {
    pub fn new(stack: Arc<dyn FileSystem>, processes: Arc<Processes>) -> Self {
        Self { stack, pid: 0, processes }
    }

    /// For a new process with this environment.
    pub fn for_process(&self, process: Process) -> Self {
        let mut all = self.processes.0.lock();
        all.push(process);
        Self { stack: self.stack.clone(), pid: all.len() as u32, processes: self.processes.clone() }
    }

    async fn ask(&self, who: Who, ino: InodeId, call: Call) -> Result<Reply> {
        let caller = Caller { uid: who.uid(), gid: who.groups()[0], umask: 0o022, request: 0 };
        self.stack.serve(Request { caller, pid: self.pid, ino, call }).await
    }

    async fn attr(&self, who: Who, ino: InodeId, call: Call) -> Result<Attr> {
        let (Reply::Entry(entry) | Reply::Attr(entry)) = self.ask(who, ino, call).await? else {
            return Err(unexpected());
        };
        Ok(entry.attr)
    }

    async fn value(&self, who: Who, ino: InodeId, call: Call) -> Result<Vec<u8>> {
        let Reply::Value(value) = self.ask(who, ino, call).await? else { return Err(unexpected()) };
        Ok(value)
    }

    async fn permit(&self, who: Who, attr: &Attr, want: u32) -> Result<()> {
        let user = user(who);
        let mut acl = None;
        if depends_on_acl(Some(&user), attr) {
            acl = match self.value(who, attr.ino, Call::Getxattr { name: ACCESS.to_vec(), size: 4_096 }).await
            {
                Err(e) if matches!(e.kind(), Kind::NoData | Kind::NotSupported) => None,
                value => Acl::parse(&value?)?,
            };
        }
        if may(Some(&user), attr, acl.as_ref(), want) { Ok(()) } else { Err(Kind::AccessDenied.into()) }
    }

    /// Follows all links.
    pub async fn find(&self, who: Who, path: &str) -> Result<Attr> {
        Ok(self.resolve(who, path).await?.0)
    }

    /// Also returns the names that lead there without links.
    pub async fn resolve(&self, who: Who, path: &str) -> Result<(Attr, Vec<String>)> {
        once_more(|| self.walk(who, path)).await
    }

    async fn walk(&self, who: Who, path: &str) -> Result<(Attr, Vec<String>)> {
        let names =
            |path: &str| Vec::from_iter(path.rsplit('/').filter(|name| !name.is_empty()).map(str::to_owned));
        let mut at = self.attr(who, InodeId::ROOT, Call::Getattr).await?;
        let mut above = Vec::new();
        let mut todo = names(path);
        let mut links = 0;
        while let Some(name) = todo.pop() {
            self.permit(who, &at, SEARCH).await?;
            if name == ".." {
                at = above.pop().map_or(at, |(dir, _)| dir);
                continue;
            }
            let found = self.attr(who, at.ino, Call::Lookup { name: name.clone().into_bytes() }).await?;
            if found.kind != FileKind::Symlink {
                above.push((std::mem::replace(&mut at, found), name));
            } else if links < LINKS_MAX {
                links += 1;
                todo.extend(names(&String::from_utf8_lossy(
                    &self.value(who, found.ino, Call::Readlink).await?,
                )));
            } else {
                return Err(Kind::TooManyLinks.into());
            }
        }
        Ok((at, above.into_iter().map(|(_, name)| name).collect()))
    }

    async fn rows(&self, who: Who, dir: InodeId) -> Result<Vec<Row>> {
        let mut all: Vec<Row> = Vec::new();
        loop {
            let cookie = all.last().map_or(0, |last| last.cookie);
            let page = Call::Readdir { handle: 0, cookie, size: 1 << 20, plus: false };
            let Reply::Rows(rows) = self.ask(who, dir, page).await? else { return Err(unexpected()) };
            if rows.is_empty() {
                all.retain(|row| row.name != b"." && row.name != b"..");
                return Ok(all);
            }
            all.extend(rows);
        }
    }

    /// A name that only the listing of a directory has, or only its lookup finds. It tries the `expected` ones, too.
    pub async fn disagreement(&self, who: Who, path: &str, expected: &[&str]) -> Result<Option<String>> {
        let dir = self.find(who, path).await?.ino;
        let list = async || {
            let rows = self.rows(who, dir).await?.into_iter();
            Ok::<BTreeSet<String>, Error>(rows.map(|row| String::from_utf8_lossy(&row.name).into()).collect())
        };
        let listed = list().await?;
        for name in listed.iter().map(String::as_str).chain(expected.iter().copied()) {
            let is_found = match self.attr(who, dir, Call::Lookup { name: name.into() }).await {
                Err(e) if e.kind() == Kind::NotFound => false,
                found => found.map(|_| true)?,
            };
            // A download may have ended meanwhile.
            if is_found != listed.contains(name) && list().await? == listed {
                return Ok(Some(name.to_owned()));
            }
        }
        Ok(None)
    }

    async fn open_as(&self, who: Who, file: &Attr, want: u32, flags: i32) -> Result<OpenFile> {
        self.permit(who, file, want).await?;
        let Reply::Opened(opened) = self.ask(who, file.ino, Call::Open { flags: flags as u32 }).await? else {
            return Err(unexpected());
        };
        Ok(OpenFile { who, ino: file.ino, handle: opened.handle })
    }

    pub async fn open(&self, who: Who, path: &str) -> Result<OpenFile> {
        once_more(|| async { self.open_as(who, &self.walk(who, path).await?.0, READ, libc::O_RDONLY).await })
            .await
    }

    async fn close(&self, OpenFile { who, ino, handle }: OpenFile) -> Result<()> {
        let flushed = self.ask(who, ino, Call::Flush { handle, lock_owner: 1 }).await;
        flushed.and(self.ask(who, ino, Call::Release { handle, flocked: false }).await).map(drop)
    }

    pub async fn read_and_close(&self, open: OpenFile) -> Result<Vec<u8>> {
        let read = self
            .ask(open.who, open.ino, Call::Read { handle: open.handle, offset: 0, size: 2 * LARGE as u32 })
            .await;
        let bytes =
            read.and_then(
                |reply| if let Reply::Data(data) = reply { Ok(data.to_vec()) } else { Err(unexpected()) },
            );
        self.close(open).await.and(bytes)
    }

    pub async fn read(&self, who: Who, path: &str) -> Result<Vec<u8>> {
        self.read_and_close(self.open(who, path).await?).await
    }

    /// Creates or replaces the content of a file, and saves it.
    pub async fn write(&self, who: Who, path: &str, content: &[u8]) -> Result<()> {
        let flags = libc::O_WRONLY | libc::O_TRUNC;
        let open = match self.find(who, path).await {
            Err(e) if e.kind() == Kind::NotFound => {
                let (dir, name) = self.place(who, path).await?;
                let create = Call::Create { name, mode: 0o666, flags: (flags | libc::O_CREAT) as u32 };
                let Reply::Created(entry, opened) = self.ask(who, dir, create).await? else {
                    return Err(unexpected());
                };
                OpenFile { who, ino: entry.attr.ino, handle: opened.handle }
            }
            found => self.open_as(who, &found?, WRITE, flags).await?,
        };
        let OpenFile { ino, handle, .. } = open;
        let data = Bytes::copy_from_slice(content);
        let written = self
            .ask(
                who,
                ino,
                Call::Write { handle, offset: 0, data, flags: WriteFlags::default(), cached: false },
            )
            .await;
        let saved = written.and(self.ask(who, ino, Call::Fsync { handle }).await);
        saved.and(self.close(open).await)
    }

    /// Does nothing if it exists.
    pub async fn make_dir(&self, who: Who, path: &str) -> Result<()> {
        if self.find(who, path).await.is_ok() {
            return Ok(());
        }
        let (dir, name) = self.place(who, path).await?;
        self.ask(who, dir, Call::Make { name, node: NewNode::Directory, mode: 0o777 }).await.map(drop)
    }

    pub async fn make_link(&self, who: Who, path: &str, target: &str) -> Result<()> {
        let (dir, name) = self.place(who, path).await?;
        let node = NewNode::Symlink(target.into());
        self.ask(who, dir, Call::Make { name, node, mode: 0o777 }).await.map(drop)
    }

    /// The directory and the name for something new.
    async fn place(&self, who: Who, path: &str) -> Result<(InodeId, Vec<u8>)> {
        let (dir, name) = path.rsplit_once('/').ok_or(Kind::Invalid)?;
        let dir = self.find(who, dir).await?;
        self.permit(who, &dir, WRITE | SEARCH).await?;
        Ok((dir.ino, name.into()))
    }
}

#[async_trait(?Send)]
impl Mounted for Mount {
    async fn entries(&self, path: &str) -> anyhow::Result<Vec<(String, Found)>> {
        let dir = match self.find(Who::Root, path).await {
            Err(e) if e.kind() == Kind::NotFound => return Ok(Vec::new()),
            found => found?.ino,
        };
        let mut entries = Vec::new();
        for row in self.rows(Who::Root, dir).await? {
            let found = match row.kind {
                FileKind::Directory => Found::Directory,
                FileKind::Symlink => {
                    // The kernel only uses the number of an inode that it has looked up.
                    let link = self.attr(Who::Root, dir, Call::Lookup { name: row.name.clone() }).await?.ino;
                    Found::Link(String::from_utf8(self.value(Who::Root, link, Call::Readlink).await?)?)
                }
                _ => Found::File,
            };
            entries.push((String::from_utf8(row.name)?, found));
        }
        Ok(entries)
    }

    async fn is_absent(&self, path: &str) -> anyhow::Result<bool> {
        match self.find(Who::Root, path).await {
            Err(e) if e.kind() == Kind::NotFound => Ok(false),
            found => Ok(found?.is_absent()),
        }
    }

    async fn text(&self, path: &str) -> anyhow::Result<String> {
        Ok(String::from_utf8(self.read(Who::Root, path).await?)?)
    }

    async fn mode(&self, path: &str) -> anyhow::Result<u32> {
        Ok(self.find(Who::Root, path).await?.mode)
    }

    async fn readers(&self, path: &str, is_directory: bool) -> anyhow::Result<BTreeSet<Who>> {
        let dir = self.find(Who::Root, path).await?;
        let mut readers = BTreeSet::new();
        for who in Who::ALL {
            match self.permit(who, &dir, if is_directory { SEARCH } else { READ }).await {
                Err(e) if e.kind() == Kind::AccessDenied => {}
                permitted => readers.extend([permitted.map(|()| who)?]),
            }
        }
        Ok(readers)
    }
}
