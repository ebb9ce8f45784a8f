//! Reads ahead by model: from the upstream Hub into the cluster, and from there into the local copies. See
//! ADR 0025.

pub(crate) mod copies;
pub(crate) mod downloads;
pub(crate) mod pattern;
pub(crate) mod sets;
