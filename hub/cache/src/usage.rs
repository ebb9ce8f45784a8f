//! Counts who has loaded what. See ADR 0029.
//!
//! ```text
//! record     keeps what a node has seen until it is stored
//! commits    finds the commits of the files that were opened
//! tally      joins names, commits and files into one row for each job and commit
//! job_names  the names that batch systems have for a job
//! report     adds rows up
//! private    what private caches would have downloaded
//! archive    stores sheets, by day
//! sheet      rows as they are stored and sent
//! ```

mod archive;
mod commits;
pub(crate) mod job_names;
mod private;
pub mod record;
pub(crate) mod report;
pub(crate) mod sheet;
mod tally;
