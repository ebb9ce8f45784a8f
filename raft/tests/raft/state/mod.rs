//! The replicated state: what `apply` makes of operations. One program, because each takes long to link.

mod data;
mod delegations;
mod errors;
mod index;
mod local_locks;
mod locks;
mod model;
mod payers;
mod presence;
mod quota;
mod rights;
mod sessions;
mod share;
mod support;
mod trash;
mod usage;
mod versions;
mod xattr;
