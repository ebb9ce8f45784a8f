//! The layout in which the cluster map is stored while a log from before cluster version 4 is replayed.

use hfcache_base::{Epoch, Node, NodeId, versioned};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The cluster map without the versions of its members.
#[derive(Serialize, Deserialize)]
pub(crate) struct UnversionedMap {
    pub epoch: Epoch,
    pub nodes: BTreeMap<NodeId, Node>,
    pub table: Vec<Vec<NodeId>>,
}

versioned!(3: UnversionedMap);
