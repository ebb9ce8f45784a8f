//! Commands that create, run, change and remove nodes.

pub mod allow;
pub mod config;
pub mod disk;
pub mod drain;
pub mod hold;
pub mod init;
pub mod join;
pub mod leave;
pub mod ls;
pub mod maintenance;
pub mod recover;
pub mod rejoin;
pub mod remove;
pub mod rotate_key;
pub mod run;
pub mod settle;
pub mod suspend;
pub mod token;
