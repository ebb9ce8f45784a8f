//! The mirror in a backup (docs/formats/bundle.md). Its files are blobs like those of repositories.
//!
//! ```text
//! pages    the listing of its entries, and how to read their content
//! save     adds the mirror of a cluster to a run of a backup
//! restore  brings it back into a cluster
//! unpack   writes it to an ordinary directory
//! ```

pub(crate) mod pages;
pub(crate) mod restore;
pub(crate) mod save;
mod unpack;
