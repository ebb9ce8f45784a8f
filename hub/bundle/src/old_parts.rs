//! Reads a share of the parts that earlier runs of a backup have written, and decides which of them stay.

use super::BundleProgress;
use super::manifest::{BundlePart, Manifest};
use super::part::{PartEntry, parse_entry_name};
use super::scan::Scan;
use super::stream::{check_size, read_part};
use hfcache_base::{Kind, Result};
use std::collections::BTreeSet;
use std::path::Path;

/// The number of runs that together read everything once.
const RUNS_PER_ROUND: u64 = 30;
const READ_MIN: u64 = 1 << 30;

pub(crate) struct OldParts<'a> {
    pub(crate) dir: &'a Path,
    /// The number of this run.
    run: u64,
    /// The parts that it has neither read nor written.
    unread: BTreeSet<String>,
    pub(crate) damaged: BTreeSet<String>,
}

fn etag(entry: &PartEntry) -> &str {
    parse_entry_name(&entry.name).map_or("", |(etag, _)| etag)
}

fn used(part: &BundlePart) -> impl Iterator<Item = &PartEntry> {
    part.entries.iter().filter(|entry| !entry.unused)
}

impl<'a> OldParts<'a> {
    /// Checks the size of all parts, and the content of those that have waited longest for that.
    pub(crate) fn check(
        dir: &'a Path,
        parts: &[BundlePart],
        begin: &dyn Fn(u64),
        progress: BundleProgress<'_>,
    ) -> Self {
        let run = parts.iter().filter_map(|part| part.checked).max().unwrap_or(0).saturating_add(1);
        let mut old = Self { dir, run, unread: BTreeSet::new(), damaged: BTreeSet::new() };
        let mut left = READ_MIN.max(parts.iter().map(|part| part.size).sum::<u64>() / RUNS_PER_ROUND);
        let mut parts: Vec<_> = parts.iter().collect();
        parts.sort_by_key(|part| part.checked);
        for part in parts {
            let is_sound = || {
                begin(part.size);
                let read = read_part(&dir.join(&part.name), None, |reader| {
                    reader.read(part.size, |data| progress(data.len() as u64))
                });
                read.is_ok_and(|sha256| sha256 == part.sha256)
            };
            if check_size(dir, part).is_err_and(|e| e.kind() == Kind::Corrupt) || left > 0 && !is_sound() {
                old.damaged.insert(part.name.clone());
            } else if left == 0 {
                old.unread.insert(part.name.clone());
            }
            // A damaged part that stays is read each time, and must not keep the others from their turn.
            left = left.saturating_sub(if old.damaged.contains(&part.name) { 0 } else { part.size });
        }
        old
    }

    /// Counts the parts with these blobs as damaged, although it was not their turn to be read.
    pub(crate) fn note_damage(&mut self, parts: &[BundlePart], blobs: &[&str]) {
        for part in parts.iter().filter(|part| used(part).any(|entry| blobs.contains(&etag(entry)))) {
            self.unread.remove(&part.name);
            self.damaged.insert(part.name.clone());
        }
    }

    /// Records which parts this run has found sound, or has written.
    pub(crate) fn number(&self, manifest: &mut Manifest) {
        for part in manifest.parts.iter_mut().filter(|part| !self.unread.contains(&part.name)) {
            part.checked = if self.damaged.contains(&part.name) { None } else { Some(self.run) };
        }
    }

    /// The parts of the last run that stay, with the entries marked that are not needed there any more.
    pub(crate) fn kept(
        &self,
        scan: &Scan,
        last: &Manifest,
        failed: &mut Vec<String>,
    ) -> Result<Vec<BundlePart>> {
        let mut wanted = scan.wanted();
        let blobs = last.blobs()?;
        wanted.retain(|etag, size| blobs.get(etag).is_some_and(|blob| blob.size == *size));
        for part in last.parts.iter().filter(|part| self.damaged.contains(&part.name)) {
            let (renewed, only_here): (Vec<_>, Vec<_>) =
                used(part).map(etag).partition(|etag| scan.sources.contains_key(*etag));
            if only_here.iter().any(|etag| wanted.contains_key(etag)) {
                failed.push(format!(
                    "all of {} again: it is damaged or missing, and the cache has lost files of it, too",
                    part.name
                ));
            }
            for etag in renewed {
                wanted.remove(etag);
            }
        }
        let mut parts = last.parts.clone();
        // A divided blob goes with each of its parts, which can leave the next one unused.
        loop {
            for entry in parts.iter_mut().flat_map(|part| &mut part.entries) {
                entry.unused |= !wanted.contains_key(etag(entry));
            }
            let is_spent = |part: &mut BundlePart| {
                let all: u64 = part.entries.iter().map(|entry| entry.size).sum();
                let is_wasteful =
                    used(part).next().is_none() || used(part).map(|entry| entry.size).sum::<u64>() * 2 < all;
                // Otherwise, this part has the only copy of something.
                let can_go = used(part).all(|entry| scan.sources.contains_key(etag(entry)));
                is_wasteful && can_go || matches!(self.dir.join(&part.name).try_exists(), Ok(false))
            };
            let spent: Vec<_> = parts.extract_if(.., is_spent).collect();
            if spent.is_empty() {
                return Ok(parts);
            }
            for entry in spent.iter().flat_map(used) {
                wanted.remove(etag(entry));
            }
        }
    }
}
