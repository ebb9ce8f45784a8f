//! Finds a removal in the trash. The trash has single files of all earlier states of a repository, so this
//! works out which of them went together.

use hfcache_base::meta::{FileKind, Timestamp};
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::access::OWN_WORK;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::removal::{NOTE, RemovalNote};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::cluster::trash::TrashEntry;
use hfcache_layout::origin::Origin;
use hfcache_layout::paths::{
    ANSWERS, FOLDERS, NO_EXIST, ORIGINS, PINS, RECORD_MAX, SNAPSHOTS, TREES, commit_of_folder, split_last,
};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::names::commit_of_entry;
use hfcache_layout::rules::readers::Readers;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// The longest pause within a removal that has no notes, such as one by hand, in nanoseconds.
const PAUSE_MAX: i64 = 2_000_000_000;

/// A commit that the trash has.
pub(super) struct TrashedCommit {
    /// When the last of its records went.
    ended: Timestamp,
    origin: Option<TrashEntry>,
    pub(super) note: Option<RemovalNote>,
}

pub(super) struct Removal {
    pub(super) times: RangeInclusive<Timestamp>,
    pub(super) commits: BTreeMap<String, TrashedCommit>,
}

/// The commit to which alone a path in a repository belongs.
pub(super) fn commit_of(path: &str) -> Option<&str> {
    let mut names = path.split('/');
    let (dir, name) = names.next().zip(names.next())?;
    match dir {
        SNAPSHOTS | TREES | ORIGINS | NO_EXIST | ANSWERS => commit_of_entry(name),
        FOLDERS => commit_of_entry(commit_of_folder(name.trim_start_matches('.').split('.').next()?)),
        PINS => commit_of_entry(name.split('@').next()?),
        _ => None,
    }
}

pub(super) fn is_in(path: &str, dir: &str) -> bool {
    path.split_once('/').is_some_and(|(first, _)| first == dir)
}

/// The error of a restore that has not changed anything yet.
pub(super) fn emptied_meanwhile() -> Error {
    let reason =
        "files were deleted from the trash while this command ran; repeat it to restore what is left";
    Error::new(Kind::NotFound, reason)
}

pub(super) async fn is_private_download(store: &Store, removal: &Removal) -> Result<bool> {
    for commit in removal.commits.values() {
        let Some(origin) = &commit.origin else { return Ok(false) };
        let json = async { store.open(&origin.attr, OWN_WORK).await?.read_all(RECORD_MAX).await }.await;
        let Some(json) = if_found(json)? else { return Ok(false) };
        if !Origin::parse(&json).is_some_and(|origin| origin.is_private_download()) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The last removal, or the part of one that has taken this commit.
pub(super) async fn find_removal(
    store: &Store,
    id: &RepoId,
    entries: &[TrashEntry],
    wanted: Option<&str>,
) -> Result<Option<Removal>> {
    let mut commits: BTreeMap<String, TrashedCommit> = BTreeMap::new();
    // Commits whose last removal has ended with a note.
    let mut noted = BTreeSet::new();
    for entry in entries {
        let (dir, name) = split_last(&entry.path);
        if ![SNAPSHOTS, TREES, ORIGINS].contains(&dir) {
            continue;
        }
        let Some(commit) = commit_of_entry(name) else { continue };
        let note = if dir == ORIGINS { store.attribute(entry.id.ino, NOTE).await? } else { None };
        if note.is_some() {
            noted.insert(commit);
        } else if dir == SNAPSHOTS {
            noted.remove(commit);
        } else if noted.contains(commit) {
            // The commit was added again, and this record of it was only replaced.
            continue;
        }
        let new = TrashedCommit { ended: entry.id.at, origin: None, note: None };
        let trashed = commits.entry(commit.to_owned()).or_insert(new);
        trashed.ended = entry.id.at;
        if dir == ORIGINS {
            trashed.origin = Some(entry.clone());
            trashed.note = note;
        }
    }
    // The records of a commit also go to the trash when they are replaced.
    let snapshots = entries.iter().filter(|entry| is_in(&entry.path, SNAPSHOTS));
    let removed: BTreeSet<_> = snapshots.filter_map(|entry| commit_of(&entry.path)).collect();
    commits.retain(|commit, trashed| trashed.note.is_some() || removed.contains(commit.as_str()));
    let present = store.repo(id).commits().await?;
    let mut added_again = BTreeSet::new();
    for (commit, trashed) in commits.iter_mut().filter(|(_, trashed)| trashed.note.is_none()) {
        let Some(origin) = store.find(&id.origin_path(commit)).await? else { continue };
        if present.contains(commit) {
            added_again.insert(commit.clone());
        } else {
            // A removal was interrupted just before the origin, which goes last and has the note.
            trashed.note = store.attribute(origin.ino, NOTE).await?;
        }
    }
    commits.retain(|commit, _| !added_again.contains(commit));
    commits.retain(|commit, _| wanted.is_none_or(|wanted| wanted == commit));
    let Some(last) = commits.values().max_by_key(|commit| commit.ended) else { return Ok(None) };
    let began = last.note.as_ref().map(|note| note.began);
    let (mut start, mut end) = (began.unwrap_or(last.ended), last.ended);
    let times = || entries.iter().map(|entry| entry.id.at);
    if began.is_none() {
        for at in times().rev().filter(|at| *at < last.ended) {
            start = if start.0 - at.0 < PAUSE_MAX { at } else { break };
        }
    }
    // Directories follow the last record, and without a note so may any file.
    for entry in entries.iter().filter(|entry| entry.id.at > last.ended) {
        if entry.id.at.0 - end.0 >= PAUSE_MAX || began.is_some() && entry.attr.kind != FileKind::Directory {
            break;
        }
        end = entry.id.at;
    }
    commits.retain(|_, commit| commit.note.as_ref().map(|note| note.began) == began && commit.ended >= start);
    Ok(Some(Removal { times: start..=end, commits }))
}

/// Who could read the commits when they went. `None` if nobody has noted that, and their directory is still
/// there.
pub(super) async fn former_readers(
    store: &Store,
    entries: &[TrashEntry],
    removal: &Removal,
) -> Result<Option<Readers>> {
    if let Some(note) = removal.commits.values().find_map(|commit| commit.note.as_ref()) {
        return Ok(Some(note.readers.clone()));
    }
    let is_top = |entry: &&TrashEntry| entry.path.is_empty() && entry.attr.kind == FileKind::Directory;
    match entries.iter().filter(is_top).find(|entry| entry.id.at >= *removal.times.start()) {
        Some(dir) => {
            if_found(store.permissions().readers(&dir.attr).await)?.map(Some).ok_or_else(emptied_meanwhile)
        }
        None => Ok(None),
    }
}
