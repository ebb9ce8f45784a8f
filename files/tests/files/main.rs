//! Open files on an in-memory cluster.

mod damage;
mod data_and_names;
mod faults;
mod follow;
mod huggingface;
mod passthrough;
mod random;
mod read_ahead;
mod write_back;
mod xattr;
