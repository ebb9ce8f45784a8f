//! Finds the directory outside of `hub` whose eviction would take a file.

use super::derived;
use crate::cache::cluster::entries::{if_found, is_named};
use crate::cache::cluster::mirror::copies::is_copy;
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::mirror::IMPORTED;

pub(super) fn directory_of(view: &dyn MetaView, root: InodeId, file: InodeId) -> Result<Option<InodeId>> {
    let find = || {
        let dir = view.directory_of(file)?;
        let way = derived::way_down(view, root, dir)?;
        match way.first() {
            Some(top) if is_named(view, root, IMPORTED, *top)? => Ok(is_copy(view, file)?.then_some(dir)),
            _ => derived::directory_on(view, root, &way),
        }
    };
    Ok(if_found(find())?.flatten())
}
