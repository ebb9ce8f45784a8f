//! Keeps a node from starting after its cluster was recovered without it.

use super::{DataDir, json_file};
use anyhow::{Context, Result, bail};
use hfcache_base::NodeId;
use hfcache_base::meta::Timestamp;
use hfcache_net::{Identity, NewerMember};
use serde::{Deserialize, Serialize};

/// The newer generation that this node has met.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Superseded {
    pub generation: u64,
    pub by: NodeId,
}

/// How far a copy of the metadata has come. A node keeps that of the last recovery, for those that rejoin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateSummary {
    pub generation: u64,
    /// The index of the copy's last entry in the log.
    pub index: u64,
    pub time: Timestamp,
    pub inodes: u64,
    pub bytes: u64,
}

impl StateSummary {
    pub fn of_recovery(data: &DataDir) -> Option<Self> {
        json_file::read(&data.recovery(), "").ok().flatten()
    }

    pub fn save(&self, data: &DataDir) -> Result<()> {
        data.write_atomic(&data.recovery(), &serde_json::to_vec(self)?, 0o644)
    }

    /// Whether it has later changes of files. The last entries of any log are about sessions and leaders.
    pub const fn is_ahead_of(&self, other: &Self) -> bool {
        self.index > other.index && (self.inodes != other.inodes || self.bytes != other.bytes)
    }
}

impl Superseded {
    pub fn load(data: &DataDir) -> Result<Option<Self>> {
        json_file::read(&data.superseded(), "delete it and start this node again")
    }

    fn explain(self, data: &DataDir) -> String {
        let Self { generation, by } = self;
        let dir = data.path().display();
        let is_light = Identity::load(&data.identity()).is_ok_and(|identity| identity.node().is_light());
        let way_back = if is_light {
            format!(
                "A recovery removes all light members. To use this machine again, save its hfcache.toml, empty \
                 {dir}, and repeat its `hfcache node join` with a new token."
            )
        } else {
            format!(
                "To bring this node back, run:\n  hfcache node rejoin --data {dir}\n\
                 It keeps the stored data of this node but replaces its metadata: changes that only this node has are lost. \
                 If it has newer files, the command says so and asks first."
            )
        };
        format!(
            "the cluster lost its majority and was recovered without this node: {by} belongs to generation \
             {generation}, this node to an older one.\n{way_back}\n\
             If the recovery was a mistake, stop {by} for good and keep its disks. Then delete {} and start this node again.",
            data.superseded().display()
        )
    }
}

/// Records for later starts that this node has met a newer generation, and returns the error message.
pub fn record_superseded(data: &DataDir, newer: NewerMember) -> String {
    let superseded = Superseded { generation: newer.generation, by: newer.node };
    let noted = serde_json::to_vec(&superseded).context("encode");
    if let Err(e) = noted.and_then(|text| data.write_atomic(&data.superseded(), &text, 0o644)) {
        tracing::warn!(error = format!("{e:#}"), "record that the cluster was recovered without this node");
    }
    superseded.explain(data)
}

/// Fails if this node has met a newer generation. Otherwise, the old voters could form the old cluster again.
pub fn refuse_superseded(data: &DataDir) -> Result<()> {
    match Superseded::load(data)? {
        Some(superseded) => bail!(superseded.explain(data)),
        None => Ok(()),
    }
}
