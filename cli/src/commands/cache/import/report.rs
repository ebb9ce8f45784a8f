//! What an import says about each repository.

use crate::commands::cache::describe_not_moved;
use crate::commands::prelude::*;
use hfcache_cache::{Imported, NotMovedReason};
use hfcache_layout::ReaderList;
use hfcache_node::units::list;
use std::collections::BTreeMap;

/// Most files or repositories that are named for one cause.
pub(super) const LINES_MAX: usize = 10;

/// What happened to a repository.
#[derive(Serialize)]
pub(super) struct ImportedRepo {
    pub(super) repo: String,
    pub(super) copied: u64,
    pub(super) bytes: u64,
    pub(super) files: u64,
    pub(super) refs: Vec<String>,
    kept_refs: Vec<String>,
    pub(super) partial_refs: Vec<String>,
    /// Other branches that have not moved.
    stayed_refs: BTreeMap<String, NotMovedReason>,
    /// Commits of which nobody knows all files.
    pub(super) unlisted: Vec<String>,
    /// How many files had no hash to check.
    unchecked: u64,
    /// Files that do not belong to the repository.
    pub(super) skipped: Vec<String>,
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
    /// Whether a failure costs nothing but a name, because the mirror has the files.
    #[serde(skip)]
    pub(super) is_harmless: bool,
    /// Whether the last import has done all that there is to do.
    #[serde(skip)]
    pub(super) is_unchanged: bool,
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
            is_harmless: false,
            is_unchanged: false,
        }
    }

    pub(super) const fn failed(&self) -> bool {
        self.error.is_some() || !self.refused.is_empty() || !self.left_out.is_empty()
    }

    /// Whether no branch waits for something that may change without a change of the source.
    pub(super) fn has_all_refs(&self) -> bool {
        self.stayed_refs.is_empty()
    }

    pub(super) fn print_notes(&self) {
        self.notes.iter().for_each(|text| note(&format!("{}: {text}", self.repo)));
    }

    /// Says on stderr what was not imported.
    fn explain(&self) {
        self.print_notes();
        if let Some(error) = &self.error {
            note(&format!("{}: {error}", self.repo));
        }
        for file in self.refused.iter().take(LINES_MAX) {
            let commit = file.commit.get(..8).unwrap_or(&file.commit);
            note(&format!("refused {}@{commit}  {}: {}", self.repo, file.path, file.reason));
        }
        if self.refused.len() > LINES_MAX {
            note(&format!(
                "{}: --json names the {} other refused files",
                self.repo,
                self.refused.len() - LINES_MAX
            ));
        }
        if !self.skipped.is_empty() {
            note(&format!("{}: skipped what does not belong to it: {}", self.repo, some_of(&self.skipped)));
        }
        if !self.kept_refs.is_empty() {
            let refs = list(&self.kept_refs);
            note(&format!("{}: {refs} not changed, because it exists; --update-refs moves it", self.repo));
        }
        for (name, reason) in &self.stayed_refs {
            note(&format!("{}: {name} not changed, because {}", self.repo, describe_not_moved(*reason)));
        }
        if !self.partial_refs.is_empty() {
            let refs = list(&self.partial_refs);
            note(&format!("{}: {refs} not changed, because files were refused", self.repo));
        }
    }
}

/// The first of some names, and how many more there are.
pub(super) fn some_of(names: &[impl std::fmt::Display]) -> String {
    let first = list(names.iter().take(LINES_MAX));
    if names.len() > LINES_MAX { format!("{first} and {} more", names.len() - LINES_MAX) } else { first }
}

/// Says on stderr what was not imported. What concerns many repositories takes one line, and comes first.
pub(super) fn explain_all(done: &[ImportedRepo]) {
    let those = |has: fn(&ImportedRepo) -> bool| -> Vec<&String> {
        done.iter().filter(|repo| has(repo)).map(|repo| &repo.repo).collect()
    };
    let (unchecked, unlisted) = (those(|repo| repo.unchecked > 0), those(|repo| !repo.unlisted.is_empty()));
    if !unchecked.is_empty() {
        let files = count(done.iter().map(|repo| repo.unchecked).sum(), "file has", "files have");
        note(&format!(
            "{}: {files} no known hash, so the import cannot tell whether the source is damaged",
            some_of(&unchecked)
        ));
    }
    if !unlisted.is_empty() {
        note(&format!(
            "{}: the other cache has no list of files. Without a gateway, `load_dataset`, the path of a \
             dataset below .by-name, and downloads of a whole repository may fail. To bring the lists, pack that cache with \
             `hfcache bundle create --all` where the Hub answers",
            some_of(&unlisted)
        ));
    }
    done.iter().for_each(ImportedRepo::explain);
}
