//! A harness for tests with real `hfcache` processes and real mounts. It can kill, stop, disconnect and
//! restart nodes, and leaves nothing behind, even if a test panics or is aborted.
//!
//! A test starts with a [`Cluster`]. All cluster tests of a user on one machine take turns (see
//! [`lab::Lab`]), so that they don't disturb each other's timing or ports.
//!
//! This is test code: everything panics on failure, with a message that says what it was doing.

pub mod agent;
pub mod binary;
pub mod checks;
pub mod cluster;
pub mod conformance;
pub mod day;
pub mod differential;
pub mod held;
pub mod hf;
pub mod http;
pub mod lab;
mod manual;
pub mod measure;
mod monitors;
mod needs;
pub mod node;
pub mod pattern;
pub mod site;
pub mod sys;
pub mod upload;
pub mod wait;

pub use agent::Agent;
pub use browser::Browser;
pub use checks::{Check, Checks, two};
pub use cluster::Cluster;
pub use held::Held;
pub use hfcache_base::seeded_rng::SeededRng;
pub use lab::{Lab, janitor};
pub use machine::Machine;
pub use manual::{help, page, procedure, released};
pub use monitors::{browser, prometheus};
pub use needs::{Need, record_skip};
pub use node::Node;
pub use page::Page;
pub use procedure::Procedure;
pub use prometheus::Prometheus;
pub use site::{ansible, certificates, debian, machine, netns};
pub use sys::{listing, mounts, wall_clock, xattr};
pub use wait::{eventually, within};
