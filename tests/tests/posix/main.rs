//! The mount behaves like a local file system, also between nodes.

mod appends_and_holes;
mod conformance;
mod delegations;
mod differential;
mod file_data;
mod followers;
mod fsx;
mod holes;
mod large_dir;
mod lmdb;
mod locks;
mod log_entries;
mod names;
mod nested_mounts;
mod passthrough;
mod read_times;
mod sqlite;
mod write_back;
mod xattr;
