//! What an import says about each repository.

use crate::commands::cache::describe_not_moved;
use crate::commands::prelude::*;
use hfcache_cache::{Imported, NotMovedReason};
use hfcache_layout::ReaderList;
use hfcache_node::units::list;
use std::collections::BTreeMap;

/// What happened to a repository.
#[derive(Serialize)]
pub(super) struct ImportedRepo {
    pub(super) repo: String,
    pub(super) copied: u64,
    pub(super) bytes: u64,
    pub(super) files: u64,
    pub(super) refs: Vec<String>,
    kept_refs: Vec<String>,
    partial_refs: Vec<String>,
    /// Other branches that have not moved.
    stayed_refs: BTreeMap<String, NotMovedReason>,
    /// Commits of which nobody knows all files.
    pub(super) unlisted: Vec<String>,
    /// How many files had no hash to check.
    unchecked: u64,
    /// Files that do not belong to the repository.
    skipped: Vec<String>,
    pub(super) refused: Vec<RefusedFile>,
    /// Who can read it; `null` is everybody.
    pub(super) readers: Option<ReaderList>,
    /// Why the import stopped.
    pub(super) error: Option<String>,
    /// The directory that has the files of a folder, or the repository of a cache, from now on.
    pub(super) path: Option<PathBuf>,
    /// The skipped files that no tool has left behind.
    #[serde(skip)]
    left_out: Vec<String>,
    #[serde(skip)]
    pub(super) notes: Vec<String>,
}

#[derive(Serialize)]
pub(super) struct RefusedFile {
    commit: String,
    path: String,
    reason: String,
}

impl ImportedRepo {
    pub(super) fn new(repo: &dyn std::fmt::Display, result: std::io::Result<Imported>) -> Self {
        let (done, error) = match result {
            Ok(done) => (done, None),
            Err(e) => (Imported::default(), Some(e.to_string())),
        };
        let refused = done.refused.into_iter().chain(done.with_tokens);
        let refused =
            refused.map(|file| RefusedFile { commit: file.commit, path: file.path, reason: file.reason });
        Self {
            repo: repo.to_string(),
            copied: done.copied,
            bytes: done.bytes,
            files: done.linked,
            refs: done.refs,
            kept_refs: done.kept_refs,
            partial_refs: done.partial_refs,
            stayed_refs: done.stayed.into_iter().collect(),
            unlisted: done.unlisted,
            unchecked: done.unchecked,
            skipped: done.skipped,
            refused: refused.collect(),
            readers: None,
            error,
            path: None,
            left_out: done.left_out,
            notes: done.notes,
        }
    }

    pub(super) const fn failed(&self) -> bool {
        self.error.is_some() || !self.refused.is_empty() || !self.left_out.is_empty()
    }

    pub(super) fn print_notes(&self) {
        self.notes.iter().for_each(|text| note(&format!("{}: {text}", self.repo)));
    }

    /// Says on stderr what was not imported.
    pub(super) fn explain(&self) {
        self.print_notes();
        if let Some(error) = &self.error {
            note(&format!("{}: {error}", self.repo));
        }
        for file in &self.refused {
            let commit = file.commit.get(..8).unwrap_or(&file.commit);
            note(&format!("refused {}@{commit}  {}: {}", self.repo, file.path, file.reason));
        }
        if !self.skipped.is_empty() {
            note(&format!("{}: skipped what does not belong to it: {}", self.repo, list(&self.skipped)));
        }
        if self.unchecked > 0 {
            let files = count(self.unchecked, "file has", "files have");
            note(&format!(
                "{}: {files} no known hash, so the import cannot tell whether the source is damaged",
                self.repo
            ));
        }
        if !self.kept_refs.is_empty() {
            let refs = list(&self.kept_refs);
            note(&format!("{}: {refs} not changed, because it exists; --update-refs moves it", self.repo));
        }
        for (name, reason) in &self.stayed_refs {
            note(&format!("{}: {name} not changed, because {}", self.repo, describe_not_moved(*reason)));
        }
        if !self.unlisted.is_empty() {
            note(&format!(
                "{}: the other cache has no list of files, so without a gateway it may only load offline; if no file is \
                 missing, repeat with --complete",
                self.repo
            ));
        }
        if !self.partial_refs.is_empty() {
            let refs = list(&self.partial_refs);
            note(&format!("{}: {refs} not changed, because files were refused", self.repo));
        }
    }
}
