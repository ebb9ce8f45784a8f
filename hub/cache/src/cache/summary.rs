//! What the table of `hfcache ls` and the catalogue say about a repository. Pure.

use super::scan::{CachedRepo, CachedRevision};
use hfcache_base::meta::Timestamp;
use hfcache_layout::branch::MAIN;
use hfcache_layout::origin::{CommitSource, Origin};
use hfcache_layout::rules::readers::ReaderList;
use hfcache_layout::weights::WeightSet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Most branches and tags that a summary names, besides `main`.
pub(crate) const REFS_SHOWN: usize = 24;

/// Where the files of a repository are. If its commits differ, the last of these counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Availability {
    /// Somebody has asked about it, and the cache only has its description. Listings leave it out.
    Described,
    Evicted,
    /// A directory of the site has them.
    InPlace,
    /// The cache has at least some of them.
    #[default]
    Stored,
}

/// Where it is about one revision, that is the one of `main`, or else the first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RepoSummary {
    pub availability: Availability,
    /// The size and number of its blobs.
    pub size: u64,
    pub files: u64,
    /// Whether it has so many blobs that the absent ones were counted, too.
    pub counts_absent_files: bool,
    /// All that its directory takes. Only a node knows that.
    pub bytes: u64,
    pub used: Option<Timestamp>,
    pub revisions: u64,
    pub pinned: u64,
    pub refs: Vec<String>,
    /// The number of revisions without a branch or tag; `None` if there are more of these than `refs` has.
    pub unnamed: Option<u64>,
    /// Words such as `download`.
    pub origins: BTreeSet<String>,
    pub is_damaged: bool,
    pub is_downloading: bool,
    /// Why branches do not follow the upstream Hub.
    pub behind: Vec<String>,
    pub part: Option<CachedPart>,
    /// The formats of which all weights are here.
    pub formats: BTreeSet<String>,
    pub task: Option<String>,
    pub license: Option<String>,
    /// `None` is everybody.
    pub readers: Option<ReaderList>,
    /// The commit of that one revision.
    #[serde(skip)]
    pub commit: Option<String>,
}

/// How much of a revision is not in the cache.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CachedPart {
    pub missing: u64,
    /// The number of all its files, if `missing` is exact.
    pub listed: Option<u64>,
    pub has_weights: bool,
    /// Whether it was imported in place, so that its directory supplies the missing files.
    pub is_in_place: bool,
}

impl CachedPart {
    /// How much of a commit is cached; `None` if nothing is known to be missing.
    pub fn of(revision: &CachedRevision) -> Option<Self> {
        let missing = revision.missing.filter(|missing| *missing > 0)?;
        let is_in_place = revision.origin.as_ref().is_some_and(|origin| origin.in_place.is_some());
        Some(Self {
            missing,
            listed: revision.listed,
            has_weights: !revision.weights.is_empty(),
            is_in_place,
        })
    }
}

impl RepoSummary {
    pub fn of(repo: &CachedRepo) -> Self {
        let revisions = &repo.revisions;
        let mut summary = Self {
            size: repo.size(),
            files: repo.files(),
            used: repo.accessed(),
            revisions: revisions.len() as u64,
            pinned: revisions.iter().filter(|revision| repo.pins.keep(&revision.commit)).count() as u64,
            is_damaged: revisions.iter().any(|revision| revision.dangling > 0),
            is_downloading: repo.downloads.iter().any(|download| download.locked),
            behind: revisions.iter().flat_map(|revision| revision.behind.clone()).collect(),
            part: repo.shown().and_then(CachedPart::of),
            formats: repo.shown().map(|shown| WeightSet::cached_formats(&shown.weights)).unwrap_or_default(),
            commit: repo.shown().map(|shown| shown.commit.clone()),
            ..Self::default()
        };
        let mut refs = Vec::new();
        for revision in revisions {
            summary.add_origin(revision.origin.as_ref());
            refs.extend(revision.refs.iter().map(|name| (name.clone(), revision.commit.clone())));
        }
        refs.sort_by_key(|(name, _)| name != MAIN);
        let are_all = refs.len() <= REFS_SHOWN;
        refs.truncate(REFS_SHOWN);
        summary.set_refs(&refs, revisions.len(), are_all);
        summary
    }

    pub(crate) fn add_origin(&mut self, origin: Option<&Origin>) {
        let word = match origin.map(|origin| &origin.source) {
            Some(CommitSource::Upstream { .. }) => "download",
            Some(CommitSource::Bundle { .. }) => "bundle",
            Some(CommitSource::Import { .. }) => "import",
            Some(CommitSource::Upload) => "upload",
            Some(CommitSource::Unmanaged) | None => return,
        };
        self.origins.insert(word.to_owned());
    }

    /// Takes names with their commits.
    pub(crate) fn set_refs(&mut self, refs: &[(String, String)], commits: usize, are_all: bool) {
        let named: BTreeSet<_> = refs.iter().map(|(_, commit)| commit).collect();
        self.unnamed = are_all.then_some(commits.saturating_sub(named.len()) as u64);
        self.refs = refs.iter().map(|(name, _)| name.clone()).collect();
        self.refs.sort_by_cached_key(|name| (name != MAIN, name.clone()));
    }
}
