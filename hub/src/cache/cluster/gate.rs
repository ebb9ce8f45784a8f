//! Repositories whose owners decide who may read them. The directory is closed, and its access control list
//! names the readers, so the mount and the endpoint of every node enforce it, whatever their version.

use super::gated::ALL;
use super::store::Store;
use hfcache_base::access::is_private;
use hfcache_base::acl::{ACCESS, Acl};
use hfcache_base::meta::{Attr, Share};
use hfcache_base::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const GATE: &[u8] = b"trusted.hfcache.gate";

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Approval {
    /// Whoever asks is accepted.
    Auto,
    Manual,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum AccessStatus {
    Pending,
    Accepted,
    Rejected,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RepoGate {
    pub(crate) approval: Approval,
    /// Then only the owners may read, and nobody can ask.
    pub(crate) private: bool,
    pub(crate) owners: BTreeSet<u32>,
    /// Its members are owners, too.
    pub(crate) group: u32,
    /// By user, with the time of the last change in nanoseconds.
    pub(crate) requests: BTreeMap<u32, (AccessStatus, i64)>,
}

impl RepoGate {
    fn admits(&self, uid: u32) -> bool {
        let is_accepted = matches!(self.requests.get(&uid), Some((AccessStatus::Accepted, _)));
        self.owners.contains(&uid) || is_accepted && !self.private
    }
}

/// All changes need the lock for commits, and can be repeated if they were interrupted.
impl Store {
    /// `None` also if somebody has given the directory other permissions since.
    pub(crate) async fn gate(&self, dir: &Attr) -> Result<Option<RepoGate>> {
        if !is_private(dir) {
            return Ok(None);
        }
        Ok(self.recorded_gate(dir).await?.filter(|gate| gate.group == dir.gid))
    }

    async fn recorded_gate(&self, dir: &Attr) -> Result<Option<RepoGate>> {
        Ok(self.files.xattr(dir.ino, GATE).await?.and_then(|json| serde_json::from_slice(&json).ok()))
    }

    /// Creates or changes a gate. Its owners have access all the time.
    pub(crate) async fn set_gate(&self, dir: &Attr, gate: &RepoGate) -> Result<()> {
        let is_new = self.gate(dir).await?.is_none();
        if is_new {
            self.remove_gate(dir).await?;
        }
        let dir = &self.files.attr(dir.ino).await?.attr;
        let is_managed = !self.policy().await?.users_write();
        // Nobody has more access than the record says: they lose it before, and get it afterwards.
        let listed = self.listed_users(dir).await?;
        for uid in listed.iter().filter(|uid| !gate.admits(**uid)) {
            self.change_acl(dir, ACCESS, *uid, None, is_managed).await?;
        }
        let json =
            serde_json::to_vec(gate).map_err(|e| Error::new(Kind::Internal, "encode gate").with_source(e))?;
        self.files.set_xattr(dir.ino, GATE, &json).await?;
        let known = gate.owners.iter().chain(gate.requests.keys());
        for uid in known.filter(|uid| gate.admits(**uid) && !listed.contains(uid)) {
            if is_managed {
                // The directory itself decides who gets to what is in it.
                self.change_acl(dir, ACCESS, *uid, Some(ALL), true).await?;
            } else {
                self.open_to(dir, *uid).await?;
            }
        }
        if is_new {
            self.share(dir, Share { group: Some(gate.group) }).await?;
        }
        self.files.fsync_names(dir.ino).await
    }

    /// Leaves the decision to the mode and the group of the directory.
    pub(crate) async fn remove_gate(&self, dir: &Attr) -> Result<()> {
        if self.recorded_gate(dir).await?.is_none() {
            return Ok(());
        }
        let mode = self.files.attr(dir.ino).await?.attr.mode;
        self.files.set_xattr(dir.ino, ACCESS, &Acl::of_mode(mode).to_bytes()).await?;
        self.files.set_xattr(dir.ino, GATE, b"null").await
    }
}
