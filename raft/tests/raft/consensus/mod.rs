//! The consensus: real Raft nodes on a network that tests can cut. One program, because each takes long to
//! link.

mod absent;
mod accidents;
mod backup;
mod cluster;
mod compare;
mod continues;
mod deleted;
mod fenced_reads;
mod harness;
mod index;
mod light;
mod light_delegations;
mod parity;
mod recover;
mod restart;
mod rights;
mod rollback;
mod settled;
mod suite;
mod versions;
