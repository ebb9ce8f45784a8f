//! The simulator itself.

mod crowd;
mod disk;
mod link;
mod handover;
mod seeds;
mod sessions;
