//! What a repository has besides its commits and branches, and keeps on its way out of a cache and into one.

use super::published_refs::PublishedRefs;
use super::pulls::PullRequest;
use hfcache_base::meta::Payer;
use hfcache_layout::origin::{CommitSource, Origin};
use hfcache_layout::rules::imported::{Author, Restriction};
use hfcache_layout::rules::readers::Readers;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepoRecords {
    /// `None` for a public repository.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub readers: Option<Readers>,
    /// The origin of each commit.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub origins: BTreeMap<String, Origin>,
    /// The pull requests, by their number.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pulls: BTreeMap<u64, PullRequest>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub published_refs: Option<PublishedRefs>,
    /// Who pays for each blob. Only a backup has this; otherwise, the origins tell.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payers: Option<Payers>,
    /// The names of their files. Only a backup has them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pins: Vec<String>,
    /// The commits that are folders of plain files. Only a backup has them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<Folder>,
}

/// A commit as a folder of plain files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Folder {
    pub commit: String,
    /// See `folder_name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub marks: Option<String>,
}

/// The user and group for which each blob counts. User 0 is nobody.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Payers {
    usual: (u32, u32),
    others: BTreeMap<String, (u32, u32)>,
}

/// The records that an import brings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Claims {
    pub restriction: Option<Restriction>,
    /// The records, without the readers.
    pub records: RepoRecords,
}

/// Why a blob counts for somebody other than the importer.
pub enum Charge {
    Named(Payer),
    BroughtBy(u32),
}

impl Payers {
    pub fn new(mut blobs: BTreeMap<String, (u32, u32)>) -> Self {
        let mut counts: BTreeMap<(u32, u32), usize> = BTreeMap::new();
        blobs.values().for_each(|payer| *counts.entry(*payer).or_default() += 1);
        let usual = counts.into_iter().max_by_key(|(_, count)| *count).unwrap_or_default().0;
        blobs.retain(|_, payer| *payer != usual);
        Self { usual, others: blobs }
    }

    pub(super) fn of(&self, etag: &str) -> Option<Payer> {
        let (uid, gid) = *self.others.get(etag).unwrap_or(&self.usual);
        (uid != 0).then_some(Payer { uid, gid })
    }
}

/// The user for whom the content of a commit may count.
pub fn bringer(origin: &Origin) -> Option<u32> {
    origin.uid.filter(|uid| *uid != 0 && origin.source != CommitSource::Unmanaged)
}

impl RepoRecords {
    /// Drops what this author may not state.
    pub fn limit_to(&mut self, author: Author) {
        self.origins.retain(|_, origin| author.may_state(origin));
        if author != Author::Root {
            self.payers = None;
            self.folders.clear();
            self.pins.clear();
        }
    }

    /// The origin that a commit keeps. Only a backup keeps all; otherwise, the import is the origin of what
    /// counts for nobody.
    pub(crate) fn kept_origin(&self, commit: &str) -> Option<&Origin> {
        self.origins.get(commit).filter(|origin| self.payers.is_some() || bringer(origin).is_some())
    }
}
