//! The simulator itself.

mod crowd;
mod disk;
mod handover;
mod link;
mod seeds;
mod sessions;
