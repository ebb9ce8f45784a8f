//! The kernel protocol, and the file system above it, on real mounts.

mod cluster;
mod decoding;
mod files;
mod locks;
mod memory;
mod mounting;
mod names;
mod speed;
mod threads;
mod xattr;
