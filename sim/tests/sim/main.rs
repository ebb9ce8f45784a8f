//! The simulator itself.

mod crowd;
mod disk;
mod link;
mod notes;
mod seeds;
mod sessions;
