//! Injects faults into a real cluster while clients use it, records everything they do, and checks the
//! history. As in Jepsen, a run counts only if its faults happened and its clients made progress.
//!
//! - [`history`]: operations and results, also as EDN for Knossos and Elle
//! - [`check`]: whether a history of registers is linearizable; exact and fast, because every value is
//!   written once
//! - [`register`]: registers in the file system, and their clients
//! - [`counter`]: a counter under a lock, and its clients
//! - [`nemesis`]: kills, pauses and disconnects nodes, and repairs everything again

pub mod check;
pub mod counter;
pub mod history;
pub mod nemesis;
pub mod random;
pub mod register;
