//! Gives each user a view of the cache, `hub/.uid-UID`, in which they may write as in a cache of their own
//! (docs/adr/0023-a-view-for-each-user.md). A layer around any [`FileSystem`].
//!
//! The view `hub/.uid-UID.DIGEST` follows a lock file: its refs mean the locked commits, and it has no others.
//!
//! The directories of a view have their own inode numbers, so the kernel caches and locks them apart from
//! those of other users. Published files keep theirs, and with them their permissions, pages and local
//! copies.
//!
//! ```text
//! lookup         finds and lists names: what is published first, then what the user has added
//! repos          which repositories the cache and the top of a view list
//! changes        creates, renames and removes names; never published ones
//! private        what users save: ordinary files of the cluster
//! scratch        the bookkeeping of clients: in the memory of this node
//! refs           published refs, which accept writes and drop them
//! loads          what the cache refuses to a program, and what a lock file changes in a view
//! rules          what may be added where
//! guards         what is refused beyond permissions, and for whom root acts
//! by_name        the directories and links of `hub/.by-name`, which is a view that belongs to nobody
//! plain          the repositories in it
//! jobs           the commit that each job sees there
//! absent         files whose bytes come back when they are opened, and what listings leave out
//! readers        the directories in a private repository, which show its permissions
//! listed         the names that only the list of a commit has
//! numbers        the inode numbers of these names
//! nodes          what the inode numbers of views stand for
//! notifications  tells the kernel about changes under these numbers, too
//! ```

mod absent;
mod by_name;
mod changes;
mod guards;
mod jobs;
mod listed;
mod loads;
mod lookup;
mod nodes;
mod notifications;
mod numbers;
mod plain;
mod private;
mod readers;
mod refs;
mod repos;
mod rules;
mod scratch;

pub use jobs::Job;

use crate::export::ExportOptions;
use crate::request::{Answer, Call, FileSystem, Reply, Request};
use absent::StoredTree;
use by_name::ByName;
use hfcache_base::access::User;
use hfcache_base::acl::ACCESS;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::lists::{CommitLists, Face, Viewer};
use hfcache_base::seam::views::{
    BY_NAME, CALLER, CacheView, ENDPOINT, LOCK_OBSTACLE, LoadControl, Opener, Published,
};
use hfcache_base::seam::{Clock, Meta, MetaView};
use hfcache_base::{HandoverLog, InodeId, Kind, Result};
use hfcache_files::{Caller, Files, FrontCache};
use hfcache_layout::HUB;
use nodes::{Backing, NOBODY, Node, Nodes};
use notifications::Notifications;
use numbers::{ListedNumbers, is_listed};
use parking_lot::Mutex;
use private::PrivateFiles;
use repos::RepoFilter;
use scratch::Scratch;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// How often a waiting process tries to lock a scratch file.
const LOCK_RETRY: Duration = Duration::from_millis(20);

pub struct ViewsOptions {
    /// How the inner file system shows the tree.
    pub export: ExportOptions,
    pub published: Box<dyn Published>,
    pub lists: Box<dyn CommitLists>,
    pub loads: Arc<dyn LoadControl>,
    /// The groups of a user of this machine, which requests do not name. It also gets one of their threads, or 0. It may
    /// block.
    pub groups: Arc<dyn Fn(u32, u32) -> Vec<u32> + Send + Sync>,
    /// The groups of a thread of this machine. In a container, they are not those of its user. It may block.
    pub groups_of_thread: fn(u32) -> Vec<u32>,
    /// The job of a thread of this machine. It may block.
    pub job_of: fn(u32) -> Job,
    /// Whether a thread of this machine may have been told not to ask the Hub. It may block.
    pub is_offline: fn(u32) -> bool,
    /// The value of [`ENDPOINT`].
    pub endpoint: Box<dyn Fn() -> String + Send + Sync>,
    pub files: Arc<Files>,
    pub meta: Arc<dyn Meta>,
    pub clock: Arc<dyn Clock>,
    pub handover: Arc<HandoverLog>,
}

impl ViewsOptions {
    fn opener(&self, caller: Caller, thread: u32) -> Opener {
        Opener { uid: self.export.ids.identity(caller.uid, caller.gid).uid, thread, view: None }
    }

    async fn with_groups(&self, caller: Caller, thread: u32) -> User {
        let groups = Arc::clone(&self.groups);
        let found = self.files.runtime().spawn_blocking(move || groups(caller.uid, thread));
        let mut gids = found.await.unwrap_or_default();
        gids.push(caller.gid);
        User { uid: caller.uid, gids }
    }

