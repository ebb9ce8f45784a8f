//! Removes what was never finished: parts of files, imports, and repositories whose creation or removal was
//! interrupted.

use super::xorbs::purge_all;
use crate::cache::cluster::store::Store;
use crate::cache::io::CacheIo;
use crate::http::signed_url::{DAY, today};
use crate::layout::paths::{BLOBS, GATEWAY_LOCKS, INBOXES, REMOVED_PREFIX, STAGED_PREFIX, UNFINISHED};
use crate::layout::repo_id::RepoId;
use hfcache_base::Result;
use hfcache_base::meta::FileKind;
use std::time::Duration;

/// How long an interrupted import can be continued, in days.
const IMPORT_DAYS: u32 = 7;

/// Removes what nobody has used for some time.
pub(crate) async fn clean_up(store: &Store) -> Result<()> {
    let io: &dyn CacheIo = store;
    for name in io.names("").await? {
        if name.starts_with(REMOVED_PREFIX)
            || name.starts_with(STAGED_PREFIX) && is_older(store, &name, DAY).await?
        {
            io.remove_all(&name).await?;
        } else if let Some(id) = RepoId::from_directory(name.as_bytes()) {
            for day in io.names(&id.path(UNFINISHED)).await? {
                // Clients only get the address of a day on that day, but may use it for as long as an upload
                // takes.
                let path = id.path(&format!("{UNFINISHED}/{day}"));
                if day.parse::<u64>().ok().is_none_or(|day| day.saturating_add(1) < today())
                    && is_older(store, &path, DAY).await?
                {
                    if let Some(dir) = store.find(&path).await?.filter(|dir| dir.kind == FileKind::Directory)
                    {
                        purge_all(store, &dir).await?;
                    }
                    io.remove_all(&path).await?;
                }
            }
        }
    }
    for user in io.names(INBOXES).await? {
        for name in io.names(&format!("{INBOXES}/{user}")).await?.iter().filter(|name| !name.starts_with('.'))
        {
            let path = format!("{INBOXES}/{user}/{name}");
            let age = IMPORT_DAYS * DAY;
            if is_older(store, &path, age).await? && is_older(store, &format!("{path}/{BLOBS}"), age).await? {
                io.remove_all(&path).await?;
            }
        }
    }
    for name in io.names(GATEWAY_LOCKS).await? {
        let path = format!("{GATEWAY_LOCKS}/{name}");
        if is_older(store, &path, DAY).await? && !io.is_locked(&path).await {
            io.remove(&path).await?;
        }
    }
    Ok(())
}

/// Whether nothing has changed at a path for this long.
async fn is_older(store: &Store, path: &str, age: Duration) -> Result<bool> {
    Ok(store.age(store.stat(path).await?.map(|stat| stat.modified).unwrap_or_default()) > age)
}
