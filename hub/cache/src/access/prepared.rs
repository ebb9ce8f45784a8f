//! Finds the repository from which `datasets` has prepared a directory.
//!
//! The library usually keeps its data in `ORG___NAME/CONFIG/VERSION/COMMIT`, and takes it from there without a look at
//! the cache. The name is only a hint, because it writes `Org/OpenOrca` as `Org___open_orca`. The commit decides.

use super::programs::AccessControl;
use crate::cache::cluster::entries::is_named;
use crate::cache::cluster::store::Store;
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::repo_id::{RepoId, RepoKind, is_commit};
use hfcache_layout::rules::derived::{PREPARED, PREPARED_DEPTH};
use hfcache_layout::withdrawal::Withdrawn;

const NAMES_PAGE: usize = 1_000;

pub(crate) struct Prepared {
    pub(crate) name: String,
    pub(crate) commit: String,
}

/// What `dir` holds, which is `depth` levels below the directory `top` of the root.
pub(super) fn in_directory(
    view: &dyn MetaView,
    root: InodeId,
    top: InodeId,
    dir: InodeId,
    depth: usize,
) -> Result<Option<Prepared>> {
    if depth + 1 < PREPARED_DEPTH || !is_named(view, root, PREPARED, top)? {
        return Ok(None);
    }
    let path = String::from_utf8_lossy(&view.path(dir)?).into_owned();
    Ok(match path.rsplit('/').collect::<Vec<_>>()[..] {
        [commit, _, _, name, ..] if is_commit(commit) => {
            Some(Prepared { name: name.into(), commit: commit.into() })
        }
        _ => None,
    })
}

impl Prepared {
    fn may_be(&self, id: &RepoId) -> bool {
        let plain = |name: &str| name.replace(['_', '/'], "").to_ascii_lowercase();
        id.kind == RepoKind::Dataset && plain(&id.name) == plain(&self.name)
    }

    /// How the directories of such repositories begin.
    fn prefix(&self) -> String {
        let start = match self.name.split_once("___") {
            Some((organisation, _)) => format!("{organisation}--"),
            None => self.name.chars().take_while(|c| *c != '_').collect(),
        };
        format!("{}--{start}", RepoKind::Dataset.plural())
    }

    /// The datasets of the cache whose names fit.
    pub(crate) async fn namesakes(&self, store: &Store) -> Result<Vec<RepoId>> {
        let mut found = Vec::new();
        let (hub, mut after) = (store.dir("").await?.ino, None);
        loop {
            let mut names = store.files.names_like(hub, &self.prefix(), after, NAMES_PAGE).await?;
            for name in names.iter().filter_map(|name| RepoId::from_directory(name)) {
                if self.may_be(&name) {
                    found.push(store.stored_name(&name).await?);
                }
            }
            if names.len() < NAMES_PAGE {
                return Ok(found);
            }
            after = names.pop();
        }
    }

    /// The first of these datasets that has the commit.
    pub(crate) async fn source_among(&self, store: &Store, datasets: &[RepoId]) -> Result<Option<RepoId>> {
        for id in datasets {
            if store.repo(id).commit(&self.commit).await?.is_some() {
                return Ok(Some(id.clone()));
            }
        }
        Ok(None)
    }
}

impl AccessControl {
    /// The dataset that has the commit. If the cache no longer does, this is a withdrawn one that it may have been.
    pub(super) async fn source_of(
        &self,
        prepared: &Prepared,
        withdrawn: &Withdrawn,
    ) -> Result<Option<RepoId>> {
        let key = (prepared.name.clone(), prepared.commit.clone());
        let known = self.datasets.lock().get(&key).cloned();
        if let Some(known) = known {
            return self.store.stored_name(&known).await.map(Some);
        }
        let candidates = prepared.namesakes(&self.store).await?;
        if let Some(id) = prepared.source_among(&self.store, &candidates).await? {
            self.datasets.lock().insert(key, id.clone());
            return Ok(Some(id));
        }
        let may_be_it = |id: &&RepoId| prepared.may_be(id) || candidates.contains(id);
        Ok(withdrawn.all().map(|withdrawal| &withdrawal.repo).find(may_be_it).cloned())
    }
}