    fn viewer(&self, face: Face, caller: Caller, thread: u32) -> Viewer {
        Viewer { face, opener: self.opener(caller, thread) }
    }

    /// The caller with their groups, by the IDs of the cluster.
    async fn cluster_user(&self, caller: Caller, thread: u32) -> User {
        let (ids, groups) = (&self.export.ids, self.with_groups(caller, thread).await.gids);
        let gids = groups.into_iter().map(|gid| ids.identity(caller.uid, gid).gid).collect();
        User { uid: ids.identity(caller.uid, caller.gid).uid, gids }
    }
}

pub struct UserViews {
    me: Weak<Self>,
    options: Arc<ViewsOptions>,
    tree: Arc<StoredTree>,
    private: PrivateFiles,
    repos: RepoFilter,
    by_name: ByName,
    nodes: Arc<Mutex<Nodes>>,
    scratch: Mutex<Scratch>,
    held: Mutex<jobs::HeldCommits>,
    own_refs: Mutex<loads::OwnRefs>,
    notifications: OnceLock<Arc<Notifications>>,
}

const fn is_in_view(ino: InodeId) -> bool {
    ino.0 >= InodeId::FIRST_UNSTORED.0
}

impl FileSystem for UserViews {
    fn mounted(&self, cache: Arc<dyn FrontCache>) {
        let notifications =
            self.notifications.get_or_init(|| Arc::new(Notifications::new(cache, Arc::clone(&self.nodes))));
        self.tree.inner.mounted(notifications.clone());
    }

    fn serve(&self, request: Request) -> Answer {
        match self.me.upgrade() {
            Some(views) if is_in_view(request.ino) && !is_listed(request.ino) => Box::pin(async move {
                let reply = views.serve_inside(request).await?;
                Ok(views.without_link_counts(reply).await)
            }),
            Some(views)
                if !matches!(
                    request.call,
                    Call::Read { .. } | Call::Write { .. } | Call::Flush { .. } | Call::Release { .. }
                ) =>
            {
                Box::pin(async move {
                    let reply = views.serve_outside(request).await?;
                    Ok(views.without_link_counts(reply).await)
                })
            }
            _ => self.tree.pass_on(request),
        }
    }

    fn answered(&self, request: u64) {
        self.tree.inner.answered(request);
    }

    fn delayed(&self, dir: InodeId) {
        let stored = self.nodes.lock().get(dir).and_then(|node| node.backing.ino());
        self.tree.inner.delayed(stored.unwrap_or(dir));
    }

    fn unmounted(&self) {
        self.tree.inner.unmounted();
    }
}

impl UserViews {
    /// Continues with the views of the last process, if the handover log is from one.
    pub fn new(options: ViewsOptions, inner: Arc<dyn FileSystem>) -> Result<Arc<Self>> {
        let nodes = Arc::new(Mutex::new(Nodes::new(Arc::clone(&options.handover), options.clock.wall())?));
        let scratch = Mutex::new(Scratch::new(Arc::clone(&options.handover), Arc::clone(&options.clock))?);
        let options = Arc::new(options);
        let numbers = Mutex::new(ListedNumbers::new(Arc::clone(&options.handover))?);
        let tree = Arc::new(StoredTree { inner, options: Arc::clone(&options), numbers });
        let private = PrivateFiles { tree: Arc::clone(&tree), options: Arc::clone(&options) };
        let repos = RepoFilter { tree: Arc::clone(&tree), options: Arc::clone(&options) };
        let by_name = ByName::new(repos.clone())?;
        Ok(Arc::new_cyclic(|me| Self {
            me: me.clone(),
            options,
            tree,
            private,
            repos,
            by_name,
            nodes,
            scratch,
            held: Mutex::default(),
            own_refs: Mutex::default(),
            notifications: OnceLock::new(),
        }))
    }

    /// [`Kind::Stale`] makes the kernel look up the whole path again.
    fn node(&self, id: InodeId) -> Result<Arc<Node>> {
        let known = self.nodes.lock().get(id);
        known.or_else(|| self.scratch.lock().directory(id).map(Arc::new)).ok_or_else(|| Kind::Stale.into())
    }

