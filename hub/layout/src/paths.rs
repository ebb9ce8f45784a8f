//! Where everything is in a cache, and how large it may be. All Hugging Face clients share the first part:
//!
//! ```text
//! models--NAMESPACE--NAME/
//!     refs/BRANCH                     a commit
//!     snapshots/COMMIT/PATH           a link to a blob
//!     blobs/ETAG                      a file, named by its sha256 (LFS) or git id
//!     trees/COMMIT.json               all files of a commit, whether they are here or not
//!     .no_exist/COMMIT/PATH           marks a file that does not exist
//! .locks/models--NAMESPACE--NAME/ETAG.lock
//! ```
//!
//! docs/formats/cache.md describes what hfcache adds.

use super::etag::is_etag;
use super::repo_id::RepoId;
use crate::etag::git_oid;

/// The directory of the cache in the mount.
pub const HUB: &str = "hub";

// In the cache.
pub const LOCKS: &str = ".locks";
pub const GATEWAY_LOCKS: &str = ".locks/gateways";
pub const EVICTION_LOCK: &str = ".locks/eviction.lock";
/// Where clients share blobs between repositories.
pub const SHARED_BLOBS: &str = "blobs";
pub const WANTED: &str = ".wanted";
/// The attribute of a link whose name the Hub has redirected. A link without it may be a person's alias.
pub const REDIRECT: &[u8] = b"trusted.hfcache.redirect";
pub use hfcache_base::seam::views::NOTES;
/// The record of use. This name and the next seven are in [`NOTES`], which only root may enter and which the
/// mount does not list.
pub const USAGE: &str = ".usage";
pub const WITHDRAWN: &str = ".withdrawn";
pub const PIN_ENDS: &str = ".pin-ends";
pub const PUBLISHERS: &str = ".publishers";
/// What imports have seen in the directories of the site.
pub const SOURCES: &str = ".sources";
/// The directory with a file for each of these sources that no longer has all its files.
pub const CHANGED_SOURCES: &str = ".changed-sources";
/// The directory with a link for each hash in the mirror, whose target is an inode number.
pub const MIRRORED: &str = ".mirrored";
/// In [`NOTES`], it has a file for each directory outside of the cache that eviction may take.
pub const DIRECTORY_USES: &str = ".directories";
/// The directory with a file for each lost file, named by its inode number.
pub const LOST: &str = ".lost";
pub const LOST_LOCK: &str = ".locks/lost.lock";
/// The settings of a managed cache.
pub const MANAGED: &str = ".managed";
/// One cache for each user, through which imports reach a managed cache.
pub const INBOXES: &str = ".incoming";
/// Repositories get such a name before they are removed.
pub const REMOVED_PREFIX: &str = ".removed-";
/// Repositories have a name with this prefix until they have their first commit.
pub const STAGED_PREFIX: &str = ".new-";

// In a repository.
pub const REFS: &str = "refs";
pub const SNAPSHOTS: &str = "snapshots";
pub const BLOBS: &str = "blobs";
pub const TREES: &str = "trees";
pub const NO_EXIST: &str = ".no_exist";
/// Commits as plain files, which are hard links to blobs.
pub const FOLDERS: &str = "folders";
/// What the Hub has said about commits without a list.
pub const ANSWERS: &str = ".answers";
pub const PINS: &str = ".pins";
pub const ORIGINS: &str = ".origins";
pub const PULLS: &str = ".pulls";
/// All branches and tags that it had on the Hub.
pub const PUBLISHED_REFS: &str = ".published-refs.json";
/// Commits to which branches move as soon as their files are here.
pub const UPSTREAM: &str = ".upstream";
/// Why they do not.
pub const BEHIND: &str = ".behind";
/// Snapshots wait here until their content is removed. If that is interrupted, the next removal continues.
pub const REMOVED: &str = ".removed";
pub const DAMAGED: &str = ".damaged";
/// What was uploaded but not completed, by day.
pub const UNFINISHED: &str = ".uploads";
/// The file in an inbox that names the commits and branches that its blobs belong to.
pub const ADDITION: &str = "addition.json";

/// Ends the name of a file that is being written. Clients use it, too.
pub const INCOMPLETE: &str = ".incomplete";
/// Ends the name of a blob that a gateway downloads, or can continue.
pub const RESUMABLE: &str = ".gateway.incomplete";
/// The ending of the name of a file in the trash that has the bytes of an evicted blob.
pub const EVICTED: &str = ".evicted";
/// Ends the name of a blob that is being imported.
pub const IMPORTING: &str = ".import.incomplete";

/// Largest list of files, with about 300,000 of them.
pub const TREE_MAX: u64 = 64 << 20;
/// Largest description of an import. It has the path of each file up to four times.
pub const ADDITION_MAX: u64 = 4 * TREE_MAX;
/// Largest list of branches and tags, with about 50,000 of them.
pub const PUBLISHED_REFS_MAX: u64 = 4 << 20;
/// Largest branch, origin or other record.
pub const RECORD_MAX: u64 = 64 << 10;
/// Largest stored answer of the Hub. A description names many files.
pub const ANSWER_MAX: u64 = 16 << 20;
/// Most stored answers for one commit.
pub const ANSWERS_MAX: usize = 1_000;
/// Most files of a commit, and most entries of a directory.
pub const FILES_MAX: usize = 1_000_000;
/// Most links to follow from a snapshot to a file.
pub const LINKS_MAX: usize = 3;

