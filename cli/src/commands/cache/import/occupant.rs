//! What a name has in the cache before an import, and how much of that is from the same directory.

use hfcache_cache::{FoundRepo, PlainRepo};
use hfcache_layout::branch::{BY_NAME, MAIN};
use hfcache_layout::{NameStanding, Origin, Readers};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Result};
use std::path::Path;

#[derive(Default)]
pub(super) struct Occupant {
    /// `None` if the name has neither commits nor a rule.
    pub(super) readers: Option<Readers>,
    pub(super) main: Option<String>,
    /// The origin of what the last import of the directory has brought.
    pub(super) last: Option<Origin>,
    /// Whether it has commits, and whether all are from the directory.
    pub(super) has_commits: bool,
    pub(super) is_all_own: bool,
    /// Whether a gateway has found the name on the Hub.
    pub(super) is_hubs: bool,
    /// Whether `main` is a commit of a Hub.
    pub(super) has_download: bool,
    /// Whether the directory has the branch `by-name` there, to which the links of a tree may lead.
    pub(super) has_branch: bool,
    /// Whether `main` is a commit of the source.
    pub(super) is_same: bool,
    /// Whether `main` has the same files, from a directory in place that is no longer there.
    pub(super) has_moved: bool,
    pub(super) is_provisional: bool,
    /// The directories from which its commits were imported.
    pub(super) sources: BTreeSet<String>,
}

impl Occupant {
    pub(super) fn of(repo: &PlainRepo, found: &FoundRepo) -> Result<Self> {
        Self::of_source(repo, found, &found.source)
    }

    /// `source` is the path by which earlier imports knew the directory.
    pub(super) fn of_source(repo: &PlainRepo, found: &FoundRepo, source: &str) -> Result<Self> {
        let Some(readers) = repo.readers()? else { return Ok(Self::default()) };
        let commits = match repo.commits() {
            // The node says whether this user may add to it.
            Err(e) if e.kind() == ErrorKind::PermissionDenied => {
                return Ok(Self { readers: Some(readers), has_commits: true, ..Self::default() });
            }
            commits => commits?,
        };
        let mut origins = BTreeMap::new();
        for commit in &commits {
            origins.extend(repo.origin_of(commit)?.map(|origin| (commit, origin)));
        }
        let own = |commit: &String| {
            origins.get(commit).filter(|origin| origin.imported_dir().as_deref() == Some(source))
        };
        let main = repo.commit(MAIN)?;
        let of_main = main.as_ref().and_then(|main| origins.get(main));
        // A folder has no branch yet if a file of it was refused, or its import was interrupted.
        let last = if found.is_folder() && (main.is_some() || repo.commit(BY_NAME)?.is_some()) {
            main.as_ref().and_then(own)
        } else {
            found.commits.iter().map(|found| &found.commit).chain(&commits).find_map(own)
        };
        let own_commit = found.own_commit();
        let is_brought =
            |commit: &String| found.commits.iter().chain(&own_commit).any(|found| found.commit == *commit);
        let is_same = main.as_ref().is_some_and(is_brought);
        let in_place = of_main.and_then(|origin| origin.in_place.as_ref());
        Ok(Self {
            readers: (readers != Readers::Everybody || !commits.is_empty()).then_some(readers),
            last: last.cloned(),
            // An interrupted import in place leaves its commit without an origin.
            has_commits: main.is_some()
                || commits.iter().any(|commit| origins.contains_key(commit) || !is_brought(commit)),
            is_all_own: commits.iter().all(|commit| own(commit).is_some()),
            is_hubs: origins.values().any(|origin| {
                origin.is_download() || origin.confirmed || origin.standing() == NameStanding::Hub
            }),
            has_download: main.as_ref().map(|main| repo.is_upload(main)).transpose()? == Some(false),
            has_branch: repo.commit(BY_NAME)?.as_ref().and_then(own).is_some(),
            is_same,
            has_moved: is_same && in_place.is_some_and(|old| !Path::new(&old.dir()).exists()),
            is_provisional: of_main.is_some_and(|origin| origin.standing() == NameStanding::Provisional),
            sources: origins.values().filter_map(Origin::imported_dir).collect(),
            main,
        })
    }

    pub(super) fn is_restricted(&self) -> bool {
        self.readers.as_ref().is_some_and(|readers| *readers != Readers::Everybody)
    }

    pub(super) const fn follows_hub(&self) -> bool {
        matches!(self.readers, Some(Readers::Upstream(_)))
    }
}
