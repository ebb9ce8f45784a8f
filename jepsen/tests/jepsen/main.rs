//! Histories of real clusters under faults.

mod locks;
mod register;
