//! The simulator itself.

mod disk;
mod notes;
mod seeds;
