//! What the cluster of a backup has kept out.

use super::Manifest;
use crate::part::parse_entry_name;
use hfcache_base::Result;
use hfcache_layout::managed::SiteRules;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::withdrawal::{Withdrawal, Withdrawn};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Bans {
    pub rules: SiteRules,
    /// One with many weights has several entries.
    pub withdrawals: Vec<Withdrawal>,
}

impl Bans {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether it has more than an address for questions.
    pub fn keeps_anything_out(&self) -> bool {
        !self.withdrawals.is_empty() || !SiteRules { contact: String::new(), ..self.rules.clone() }.is_empty()
    }

    pub(crate) fn withdrawn(&self) -> Withdrawn {
        Withdrawn::of_parts(self.withdrawals.iter().cloned())
    }
}

impl Manifest {
    /// Forgets the withdrawn repositories, and their weights under other names, because only a cluster can keep them
    /// closed. Returns the repositories that this concerns.
    pub fn leave_out_withdrawn(&mut self) -> Result<BTreeSet<RepoId>> {
        let withdrawn = self.bans.withdrawn();
        let mut concerned = self.repos()?;
        concerned.retain(|id| withdrawn.of_repo(id).is_some());
        self.repositories.retain(|repo| !repo.id().is_ok_and(|id| concerned.contains(&id)));
        self.records.retain(|repo| !repo.id().is_ok_and(|id| concerned.contains(&id)));
        for repo in &mut self.repositories {
            let id = repo.id()?;
            for file in repo.files.iter_mut().filter(|file| withdrawn.of_blob(file.etag()).is_some()) {
                file.missing = true;
                concerned.insert(id.clone());
                // Without a list, nobody could tell that the file is missing.
                if !repo.complete_list {
                    repo.refs.clear();
                }
            }
        }
        // With a mirror, any blob may be one of its files.
        if self.mirror.is_none() {
            let used = self.blob_names();
            for entry in self.parts.iter_mut().flat_map(|part| &mut part.entries) {
                entry.unused |= parse_entry_name(&entry.name).is_some_and(|(etag, _)| !used.contains(etag));
            }
        }
        Ok(concerned)
    }
}
