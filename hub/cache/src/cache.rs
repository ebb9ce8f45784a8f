//! Reads and changes a cache. The rules and the order of steps are the same wherever it is: [`repo::Repo`]
//! has them, and reaches the files through [`io::CacheIo`]. A node uses its own files (`cluster`), and
//! commands use a directory (`directory`).

pub mod add;
pub mod branches;
pub mod cluster;
pub(crate) mod commit_records;
pub mod content_check;
pub mod directory;
pub mod history;
pub mod inspect;
pub mod io;
mod names;
pub mod pins;
pub mod policy;
pub mod published_refs;
pub mod pulls;
mod readers;
pub mod records;
pub(crate) mod remove;
pub mod repo;
pub(crate) mod scan;
pub(crate) mod summary;
#[cfg(test)]
mod tests;
