//! Checks a managed cache against a model of what it promises.
//!
//! ```text
//! search     runs many histories, and shrinks one that fails
//! histories  makes random histories
//! play       plays one history against the model and a site
//! real       a site of real processes, with the real client
//! sim        a site on the simulator's machines
//! site       what the model needs from a real cache
//! mock_hub   the upstream Hub, in memory
//! listing    finds out what a repository has
//! spec       the model: start reading here
//! steps      what a history consists of
//! ```

pub mod histories;
pub mod listing;
pub mod mock_hub;
pub mod play;
pub mod real;
pub mod search;
pub mod sim;
pub mod site;
pub mod spec;
pub mod steps;
