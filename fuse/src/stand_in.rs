//! What is mounted while a node has nothing to serve yet. Programs get errors, and so take neither the bare directory
//! for an empty cache, nor write to it.

use crate::request::{Answer, Call, FileSystem, Reply, Request};
use hfcache_base::meta::{Attr, FileKind, Timestamp};
use hfcache_base::{Error, InodeId, Kind};
use hfcache_files::{Entry, FrontCache, StatFs};
use std::sync::Arc;
use std::time::Duration;

pub struct StandIn;

/// The kernel must not keep these attributes, because the real file system continues with the same mount.
fn top() -> Entry {
    let time = Timestamp::default();
    let attr = Attr {
        ino: InodeId::ROOT,
        kind: FileKind::Directory,
        mode: 0o555,
        nlink: 2,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        allocated: 0,
        atime: time,
        mtime: time,
        ctime: time,
        data_version: 0,
    };
    Entry { attr, attr_ttl: Duration::ZERO, name_ttl: Duration::ZERO }
}

impl FileSystem for StandIn {
    fn mounted(&self, _: Arc<dyn FrontCache>) {}

    fn serve(&self, request: Request) -> Answer {
        // These two let `df` work, and let containers bind the mount.
        Box::pin(std::future::ready(match request.call {
            Call::Getattr => Ok(Reply::Attr(top())),
            Call::Statfs => Ok(Reply::Statfs(StatFs::default())),
            _ => Err(Error::new(Kind::Unavailable, "this node is still starting; see `hfcache status`")),
        }))
    }

    fn answered(&self, _: u64) {}

    fn delayed(&self, _: InodeId) {}

    fn unmounted(&self) {}
}
