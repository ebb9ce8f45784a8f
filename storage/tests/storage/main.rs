//! Chunk stores of several nodes in one process.

mod compression;
mod deleting;
mod disks;
mod galois;
mod golden;
mod harness;
mod copies;
mod pass_on;
mod put_get;
mod scale;
mod upkeep;
mod wire;
