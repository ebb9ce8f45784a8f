//! The rules of the cache. Each question has one pure function, which the endpoint, the gateway, the workers
//! and all commands call.
//!
//! ```text
//! readers   Who may read this repository, after this change?   Readers::after
//! imported  Who may read what this import brings?              Restriction::readers_for
//! entry     Do the rules of the site allow this?               Rules
//! keep      May this commit go?                                keep_reason
//! payer     Whose quota does this content count for?           payer
//! names     What does this revision mean?                      Meaning::of
//! ```

pub(crate) mod entry;
pub(crate) mod imported;
pub(crate) mod keep;
pub(crate) mod names;
pub(crate) mod payer;
pub(crate) mod planted;
pub(crate) mod readers;
