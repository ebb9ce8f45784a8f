//! Real nodes on loopback.

mod access;
mod calls;
mod harness;
mod lost_connection;
