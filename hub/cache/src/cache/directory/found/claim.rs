//! What the notes of a tool say about a folder. It only counts where the files agree.

use super::FoundContent;
use crate::cache::directory::place::DiskPlace;
use hfcache_layout::etag::{ContentHash, is_etag};
use hfcache_layout::repo_id::is_commit;
use hfcache_layout::tree::Tree;
use std::collections::{BTreeMap, BTreeSet};

const NOTES: &str = ".cache/huggingface";
const NOTE_MAX: u64 = 1_024;

#[derive(Default)]
pub(super) struct Claim {
    pub(super) commit: String,
    pub(super) branch: Option<String>,
    pub(super) tree: Option<Tree>,
    pub(super) hashes: BTreeMap<String, ContentHash>,
}

/// The commit and hash with which a file was downloaded.
fn note(dir: &DiskPlace, path: &str) -> Option<(String, String)> {
    let text = dir.join(format!("{NOTES}/download/{path}.metadata")).read(NOTE_MAX).ok()?;
    let mut lines = std::str::from_utf8(&text).ok()?.lines().map(str::trim);
    let commit = lines.next()?;
    let etag = lines.next()?;
    (is_commit(commit) && is_etag(etag)).then(|| (commit.to_owned(), etag.to_owned()))
}

/// Reads the commit and the hashes from the notes that `hf download --local-dir` leaves.
pub(super) fn claim_of_notes(dir: &DiskPlace, paths: &[String]) -> Claim {
    let mut claim = Claim::default();
    let mut commits = BTreeSet::new();
    for path in paths {
        let Some((commit, etag)) = note(dir, path) else { continue };
        claim.hashes.insert(path.clone(), ContentHash::of_name(&etag));
        commits.insert(commit);
    }
    if commits.len() == 1
        && let Some(commit) = commits.first()
    {
        claim.commit.clone_from(commit);
        claim.tree = dir.join(format!("{NOTES}/trees/{commit}.json")).read_tree().ok().flatten();
    }
    // The list knows the kind of each hash, and the content of a file that a client has named by its pointer.
    for listed in claim.tree.iter().flat_map(|tree| &tree.files) {
        claim.hashes.entry(listed.path.clone()).and_modify(|hash| hash.clone_from(&listed.hash));
    }
    claim
}

impl Claim {
    pub(super) fn confirms(&self, path: &str, content: &FoundContent) -> bool {
        self.hashes.get(path).is_some_and(|claimed| content.etag.as_ref() == Some(&claimed.name))
    }
}
