//! Who may read what a bundle brings. The readers that a repository had in a cluster come first. For the others,
//! [`Signs::readers`] decides.

use super::scope::ImportScope;
use crate::Bundle;
use crate::manifest::{BundledRepo, Manifest};
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::directory::found::importer;
use hfcache_cache::cache::directory::{PlainCache, PlainRepo};
use hfcache_cache::cache::records::Claims;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::imported::{Author, Restriction, Signs, Visibility};
use hfcache_layout::rules::readers::Readers;
use std::collections::BTreeMap;

/// Who can read a repository after an import.
#[derive(Clone)]
pub struct ImportedReaders {
    pub readers: Readers,
    /// Says why not everybody can.
    pub reason: &'static str,
    /// Whether it is closed here, and has only what the user has just declared public. Only a node can open it.
    pub is_to_open: bool,
}

/// One repository of a bundle, and its place in the cache.
pub(super) struct Arrival<'a> {
    pub(super) repo: PlainRepo,
    pub(super) commits: &'a [&'a BundledRepo],
    pub(super) has_new_blobs: bool,
    /// See [`has_own_readers`].
    pub(super) has_own_readers: bool,
    pub(super) scope: &'a ImportScope,
}

/// What a bundle says about readers and users, as far as its author may.
pub(super) fn claims(
    bundle: &Bundle,
    cache: &PlainCache,
    manifest: &Manifest,
    scope: &ImportScope,
) -> Result<BTreeMap<RepoId, Claims>> {
    let author = bundle.author;
    // Going on would lose its payers and origins for good.
    if manifest.backup_of.is_some() && author != Author::Root && rustix::process::geteuid().is_root() {
        let what = "a backup names readers and owners, so it must be in a directory that only root can change; if you \
                    trust it, run `chown -R root DIR; chmod 600 DIR/*` and import DIR";
        return Err(Error::new(Kind::NotPermitted, what));
    }
    let mut all = BTreeMap::new();
    for bundled in &manifest.records {
        if !scope.has(&bundled.id()?) {
            continue;
        }
        let mut records = bundled.records.clone();
        records.limit_to(author);
        let restriction = records
            .readers
            .take()
            .filter(|readers| *readers != Readers::Everybody)
            .map(|readers| Restriction { readers, author });
        let id = cache.find(&bundled.id()?)?.id;
        if all.insert(id.clone(), Claims::new(restriction, records)).is_some() {
            let what = format!("two repositories of the bundle are called {id} here; remove its alias first");
            return Err(Error::new(Kind::Exists, what));
        }
    }
    Ok(all)
}

/// Whether a backup gives each repository the readers that it had, even if that was everybody. A cluster has chosen
/// them, and a directory that gets its own content back shows it to nobody new.
pub(super) fn has_own_readers(manifest: &Manifest, cache: &PlainCache) -> bool {
    let is_this_cache =
        |source: &String| cache.path().canonicalize().is_ok_and(|path| path.as_os_str() == source.as_str());
    manifest.is_of_cluster() || manifest.backup_of.as_ref().is_some_and(is_this_cache)
}

impl Arrival<'_> {
    /// Chooses the readers. `restriction` has those that the bundle names, and gets those that the import has to set.
    pub(super) fn choose(&self, restriction: &mut Option<Restriction>) -> Result<ImportedReaders> {
        let present = self.repo.readers()?.unwrap_or(Readers::Everybody);
        let recorded = self.commits.iter().map(|bundled| bundled.visibility()).max();
        // A script that opens gated models must not open a private one that travels with them.
        let is_private = recorded == Some(Visibility::Private)
            || restriction.is_some() && recorded != Some(Visibility::Gated);
        let is_named = self.scope.named.is_some();
        let mut reason = "it is restricted in its source";
        let mut is_to_open = false;
        if self.scope.is_public && (is_named || !is_private) {
            *restriction = None;
            // Only a person can have closed what a bundle calls public.
            is_to_open = (is_named || recorded.and_then(Visibility::closed_because).is_some())
                && self.can_open(&present)?;
        } else if restriction.is_none()
            && !self.has_own_readers
            && let Some((readers, why)) = self.by_signs(recorded, &present)?
        {
            *restriction = Some(Restriction { readers, author: Author::Root });
            reason = why;
        }
        if present != Readers::Everybody {
            return Ok(ImportedReaders {
                readers: present,
                reason: "it is restricted here already",
                is_to_open,
            });
        }
        let chosen = restriction.as_ref().map(|restriction| restriction.readers_for(&importer(), None));
        Ok(ImportedReaders { readers: chosen.unwrap_or(Readers::Everybody), reason, is_to_open })
    }

    /// Whether it is closed here, and has nothing but commits of the bundle. A group has got its name on purpose.
    fn can_open(&self, present: &Readers) -> Result<bool> {
        if matches!(present, Readers::Everybody | Readers::Group(_)) {
            return Ok(false);
        }
        let here = self.repo.commits()?;
        let is_bundled = |commit: &String| self.commits.iter().any(|bundled| bundled.commit == *commit);
        Ok(!here.is_empty() && here.iter().all(is_bundled))
    }

    /// `None` leaves the readers as they are.
    fn by_signs(
        &self,
        recorded: Option<Visibility>,
        present: &Readers,
    ) -> Result<Option<(Readers, &'static str)>> {
        let is_here = |bundled: &&BundledRepo| matches!(self.repo.commit(&bundled.commit), Ok(Some(_)));
        if !self.has_new_blobs && self.commits.iter().all(is_here) {
            return Ok(None);
        }
        let hub = self.scope.gateway.as_ref().and_then(|ask| ask(&self.repo.id));
        let signs = Signs {
            hub: hub.as_ref(),
            recorded,
            are_downloads: self.commits.iter().any(|bundled| bundled.is_download()),
            // The owner of its files is often a user of another machine.
            owner: importer().uid,
            present,
        };
        match signs.readers()? {
            Some((_, reason)) if *present == Readers::Everybody && !self.repo.commits()?.is_empty() => {
                let what = format!(
                    "everybody may read it here, but not what the bundle adds, because {reason}. If everybody may read \
                     that, too, name the repository and add --public. Otherwise, restrict it with `hfcache share repo` first"
                );
                Err(Error::new(Kind::NotPermitted, what))
            }
            chosen => Ok(chosen),
        }
    }
}