/// The locks of a repository. Whoever needs several takes them in this order.
#[derive(Clone, Copy, Debug)]
pub enum RepoLock<'a> {
    /// Somebody withdraws the repository, or undoes that.
    Withdrawal,
    /// An import writes blobs. It owns all files that end in [`IMPORTING`].
    Import,
    /// A gateway downloads this blob, for whichever repository.
    Download(&'a str),
    /// A client downloads this blob through the mount.
    Client(&'a str),
    /// Somebody adds or removes commits, or changes branches or pins.
    Commit,
}

/// Paths from the directory of the cache.
impl RepoId {
    /// What a user has asked for in vain.
    pub fn wanted_path(&self, uid: u32) -> String {
        format!("{WANTED}/{}/{uid}.json", self.directory())
    }

    pub fn path(&self, below: &str) -> String {
        format!("{}/{below}", self.directory())
    }

    pub fn blob_path(&self, etag: &str) -> String {
        self.path(&format!("{BLOBS}/{etag}"))
    }

    pub fn ref_path(&self, name: &str) -> String {
        self.path(&format!("{REFS}/{name}"))
    }

    pub fn behind_path(&self, name: &str) -> String {
        self.path(&format!("{BEHIND}/{name}"))
    }

    pub fn upstream_path(&self, name: &str) -> String {
        self.path(&format!("{UPSTREAM}/{name}"))
    }

    pub fn snapshot_path(&self, commit: &str) -> String {
        self.path(&format!("{SNAPSHOTS}/{commit}"))
    }

    pub fn file_path(&self, commit: &str, path: &str) -> String {
        format!("{}/{path}", self.snapshot_path(commit))
    }

    /// `name` is a commit, or comes from [`folder_name`].
    pub fn folder_path(&self, name: &str) -> String {
        self.path(&format!("{FOLDERS}/{name}"))
    }

    /// Where a folder is while it is made or removed.
    pub fn folder_draft_path(&self, name: &str) -> String {
        self.path(&format!("{FOLDERS}/.{name}{INCOMPLETE}"))
    }

    pub fn tree_path(&self, commit: &str) -> String {
        self.path(&format!("{TREES}/{commit}.json"))
    }

    pub fn no_exist_path(&self, commit: &str) -> String {
        self.path(&format!("{NO_EXIST}/{commit}"))
    }

    pub fn answers_path(&self, commit: &str) -> String {
        self.path(&format!("{ANSWERS}/{commit}"))
    }

    pub fn origin_path(&self, commit: &str) -> String {
        self.path(&format!("{ORIGINS}/{commit}.json"))
    }

    pub fn locks_path(&self) -> String {
        format!("{LOCKS}/{}", self.directory())
    }

    pub fn lock_path(&self, lock: RepoLock<'_>) -> String {
        match lock {
            RepoLock::Withdrawal => format!("{}/withdrawal.lock", self.locks_path()),
            RepoLock::Import => format!("{}/import.lock", self.locks_path()),
            RepoLock::Download(etag) => format!("{GATEWAY_LOCKS}/{etag}.lock"),
            RepoLock::Client(etag) => format!("{}/{etag}.lock", self.locks_path()),
            RepoLock::Commit => format!("{}/commit.lock", self.locks_path()),
        }
    }
}

/// What the link at this path of a snapshot contains.
pub fn link_target(path: &str, etag: &str) -> String {
    format!("{}{BLOBS}/{etag}", "../".repeat(path.split('/').count() + 1))
}

/// The blob that a link in a snapshot leads to.
pub fn blob_of_link(target: &str) -> Option<String> {
    Some(split_last(target).1).filter(|etag| is_etag(etag)).map(str::to_owned)
}

/// The directory of a path, which is empty at the top, and its last name.
pub fn split_last(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// The path of another name in the same directory.
pub fn beside(path: &str, name: &str) -> String {
    format!("{}{name}", &path[..path.len() - split_last(path).1.len()])
}

/// Where the link at this path leads. `None` if the target is absolute, because mount points differ, or
/// outside of the cache.
pub fn follow(link: &str, target: &str) -> Option<String> {
    if target.is_empty() || target.starts_with('/') {
        return None;
    }
    let mut path: Vec<&str> = link.split('/').collect();
    path.pop();
    for name in target.split('/') {
        match name {
            "" | "." => {}
            ".." => drop(path.pop()?),
            name => path.push(name),
        }
    }
    Some(path.join("/"))
}

/// The folder of a commit, or of a selection: a `1` or `0` for each of its files, in the order of their
/// paths.
pub fn folder_name(commit: &str, marks: Option<&str>) -> String {
    marks.map_or_else(|| commit.to_owned(), |marks| format!("{commit}-{}", git_oid(marks.as_bytes())))
}

pub fn commit_of_folder(name: &str) -> &str {
    name.split_once('-').map_or(name, |(commit, _)| commit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_followed_within_the_cache() {
        let link = "models--a/snapshots/c0/onnx/model";
        assert_eq!(follow(link, &link_target("onnx/model", "e1")).as_deref(), Some("models--a/blobs/e1"));
        assert_eq!(follow("models--a/blobs/e1", "../../blobs/e1/e1ff").as_deref(), Some("blobs/e1/e1ff"));
        assert_eq!(follow(link, "./x//y").as_deref(), Some("models--a/snapshots/c0/onnx/x/y"));
        for target in ["", "/etc/passwd", "../../../../../secret"] {
            assert_eq!(follow(link, target), None, "{target}");
        }
    }
}
