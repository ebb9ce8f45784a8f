//! Finds the directory outside of `hub` whose eviction would take a file.

use super::derived;
use crate::cache::cluster::entries::{if_found, is_named};
use crate::cache::cluster::mirror::copies::is_copy;
use crate::cache::cluster::store::Store;
use hfcache_base::seam::{Meta, MetaView};
use hfcache_base::{Feature, InodeId, Result};
use hfcache_layout::mirror::IMPORTED;

#[derive(Clone, Copy)]
pub(super) struct DirectoryFinder {
    root: InodeId,
    with_derived: bool,
}

impl DirectoryFinder {
    pub(super) fn new(store: &Store, meta: &dyn Meta) -> Self {
        Self { root: store.root, with_derived: meta.map().has(Feature::DerivedUses) }
    }

    pub(super) fn of_file(self, view: &dyn MetaView, file: InodeId) -> Result<Option<InodeId>> {
        let find = || {
            let dir = view.directory_of(file)?;
            let way = derived::way_down(view, self.root, dir)?;
            match way.first() {
                Some(top) if is_named(view, self.root, IMPORTED, *top)? => {
                    Ok(is_copy(view, file)?.then_some(dir))
                }
                _ if self.with_derived => derived::directory_on(view, self.root, &way),
                _ => Ok(None),
            }
        };
        Ok(if_found(find())?.flatten())
    }
}
