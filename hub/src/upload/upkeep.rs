//! Removes what was never finished: parts of files, and repositories whose removal was interrupted.

use super::lfs::UNFINISHED;
use crate::access::User;
use crate::cache::cluster::entries::{if_found, list};
use crate::cache::cluster::manage::REMOVED;
use crate::cache::cluster::node_files::NodeFiles;
use crate::cache::cluster::store::Store;
use crate::http::signed_url::{DAY, today};
use crate::layout::repo_id::RepoId;
use hfcache_base::meta::Attr;
use hfcache_base::{InodeId, Result};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Removes what was last used more than a day ago.
pub(crate) async fn clean_up(files: &Arc<NodeFiles>, root: InodeId) -> Result<()> {
    let admin = User { uid: 0, gids: vec![0] };
    let store = Store::new(files, root, Some(&admin));
    let Some(hub) = if_found(store.hub().await)? else { return Ok(()) };
    for row in list(files, Some(&admin), &hub).await? {
        let Some(entry) = row.entry else { continue };
        if row.name.starts_with(REMOVED.as_bytes()) {
            store.remove_all(&hub, &row.name).await?;
        } else if RepoId::from_directory(&row.name).is_some()
            && let Some(unfinished) = store.find(&entry.attr, UNFINISHED).await?
        {
            for day in list(files, Some(&admin), &unfinished).await? {
                let number = std::str::from_utf8(&day.name).ok().and_then(|name| name.parse().ok());
                if day.entry.is_some_and(|entry| is_over(number, &entry.attr, today())) {
                    store.remove_all(&unfinished, &day.name).await?;
                }
            }
        }
    }
    Ok(())
}

/// Whether nobody refers to these parts any more. Clients only get the address of a day on that day, but may use it for as
/// long as an upload takes.
fn is_over(day: Option<u64>, dir: &Attr, today: u64) -> bool {
    let changed = Duration::from_nanos(dir.mtime.0.max(0).unsigned_abs());
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    day.is_none_or(|day| day + 1 < today) && now.saturating_sub(changed) > DAY
}
