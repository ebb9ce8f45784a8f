//! Chunk stores of several nodes in one process.

mod compression;
mod copies;
mod deleting;
mod disks;
mod galois;
mod golden;
mod harness;
mod pass_on;
mod put_get;
mod scale;
mod upkeep;
mod wire;
