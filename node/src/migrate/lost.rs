//! Gives the files that release 0.4.0 has found to be lost their names again, as absent files.
//!
//! That release has renamed such a file to `.damaged/NAME.lost`, and has marked its repository in `.lost`.

use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::meta::{FileKind, Presence};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_cache::access::OWN_WORK;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::CacheIo;
use hfcache_layout::RepoId;
use hfcache_layout::paths::{BLOBS, DAMAGED, LOST, TREES};

const SUFFIX: &str = ".lost";

/// Today's marks are named by the numbers of files, and those of 0.4.0 by the numbers of directories.
pub(super) fn exist(view: &dyn MetaView, hub: InodeId) -> Result<bool> {
    for mark in view.readdir(view.lookup(hub, LOST.as_bytes())?.ino, 0, READDIR_PAGE)? {
        if let Ok(number) = String::from_utf8_lossy(&mark.name).parse()
            && if_found(view.attr(InodeId(number)))?.is_some_and(|marked| marked.kind == FileKind::Directory)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Converts the lost files of a repository. The worker `mend-lost` later removes its mark, as it names no lost file.
pub(super) async fn convert(store: &Store, id: &RepoId) -> Result<()> {
    let damaged = id.path(DAMAGED);
    if store.find(&damaged).await?.is_none_or(|dir| dir.kind != FileKind::Directory) {
        return Ok(());
    }
    let _lock = store.repo(id).lock_to_remove().await?;
    let Some(dir) = store.find(&damaged).await? else { return Ok(()) };
    for (name, file) in store.entries(&dir).await? {
        let name = String::from_utf8_lossy(&name);
        let Some(proper) = name.strip_suffix(SUFFIX) else { continue };
        let aside = format!("{damaged}/{name}");
        let place = id.path(&format!("{}/{proper}", if proper.ends_with(".json") { TREES } else { BLOBS }));
        store.files.set_presence(vec![file.ino], Presence::Lost).await?;
        store.mark(&format!("{LOST}/{}", file.ino.0)).await?;
        if let Some(new) = store.find(&place).await?.filter(|new| !new.is_absent()) {
            if file.nlink == 1 || new.size != file.size {
                store.discard(&aside).await?;
                continue;
            }
            // Folders have further names for the lost file, so that one has to get the new bytes.
            let copy = store.copy(&store.open(&new, OWN_WORK).await?, new.size, id, proper).await?;
            copy.fill(&file).await?;
        }
        store.rename(&aside, &place).await?;
    }
    store.discard(&damaged).await.map(drop)
}
