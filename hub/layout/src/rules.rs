//! The rules of the cache. Each question has one pure function, which the endpoint, the gateway, the workers
//! and all commands call.
//!
//! ```text
//! readers   Who may read this repository, after this change?   Readers::after
//! imported  Who may read what this import brings?              Restriction::readers_for
//! entry     Do the rules of the site allow this?               Rules
//! patterns  What does this typed list mean?                    PatternList::parse
//! keep      May this commit go?                                keep_reason
//! derived   Has a library made all of this directory?          Derived::has_made
//! payer     Whose quota does this content count for?           payer
//! names     What does this revision mean?                      Meaning::of
//! ```

pub mod derived;
pub mod entry;
pub mod imported;
pub mod keep;
pub mod names;
pub mod patterns;
pub mod payer;
pub mod planted;
pub mod readers;
