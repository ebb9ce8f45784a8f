//! The state machine by itself, and with consensus between nodes in one process.

mod consensus;
mod state;
