//! Keeps the mirror of a tree, from the side of a command (docs/adr/0033-an-import-is-a-mirror.md).
//!
//! ```text
//! source  reads a tree of the site
//! sync    lists the mirror, and changes it through a node
//! ```

pub mod source;
pub mod sync;
