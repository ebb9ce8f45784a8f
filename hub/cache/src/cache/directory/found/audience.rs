//! Decides who may read what an import brings, so that it publishes nothing by surprise.

use super::{FoundCommit, FoundRepo};
use crate::cache::directory::PlainRepo;
use crate::cache::directory::place::{DiskPlace, user};
use crate::cache::directory::readers::{closed_on_way, closed_unlike, readers_of};
use hfcache_base::access::User;
use hfcache_layout::card::{self, README};
use hfcache_layout::rules::imported::{Author, HubVisibility, ImportFor, Restriction, Signs, Visibility};
use hfcache_layout::rules::readers::{Readers, RepoGate};
use hfcache_layout::tree::folder_commit;
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const CARD_MAX: u64 = 16 << 20;

/// The user who runs this command.
pub fn importer() -> User {
    user(rustix::process::geteuid().as_raw())
}

impl FoundCommit {
    pub fn is_download(&self) -> bool {
        self.tree.as_ref().is_none_or(|tree| !tree.is_local() && folder_commit(&tree.files) != self.commit)
    }

    pub(crate) fn is_new_in(&self, to: &PlainRepo) -> bool {
        !matches!(to.commit(&self.commit), Ok(Some(_)))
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
    /// Keeps the readers of the directories on this path, and maybe of its files, that are closed unlike the tree.
    pub(super) fn keep_readers_in(&mut self, top: &DiskPlace, path: &Path, with_files: bool) -> Result<()> {
        let mut ways: Vec<_> = path.ancestors().map(Path::to_owned).collect();
        ways.pop();
        let files = self.commits.iter().flat_map(|commit| &commit.files);
        for (file, _) in files.filter(|(_, file)| with_files && file.is_ok()) {
            let below = Path::new(file).ancestors().filter(|part| !part.as_os_str().is_empty());
            ways.extend(below.map(|part| path.join(part)));
        }
        ways.sort();
        ways.dedup();
        for way in ways {
            match closed_unlike(&top.join(&way), top) {
                Ok(Some(closed)) => self.narrow(closed, top.join(way).shown())?,
                // The file is in the layout of a cache.
                Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
                _ => {}
            }
        }
        Ok(())
    }

    /// Keeps it to those who can reach its old path, also where everything around it is just as closed.
    pub fn keep_old_readers(&mut self) -> Result<()> {
        closed_on_way(&self.dir)?.into_iter().try_for_each(|(closed, path)| self.narrow(closed, path))
    }

    fn narrow(&mut self, closed: Restriction, path: String) -> Result<()> {
        self.restriction = Some(match self.restriction.take() {
            Some(outer) if outer.readers.is_within(&closed.readers) => outer,
            // Nobody knows who is among both.
            Some(outer) if !closed.readers.is_within(&outer.readers) => {
                let owner = self.place.metadata()?.uid();
                Restriction { readers: Readers::Gate(RepoGate::private([owner].into())), ..outer }
            }
            _ => {
                self.closed_path = Some(path);
                closed
            }
        });
        Ok(())
    }

    /// Whether the card of a commit that is not there yet shows a gate.
    pub fn has_new_gated_card(&self, to: &PlainRepo) -> bool {
        self.commits.iter().any(|found| found.is_new_in(to) && found.has_gated_card())
    }

    /// Replaces whatever the source says about the readers.
    pub fn import_for(&mut self, readers: ImportFor) {
        self.closed_path = None;
        self.restriction =
            readers.readers(&importer()).map(|readers| Restriction { readers, author: Author::Root });
    }

    /// The file or folder of the source that keeps people out.
    pub fn closed_path(&self) -> Option<&str> {
        self.closed_path.as_deref()
    }

    /// Closes it if the Hub or its card shows that it is not for everybody, and returns why. `ask_hub` gives
    /// `None` without a gateway.
    pub fn keep_closed(
        &mut self,
        to: &PlainRepo,
        ask_hub: impl FnOnce() -> Option<HubVisibility>,
    ) -> Result<Option<&'static str>> {
        // A cluster has decided about what has origins, but `bundle create --download` writes them, too.
        let is_decided = |found: &FoundCommit| {
            self.records.origins.contains_key(&found.commit)
                && !found.stored_visibility().is_some_and(Visibility::is_restricted)
        };
        let is_new = |found: &&FoundCommit| !is_decided(found) && found.is_new_in(to);
        let new: Vec<_> = self.commits.iter().filter(is_new).collect();
        if self.restriction.is_some() || new.is_empty() {
            return Ok(None);
        }
        let stored = new.iter().filter_map(|found| found.stored_visibility()).max();
        let signs = Signs {
            hub: None,
            recorded: stored.filter(|stored| stored.is_restricted()),
            are_downloads: new.iter().any(|found| found.is_download()),
            has_gated_card: new.iter().any(|found| found.has_gated_card()),
            owner: self.place.metadata()?.uid(),
            present: &to.readers()?.unwrap_or(Readers::Everybody),
        };
        let hub = ask_hub();
        let Some((readers, reason)) = Signs { hub: hub.as_ref(), ..signs }.readers().map_err(Error::other)?
        else {
            return Ok(None);
        };
        self.restriction = Some(Restriction { readers, author: Author::Root });
        Ok(Some(reason))
    }

    /// Who could read it after an import. Fails if that would be refused for its readers.
    pub fn readers_in(&self, to: &PlainRepo) -> Result<Readers> {
        let present = to.readers()?;
        let Some(restriction) = &self.restriction else { return Ok(present.unwrap_or(Readers::Everybody)) };
        let chosen = restriction.readers_for(&importer(), None);
        match present {
            Some(Readers::Everybody) if !to.commits()?.is_empty() => {
                restriction.require_within(&to.id, &Readers::Everybody, &chosen).map_err(Error::other)?;
                Ok(Readers::Everybody)
            }
            None | Some(Readers::Everybody) => Ok(chosen),
            Some(present) => Ok(present),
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