    async fn serve_outside(&self, request: Request) -> Result<Reply> {
        let (caller, ino) = (request.caller, request.ino);
        let viewer = self.options.viewer(Face::Hub, caller, request.pid);
        match &request.call {
            Call::Lookup { name } => {
                if let Some(view) = CacheView::named(name)
                    && let Some(top) = Box::pin(self.top(request.caller, request.ino, view)).await?
                {
                    return Ok(Reply::Entry(top));
                }
                if name == BY_NAME.as_bytes()
                    && self.tree.find(request.caller, request.ino, name).await?.is_none()
                    && let Some(top) = Box::pin(self.top(
                        request.caller,
                        request.ino,
                        CacheView { owner: NOBODY, lock: None },
                    ))
                    .await?
                {
                    return Ok(Reply::Entry(top));
                }
                let found = self.tree.find_shown(caller, viewer, ino, name).await?;
                return found.map(Reply::Entry).ok_or_else(|| Kind::NotFound.into());
            }
            Call::Rename { new_parent: other, .. } | Call::Link { target: other, .. }
                if is_in_view(*other) =>
            {
                return Err(Kind::CrossDevice.into());
            }
            Call::Copy { to, .. } if is_in_view(to.ino) => return Err(Kind::NotSupported.into()),
            Call::Getxattr { name, .. } if request.ino == InodeId::ROOT && name == CALLER.as_bytes() => {
                return Ok(Reply::Value(request.caller.uid.to_string().into()));
            }
            Call::Getxattr { name, .. } if request.ino == InodeId::ROOT && name == ENDPOINT.as_bytes() => {
                return Ok(Reply::Value((self.options.endpoint)().into()));
            }
            Call::Getxattr { name, .. }
                if request.ino == InodeId::ROOT && name == LOCK_OBSTACLE.as_bytes() =>
            {
                let obstacle =
                    self.options.loads.lock_obstacle(self.options.opener(request.caller, request.pid)).await;
                return Ok(Reply::Value(obstacle.unwrap_or_default().into()));
            }
            Call::Readdir { .. } => return Box::pin(self.repos.list_for_caller(request)).await,
            // It has nothing to remove, but `rm -r` must get past it.
            Call::Unlink { name } | Call::Rmdir { name }
                if caller.uid == 0 && self.tree.is_only_listed(caller, viewer, ino, name).await? =>
            {
                return Ok(Reply::Done);
            }
            _ if is_listed(ino) => return self.tree.pass_on(request).await,
            Call::Open { flags } => self.admit(&request, *flags).await?,
            _ => {}
        }
        self.guard(&request).await?;
        let changed = notifications::changed_by(&request);
        let reply = self.tree.pass_on(request).await?;
        if let Some(notifications) = self.notifications.get() {
            notifications
                .own_change(changed, self.options.files.runtime(), self.options.clock.as_ref())
                .await;
        }
        Ok(reply)
    }

    async fn serve_inside(&self, request: Request) -> Result<Reply> {
        let Request { caller, pid, ino: id, call } = request;
        if by_name::has_number(id) {
            return Box::pin(self.by_name.serve(caller, id, call)).await;
        }
        let node = self.nodes.lock().get(id);
        if let Some(dir) = node.filter(|node| node.owner == NOBODY) {
            return Box::pin(self.serve_plain(caller, pid, id, &dir, call)).await;
        }
        if let Some(reply) = self.serve_own_ref(caller, pid, id, &call).await? {
            return Ok(reply);
        }
        let caller = self.acting(caller, id, &call).await;
        match call {
            // Some programs append this to the path of any cache that has another name.
            Call::Lookup { name } if name == HUB.as_bytes() && self.node(id)?.path.is_empty() => {
                Box::pin(self.by_name.link_to(caller, b".".to_vec())).await.map(Reply::Entry)
            }
            Call::Lookup { name } => self.lookup(caller, pid, &*self.node(id)?, name).await.map(Reply::Entry),
            Call::Readdir { handle, cookie, size, plus } => {
                let page = |cookie| Call::Readdir { handle, cookie, size, plus };
                Box::pin(self.list(caller, pid, &*self.node(id)?, cookie, page)).await.map(Reply::Rows)
            }
            Call::Make { .. }
            | Call::Create { .. }
            | Call::Tmpfile { .. }
            | Call::Link { .. }
            | Call::Unlink { .. }
            | Call::Rmdir { .. }
            | Call::Rename { .. } => Box::pin(self.change(caller, &*self.node(id)?, call)).await,
            // The kernel then copies by itself.
            Call::Copy { .. } => Err(Kind::NotSupported.into()),
            Call::Statfs if scratch::has_number(id) => self.tree.ask(caller, InodeId::ROOT, call).await,
            Call::Lock { .. } if scratch::has_number(id) => {
                Box::pin(self.await_download(caller, pid, id)).await;
                self.serve_scratch(caller, id, &call).await
            }
            _ if scratch::has_number(id) => self.serve_scratch(caller, id, &call).await,
            _ => self.serve_node(caller, id, call).await,
        }
    }

