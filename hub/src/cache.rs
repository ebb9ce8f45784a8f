//! Reads and changes a cache. The rules and the order of steps are the same wherever it is: [`repo::Repo`]
//! has them, and reaches the files through [`io::CacheIo`]. A node uses its own files (`cluster`), and
//! commands use a directory (`directory`).

pub(crate) mod add;
pub(crate) mod branches;
pub(crate) mod cluster;
pub(crate) mod commit_records;
pub(crate) mod content_check;
pub(crate) mod directory;
pub(crate) mod evict;
pub(crate) mod history;
pub(crate) mod inspect;
pub(crate) mod io;
mod names;
pub(crate) mod pins;
pub(crate) mod policy;
pub(crate) mod published_refs;
pub(crate) mod pulls;
mod readers;
pub(crate) mod records;
pub(crate) mod remove;
pub(crate) mod repo;
pub(crate) mod scan;
pub(crate) mod summary;
#[cfg(test)]
mod tests;
