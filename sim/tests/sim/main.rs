//! The simulator itself.

mod crowd;
mod disk;
mod notes;
mod seeds;
mod sessions;
