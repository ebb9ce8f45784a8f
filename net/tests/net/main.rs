//! Real nodes on loopback.

mod access;
mod cable;
mod calls;
mod harness;
mod light;
mod lost_connection;
