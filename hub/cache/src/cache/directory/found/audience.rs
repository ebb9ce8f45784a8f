//! Decides who may read what an import brings, so that it publishes nothing by surprise.

use super::{FoundCommit, FoundRepo};
use crate::cache::directory::place::{DiskPlace, user};
use crate::cache::directory::readers::{Barriers, common_readers, readers_of};
use crate::cache::directory::{PlainCache, PlainRepo, wait};
use hfcache_base::access::User;
use hfcache_layout::card::{self, README};
use hfcache_layout::paths::SNAPSHOTS;
use hfcache_layout::rules::imported::{Author, ImportFor, Restriction, Visibility};
use hfcache_layout::rules::readers::{ReaderList, Readers};
use hfcache_layout::tree::{PublishedFiles, folder_commit};
use std::io::{Error, Result};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

const CARD_MAX: u64 = 16 << 20;

/// The user who runs this command.
pub fn importer() -> User {
    user(rustix::process::geteuid().as_raw())
}

impl FoundCommit {
    pub fn is_download(&self) -> bool {
        self.tree.as_ref().is_none_or(|tree| !tree.is_local() && folder_commit(&tree.files) != self.commit)
    }

    /// Whether a repository has the Hub's own list for it, to which an import can add nothing.
    pub fn is_confirmed_in(&self, to: &PlainRepo) -> bool {
        wait(to.repo.records().of(&self.commit)).is_ok_and(|record| record.has_hub_list())
    }

    /// Refuses all files but those that the Hub has published. Returns the paths that its list lacks.
    pub fn keep_published(&mut self, published: Option<&PublishedFiles>) -> Vec<String> {
        let others =
            self.files.extract_if(.., |(path, _)| published.is_some_and(|all| !all.contains_key(path)));
        let others = others.map(|(path, _)| path).collect();
        for (path, content) in &mut self.files {
            let Ok(file) = content else { continue };
            match published.and_then(|all| all.get(path)) {
                // Whoever reads the file checks that.
                Some((_, etag)) if file.etag.as_ref().is_none_or(|own| own == etag) => {
                    file.etag = Some(etag.clone())
                }
                Some(_) => *content = Err("the Hub has published other content".into()),
                None => {
                    *content =
                        Err("the Hub does not confirm that its commit is public; --public imports it".into())
                }
            }
        }
        others
    }

    /// What its list of files says about the Hub's answer. Those of ordinary clients say nothing.
    pub fn stored_visibility(&self) -> Option<Visibility> {
        Visibility::stored_in(&self.tree.as_ref()?.about)
    }

    pub fn has_gated_card(&self) -> bool {
        let readme =
            self.files.iter().find(|(path, _)| path == README).and_then(|(_, file)| file.as_ref().ok());
        let text = readme.and_then(|readme| readme.place.read(CARD_MAX).ok());
        text.is_some_and(|text| card::is_gated(&String::from_utf8_lossy(&text)))
    }
}

impl FoundRepo {
    /// The user to whom its directory belongs.
    pub fn owner(&self) -> Result<u32> {
        Ok(self.place.metadata()?.uid())
    }

