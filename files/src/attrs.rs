//! Attributes, including the size of files being written, and free space.

pub(crate) mod atime;
pub(crate) mod payers;
pub(crate) mod xattrs;

use crate::Files;
use crate::cache::{Entry, FoundName};
use crate::env::Lease;
use hfcache_base::limits::FILE_SIZE_MAX;
use hfcache_base::meta::{Attr, Op, Quota, SetAttr, Share, Subject};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};

/// How long a light member waits for the quotas. Health checks use `statfs`, so it must not hang.
const QUOTAS_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default)]
pub struct StatFs {
    pub total: u64,
    /// Bytes that can still be written.
    pub available: u64,
    /// Inodes in use.
    pub inodes: u64,
    /// `None`: as many as the free bytes allow.
    pub inodes_free: Option<u64>,
}

impl Files {
    pub async fn attr(&self, ino: InodeId) -> Result<Entry> {
        let read = |view: &dyn MetaView, lease| Ok(self.lasting_entry(view, view.attr(ino)?, &lease, None));
        Ok(self.after_growth(self.view_for_load(ino, None, read).await?).await)
    }

    pub(crate) async fn after_growth(&self, entry: Entry) -> Entry {
        if let Some(file) = self.table.file(entry.attr.ino) {
            file.wait_for_growth().await;
        }
        entry
    }

    pub async fn set_attr(&self, ino: InodeId, set: SetAttr) -> Result<Entry> {
        self.env.writable()?;
        if set.size.is_some_and(|size| size > FILE_SIZE_MAX) {
            return Err(Kind::TooLarge.into());
        }
        if set.atime.is_some() {
            // An earlier read could seem newer than this change, whose time comes from another clock.
            self.atimes.forget([ino]);
        }
        if let Some(entry) = self.entry_with(ino, &set) {
            return Ok(entry);
        }
        let resized = set.size.is_some();
        let _uncached = (!self.for_cache).then(|| self.env.uncached_change());
        let open = self.table.file(ino);
        let open = open.filter(|file| set.size.is_some() || set.mtime.is_some() || file.is_dirty());
        let attr = match open {
            Some(file) => file.set_attr(set).await?,
            None if !self.for_cache => self.env.commit_set_attr(ino, set).await?,
            None => {
                let own = self.cache.own_change(&Op::SetAttr { ino, set: set.clone() });
                let attr = self.env.commit_set_attr(ino, set).await;
                own.finished(&attr);
                attr?
            }
        };
        if resized && !self.for_cache {
            self.pages_are_old(ino);
        }
        Ok(self.entry_after(attr))
    }

    /// The entry of an inode that already has these attributes. Setting them would only change its ctime,
    /// which is not worth a change of the namespace: unpacking and copying programs set the owner and mode of
    /// every file.
    fn entry_with(&self, ino: InodeId, set: &SetAttr) -> Option<Entry> {
        let found = self.env.view_now(|view, lease| {
            let has_attr = view.has_attr(ino, set)?;
            has_attr.then(|| Ok(self.entry(view.attr(ino)?, &lease, None))).transpose()
        });
        found?.ok()?
    }

    /// Sets who may use a directory and what will be created in it. Existing entries keep their permissions.
    pub async fn set_share(&self, dir: InodeId, share: Option<Share>) -> Result<()> {
        self.change_names(0, Op::SetShare { dir, share }).await.map(drop)
    }

    pub async fn readlink(&self, ino: InodeId) -> Result<Vec<u8>> {
        let target = self.view_for_load(ino, None, |view, _| {
            let target = view.readlink(ino)?;
            self.atimes.was_read(view, ino);
            Ok(target)
        });
        target.await
    }

    /// Free space, as limited by quotas on this inode.
    pub async fn statfs(&self, ino: InodeId) -> Result<StatFs> {
        self.env.chunks.refresh_space().await;
        let space = self.env.chunks.space();
        let totals = self.env.meta.read_stale().totals()?;
        // A deleted inode has no quota.
        let quotas = self.env.meta.read_known(|view| view.quotas_on(ino));
        let quotas = self.env.within(QUOTAS_TIMEOUT, quotas).await.unwrap_or_default();
        let mut stat =
            StatFs { total: space.total, available: space.free, inodes: totals.inodes, inodes_free: None };
        if let Some((limit, left)) =
            Quota::tightest_of_trees(&quotas).and_then(|q| q.limit.bytes.zip(q.bytes_left()))
            && left <= stat.available
        {
            stat.total = limit;
            stat.available = left;
        }
        // An owner's quota does not limit what others can create here.
        let trees = quotas.iter().filter(|q| matches!(q.subject, Subject::Tree(_)));
        if let Some((used, left)) =
            trees.filter_map(|q| Some((q.used.inodes, q.inodes_left()?))).min_by_key(|(_, left)| *left)
        {
            stat.inodes = used;
            stat.inodes_free = Some(left);
        }
        Ok(stat)
    }

    /// Attributes to return: they include dirty writes and reads, and expire with the lease. So does the name
    /// they were found by, if it may be cached.
    pub(crate) fn entry(&self, mut attr: Attr, lease: &Lease, name: Option<FoundName<'_>>) -> Entry {
        let (attr_ttl, name_ttl) =
            if self.for_cache { self.cache.lifetimes(attr.ino, lease, name) } else { Default::default() };
        if let Some(file) = self.table.file(attr.ino) {
            file.overlay(&mut attr);
        }
        self.atimes.overlay(&mut attr);
        Entry { attr, attr_ttl, name_ttl }
    }

    /// The entry to return after changing an inode: its current attributes, cacheable if there is a lease.
    pub(crate) fn entry_after(&self, attr: Attr) -> Entry {
        let now = self.env.view_now(|view, lease| Ok(self.entry(view.attr(attr.ino)?, &lease, None)));
        match now {
            Some(Ok(entry)) => entry,
            _ => self.entry(attr, &Lease::NONE, None),
        }
    }
}
