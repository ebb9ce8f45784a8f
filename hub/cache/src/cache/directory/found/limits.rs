//! Finds out from the paths of a commit that a repository could not hold it.

use super::FoundRepo;
use crate::cache::directory::invalid;
use hfcache_layout::paths::{ADDITION_MAX, TREE_MAX};
use std::collections::BTreeSet;
use std::io::Result;

/// The bytes of a small file in a list of files besides its path, and those that a large one takes in addition.
const ENTRY: u64 = 72;
const LARGE_ENTRY: u64 = 108;
/// The bytes of a blob with its stamp in the description of an import.
const STAMP: u64 = 256;

/// Fails if a list of these files would be too large, and otherwise returns about how large. Only asks which files are
/// stored as large ones if that decides it.
pub(super) fn require_listable<'a>(
    paths: impl Iterator<Item = &'a str> + Clone,
    is_large: impl Fn(&str) -> bool,
) -> Result<u64> {
    let quoted = |path| serde_json::to_string(path).map_or(0, |json| json.len() as u64);
    let files = paths.clone().count() as u64;
    let mut bytes: u64 = paths.clone().map(|path| quoted(path) + ENTRY).sum();
    if bytes <= TREE_MAX && bytes + files * LARGE_ENTRY > TREE_MAX {
        bytes += paths.filter(|path| is_large(path)).count() as u64 * LARGE_ENTRY;
    }
    if bytes <= TREE_MAX {
        return Ok(bytes);
    }
    Err(invalid(format!(
        "the list of its {files} files would be larger than the limit of {} MiB for a commit; import its directories \
         one by one, or pack the files into archives",
        TREE_MAX >> 20
    )))
}

impl FoundRepo {
    /// Fails if a cache exceeds a limit. A folder was checked before it was read.
    pub fn require_within_limits(&self) -> Result<()> {
        let (mut longest, mut blobs) = (0, BTreeSet::new());
        for found in self.commits.iter().filter(|found| !self.is_folder && !found.files.is_empty()) {
            let contents =
                found.files.iter().filter_map(|(path, content)| Some((path, content.as_ref().ok()?)));
            blobs.extend(contents.clone().map(|(_, content)| content.inode));
            let large =
                contents.filter(|(_, content)| content.etag.as_ref().is_none_or(|etag| etag.len() > 40));
            let large: BTreeSet<&str> = large.map(|(path, _)| path.as_str()).collect();
            let paths = found.files.iter().map(|(path, _)| path.as_str());
            longest = longest.max(require_listable(paths, |path| large.contains(path))?);
        }
        if 3 * longest + STAMP * blobs.len() as u64 <= ADDITION_MAX {
            return Ok(());
        }
        Err(invalid(format!(
            "the description of its {} files would be larger than the limit of {} MiB for an import",
            blobs.len(),
            ADDITION_MAX >> 20
        )))
    }
}
