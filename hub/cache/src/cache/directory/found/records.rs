//! Reads the readers, origins, pull requests and published refs of a repository, as far as their authors may state them.

use crate::cache::directory::place::DiskPlace;
use crate::cache::directory::readers::{Traces, restriction};
use crate::cache::records::RepoRecords;
use hfcache_layout::origin::{CommitSource, Origin};
use hfcache_layout::paths::{ORIGINS, PUBLISHED_REFS, PUBLISHED_REFS_MAX, PULLS, RECORD_MAX};
use hfcache_layout::rules::imported::Restriction;
use hfcache_layout::rules::names::commit_of_entry;
use std::io::{ErrorKind, Result};
use std::os::unix::fs::MetadataExt;

/// Reads a record; `None` if it is gone or cannot be a record. A disk that fails must not look like that.
fn read_record(file: &DiskPlace, max: u64) -> Result<Option<Vec<u8>>> {
    use ErrorKind::{FileTooLarge, InvalidData, NotADirectory, NotFound, PermissionDenied};
    match file.read(max) {
        Err(e)
            if matches!(
                e.kind(),
                FileTooLarge | InvalidData | NotADirectory | NotFound | PermissionDenied
            ) =>
        {
            Ok(None)
        }
        read => read.map(Some),
    }
}

/// Clients never look there, so a cache is complete without what its reader may not list.
fn names(dir: &DiskPlace) -> Result<Vec<String>> {
    match dir.names() {
        Err(e) if e.kind() == ErrorKind::PermissionDenied => Ok(Vec::new()),
        names => names,
    }
}

pub(super) fn read(dir: &DiskPlace) -> Result<(Option<Restriction>, RepoRecords)> {
    let mut records = RepoRecords::default();
    let owner = dir.metadata()?.uid();
    let mut traces = Traces { has_origins: false, is_from_node: false };
    for name in names(&dir.join(ORIGINS))? {
        let file = dir.join(ORIGINS).join(&name);
        let origin = read_record(&file, RECORD_MAX)?.and_then(|json| Origin::parse(&json));
        let Some((commit, origin)) = commit_of_entry(&name).zip(origin) else { continue };
        traces.has_origins = true;
        // Commands only write origins in the name of the user whose cache it is.
        traces.is_from_node |= matches!(origin.source, CommitSource::Upload | CommitSource::Unmanaged)
            || origin.uid != Some(owner);
        if file.author()?.may_state(&origin) {
            records.origins.insert(commit.to_owned(), origin);
        }
    }
    for name in names(&dir.join(PULLS))? {
        let number = name.strip_suffix(".json").and_then(|number| number.parse::<u64>().ok());
        let pull = read_record(&dir.join(PULLS).join(&name), RECORD_MAX)?
            .and_then(|json| serde_json::from_slice(&json).ok());
        records.pulls.extend(number.zip(pull));
    }
    let refs = read_record(&dir.join(PUBLISHED_REFS), PUBLISHED_REFS_MAX)?;
    records.published_refs = refs.and_then(|json| serde_json::from_slice(&json).ok());
    Ok((restriction(dir, traces)?, records))
}
