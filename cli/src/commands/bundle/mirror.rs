//! The mirror in `hfcache bundle import` of a whole backup.

use crate::commands::cache::managed::changes::ManagedCache;
use crate::commands::prelude::*;
use hfcache_base::{Error, Kind};
use hfcache_bundle::{Bundle, Manifest, RestoredMirror, RestoredSoFar, SavedMirror};
use hfcache_cache::PlainCache;
use hfcache_layout::mirror::{IMPORTED, decode};
use indicatif::ProgressBar;
use std::collections::BTreeMap;

/// How many paths to name that have not come back.
const FAILURES_MAX: usize = 20;

/// Where the mirror of a backup goes.
pub(super) enum MirrorTarget<'a> {
    /// It `is_own` if that cluster has made the backup, and has lost no changes.
    Cluster { node: &'a ManagedCache, is_own: bool },
    /// Into the directory of the cache, as plain files.
    Directory,
    /// It cannot come back, for this reason.
    Nowhere(&'static str),
}

#[derive(Serialize)]
pub(super) struct ImportedMirror {
    path: PathBuf,
    #[serde(flatten)]
    outcome: RestoredMirror,
    #[serde(skip)]
    is_in_cluster: bool,
}

impl MirrorTarget<'_> {
    /// A fault is part of the result, because the repositories are back by now.
    pub(super) fn import(
        &self,
        (bundle, manifest): (&Bundle, &Manifest),
        cache: &PlainCache,
        is_dry_run: bool,
        bar: &ProgressBar,
    ) -> ImportedMirror {
        let progress = |more, copied| {
            bar.inc_length(more);
            bar.inc(copied);
        };
        let read = || SavedMirror::read(&bundle.dir, manifest)?.ok_or_else(|| Error::from(Kind::NotFound));
        let done = match *self {
            Self::Cluster { node, is_own } => read().and_then(|saved| {
                saved.restore(node, &RestoredSoFar::new(cache, manifest), is_own, is_dry_run, &progress)
            }),
            Self::Directory => read().and_then(|saved| saved.unpack(cache.path(), is_dry_run, &progress)),
            Self::Nowhere(reason) => Err(Error::new(Kind::NotSupported, reason)),
        };
        bar.finish_and_clear();
        let mut outcome = done.unwrap_or_else(|error| RestoredMirror {
            failed: BTreeMap::from([(String::new(), error.to_string())]),
            ..RestoredMirror::default()
        });
        let (path, is_in_cluster) = match self {
            Self::Cluster { node, .. } => (node.mount().join(IMPORTED), true),
            Self::Directory => (cache.path().join(IMPORTED), false),
            Self::Nowhere(_) => (IMPORTED.into(), false),
        };
        let whole = |(below, reason): (String, _)| {
            (format!("{}{}", path.display(), decode(&below).display()), reason)
        };
        outcome.failed = outcome.failed.into_iter().map(whole).collect();
        ImportedMirror { path, outcome, is_in_cluster }
    }
}

impl ImportedMirror {
    pub(super) fn has_failed(&self) -> bool {
        !self.outcome.failed.is_empty()
    }

    /// Whether it had everything already.
    pub(super) fn was_whole(&self) -> bool {
        self.outcome.files == 0 && self.outcome.withheld == 0 && !self.has_failed()
    }

    pub(super) fn describe(&self, is_dry_run: bool) -> Option<String> {
        let verb = if is_dry_run { "Would restore" } else { "Restored" };
        let files = count(self.outcome.files, "file", "files");
        (self.outcome.files > 0).then(|| format!("{verb} {files} of the mirror in {}.", self.path.display()))
    }

    /// Tells what has not come back.
    pub(super) fn note_losses(&self) {
        let RestoredMirror { left_out, withheld, failed, .. } = &self.outcome;
        let files = |number: &u64| count(*number, "file", "files");
        if *left_out > 0 {
            note(&format!(
                "only the trees that were imported in place have the content of {} of the mirror",
                files(left_out)
            ));
        }
        if *withheld > 0 && self.is_in_cluster {
            note(&format!(
                "left out {} that somebody has removed from the mirror; with --cache DIR, this command unpacks all files elsewhere",
                files(withheld)
            ));
        } else if *withheld > 0 {
            note(&format!("left out {} of withdrawn models in the mirror", files(withheld)));
        }
        for (path, reason) in failed.iter().take(FAILURES_MAX) {
            note(&escape(&format!("could not restore {path}: {reason}")));
        }
        if failed.len() > FAILURES_MAX {
            note(&format!("could not restore {} more paths; --json lists all", failed.len() - FAILURES_MAX));
        }
    }
}
