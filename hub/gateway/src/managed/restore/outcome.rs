//! What a restore reports.

use hfcache_layout::repo_id::RepoId;

pub(super) const NO_SPACE: &str = "the cache has no space for it; make room, and repeat the command";
pub(super) const LOST: &str = "it was deleted from the trash while this command ran";

/// What has come back, or would.
#[derive(Debug, Default)]
pub struct RestoredRepo {
    /// The number of files and links.
    pub files: u64,
    pub directories: u64,
    pub bytes: u64,
    /// What could not come back, by its path in the cache, and why.
    pub failed: Vec<(String, String)>,
    /// The repositories of which nothing may come back, and why.
    pub refused: Vec<(RepoId, String)>,
}

impl RestoredRepo {
    pub(super) fn add(&mut self, other: Self) {
        self.files += other.files;
        self.directories += other.directories;
        self.bytes += other.bytes;
        self.failed.extend(other.failed);
    }
}