    async fn serve_scratch(&self, caller: Caller, id: InodeId, call: &Call) -> Result<Reply> {
        loop {
            let served = self.scratch.lock().serve(caller, id, call);
            match served {
                Err(Kind::WouldBlock) if matches!(call, Call::Lock { wait: true, .. }) => {}
                served => return Ok(served?),
            }
            self.options.clock.sleep(LOCK_RETRY).await;
        }
    }

    /// Calls about a directory or ref itself. For what is published, only those that read are passed on.
    async fn serve_node(&self, caller: Caller, id: InodeId, call: Call) -> Result<Reply> {
        let node = self.node(id)?;
        let ino = node.backing.ino().ok_or(Kind::Stale)?;
        let is_private = matches!(node.backing, Backing::Private(_));
        match call {
            Call::Setattr { .. } if caller.uid != node.owner => Err(Kind::AccessDenied.into()),
            _ if is_private && caller.uid != node.owner && rules::is_for_owner(&call) => {
                Err(Kind::AccessDenied.into())
            }
            Call::Getattr | Call::Setattr { .. } => {
                let mut entry =
                    self.tree.entry(caller, ino, if is_private { call } else { Call::Getattr }).await?;
                self.show(caller, &node, &mut entry.attr).await?;
                self.renumber(&mut entry, id);
                Ok(Reply::Attr(entry))
            }
            _ if is_private => self.tree.ask(caller, ino, call).await,
            Call::Getxattr { name, .. } if name == ACCESS => {
                let list = self.tree.acl(caller, ino).await?.ok_or(Kind::NoData)?;
                Ok(Reply::Value(list.writable_for_readers().to_bytes()))
            }
            Call::Open { flags } => self.open_ref(caller, id, &node, flags).await,
            Call::Release { handle, .. } => {
                if let Some(used) = self.nodes.lock().ref_use(id) {
                    used.handles.remove(&handle);
                }
                self.tree.ask(caller, ino, call).await
            }
            Call::Write { data, .. } => Ok(Reply::Written(data.len() as u32)),
            Call::Fsyncdir if node.stores_any() => match self.private.dir(&node).await? {
                Some(dir) => self.tree.ask(caller, dir, call).await,
                None => Ok(Reply::Done),
            },
            Call::Flush { .. } | Call::Fsync { .. } | Call::Fsyncdir => Ok(Reply::Done),
            Call::Access { .. }
            | Call::Read { .. }
            | Call::Seek { .. }
            | Call::Opendir { .. }
            | Call::Releasedir
            | Call::Statfs
            | Call::Getxattr { .. }
            | Call::Listxattr { .. } => self.tree.ask(caller, ino, call).await,
            _ => Err(Kind::NotSupported.into()),
        }
    }

    /// Shows managed files with one link. The files of folders are hard links, which some loaders refuse
    /// because somebody could change them through another name. Here nobody can.
    async fn without_link_counts(&self, mut reply: Reply) -> Reply {
        match &mut reply {
            Reply::Entry(entry) | Reply::Attr(entry) => self.hide_links(&mut entry.attr).await,
            Reply::Rows(rows) => {
                for entry in rows.iter_mut().filter_map(|row| row.entry.as_mut()) {
                    self.hide_links(&mut entry.attr).await;
                }
            }
            _ => {}
        }
        reply
    }

    async fn hide_links(&self, attr: &mut Attr) {
        let ViewsOptions { export: ExportOptions { ids, .. }, published, files, meta, .. } = &*self.options;
        if attr.kind != FileKind::File || attr.nlink < 2 || attr.uid != ids.users.shown(0, ids.anon.uid) {
            return;
        }
        let look = |state: &dyn MetaView| Ok(published.is_managed(state, attr.ino));
        let is_managed = if files.is_in_outage() {
            look(meta.read_stale().as_ref())
        } else {
            Box::pin(meta.read_known(look)).await
        };
        if is_managed.unwrap_or(false) {
            attr.nlink = 1;
        }
    }
}
