//! What users would have downloaded with a private cache each. Pure.
//!
//! Such a cache keeps each file of a repository once, whichever jobs and commits need it. The record names no files, so
//! this only counts what is certain to be different files: those of one load, or those that had to be downloaded.

use super::sheet::Row;
use std::collections::HashMap;

/// What one user has done with one repository, in bytes.
#[derive(Default)]
struct Loads {
    /// The largest load before the period, and the largest in it.
    before: u64,
    largest: u64,
    loaded: u64,
    downloaded: u64,
}

/// The key is a user and the number of a repository.
#[derive(Default)]
pub(super) struct PrivateCaches(HashMap<(u32, u32), Loads>);

impl PrivateCaches {
    /// Adds a row of the period, or one from before it.
    pub(super) fn add(&mut self, row: &Row, repo: u32, is_earlier: bool) {
        let loads = self.0.entry((row.uid, repo)).or_default();
        match (row.is_download, is_earlier) {
            (true, true) => {}
            (true, false) => loads.downloaded = loads.downloaded.saturating_add(row.bytes),
            (false, true) => loads.before = loads.before.max(row.bytes),
            (false, false) => {
                loads.largest = loads.largest.max(row.bytes);
                loads.loaded = loads.loaded.saturating_add(row.bytes);
            }
        }
    }

    pub(super) fn downloaded(&self) -> u64 {
        let bytes = |of: &Loads| of.largest.saturating_sub(of.before).max(of.downloaded.min(of.loaded));
        self.0.values().map(bytes).fold(0, u64::saturating_add)
    }
}