    /// Keeps it to those who can reach and read all its files in the source. Returns a path that keeps people out.
    /// `plain` is the target if that is an ordinary directory, whose own way may keep the same people out.
    pub fn keep_readers_of_source(&mut self, plain: Option<&PlainCache>) -> Result<Option<PathBuf>> {
        let mut barriers = Barriers::on_way(self.dir.parent().unwrap_or(&self.dir))?;
        let is_reachable = barriers.closed.is_empty();
        let path_of = |place: &DiskPlace| place.top().join(place.below());
        barriers.enter(&self.dir);
        barriers.add_way(&path_of(&self.place))?;
        for found in &self.commits {
            let snapshot = self.dir.join(SNAPSHOTS).join(&found.commit);
            for (path, content) in &found.files {
                let Ok(content) = content else { continue };
                barriers.add_file(&path_of(&content.place))?;
                // A cache has the name of a file elsewhere than its content.
                if !self.is_folder
                    && let Some(dir) = snapshot.join(path).parent().filter(|dir| dir.is_dir())
                {
                    barriers.add_way(dir)?;
                }
            }
        }
        let Some((_, path)) = barriers.closed.first() else { return Ok(None) };
        let readers = common_readers(&barriers.readers(), self.owner()?);
        let present =
            plain.and_then(|cache| cache.path().ancestors().find_map(|dir| dir.canonicalize().ok()));
        if let Some(dir) = present
            && common_readers(&Barriers::on_way(&dir)?.readers(), 0).is_within(&readers)
        {
            return Ok(None);
        }
        // The rule of a cluster says more than a list of readers, such as who may ask for access.
        let own = self.restriction.as_ref().and_then(|own| own.readers.list());
        let is_enough = own.zip(readers.list()).is_some_and(|(own, allowed)| {
            own.users.is_subset(&allowed.users) && own.groups.is_subset(&allowed.groups)
        });
        if !(is_reachable && is_enough) {
            self.keep_to(readers)?;
        }
        Ok(Some(path.clone()))
    }

    /// Takes all others off its readers.
    pub fn keep_to(&mut self, readers: Readers) -> Result<()> {
        let own = self.restriction.as_ref().map(|own| own.readers_for(&importer(), None));
        let rules: Vec<_> = own.into_iter().chain([readers]).collect();
        let readers = common_readers(&rules, self.owner()?);
        self.restriction =
            (readers != Readers::Everybody).then_some(Restriction { readers, author: Author::Root });
        Ok(())
    }

    /// Replaces whatever the source says about the readers.
    pub fn import_for(&mut self, readers: ImportFor) {
        self.restriction =
            readers.readers(&importer()).map(|readers| Restriction { readers, author: Author::Root });
    }

    /// Whether the readers of a repository would learn nothing from it.
    pub fn adds_nothing_to(&self, to: &PlainRepo) -> bool {
        self.commits.iter().filter(|found| !found.files.is_empty()).all(|found| {
            let mut contents = found.files.iter().flat_map(|(_, content)| content);
            matches!(to.commit(&found.commit), Ok(Some(_)))
                && (!found.is_download()
                    || found.is_confirmed_in(to)
                    || contents
                        .all(|file| file.etag.as_ref().is_some_and(|etag| to.has_blob(etag, file.size))))
        })
    }

    /// Who could read it after an import. Fails if that would be refused for its readers.
    pub fn readers_in(&self, to: &PlainRepo) -> Result<Readers> {
        let present = to.readers()?;
        let Some(restriction) = &self.restriction else { return Ok(present.unwrap_or(Readers::Everybody)) };
        let chosen = restriction.readers_for(&importer(), None);
        match present {
            Some(present) if present != Readers::Everybody || !to.commits()?.is_empty() => {
                // A gate looks like this to those who cannot read its attribute.
                let is_within = |allowed: ReaderList| {
                    present.list().is_some_and(|list| {
                        list.users.iter().all(|uid| allowed.users.contains(uid) || *uid == importer().uid)
                            && list.groups.is_subset(&allowed.groups)
                    })
                };
                let mut allowed = [&restriction.readers, &chosen].into_iter().filter_map(Readers::list);
                if !(matches!(present, Readers::Custom { .. }) && allowed.any(is_within)) {
                    restriction.require_within(&to.id, &present, &chosen).map_err(Error::other)?;
                }
                Ok(present)
            }
            _ => Ok(chosen),
        }
    }
}

impl PlainRepo {
    /// What the permissions of its directory say; `None` if it has none.
    pub fn readers(&self) -> Result<Option<Readers>> {
        if !self.exists()? {
            return Ok(None);
        }
        readers_of(&DiskPlace::new(self.dir())?).map(Some)
    }
}
