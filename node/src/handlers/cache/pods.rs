//! The pins with which pods keep the commits that they have as volumes.

use crate::handlers::prelude::*;
use hfcache_layout::{PinningPod, RepoId};
use std::collections::BTreeSet;

/// Replaces the pins of a machine.
#[derive(Serialize, Deserialize)]
pub struct SetPodPins {
    pub machine: String,
    /// `None` means all repositories.
    pub only: Option<RepoId>,
    /// The repositories and commits that pods use.
    pub uses: Vec<(RepoId, String, PinningPod)>,
}

impl AdminRequest for SetPodPins {
    const OP: &str = "pod-pins";
    type Reply = ();

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<()> {
        let managed_writer = node.authorized_writer()?;
        progress.during(managed_writer.set_pod_pins(&self.machine, self.only.as_ref(), &self.uses)).await
    }
}

#[derive(Serialize, Deserialize)]
pub struct GetPinningMachines {}

impl AdminRequest for GetPinningMachines {
    const OP: &str = "pinning-machines";
    type Reply = BTreeSet<String>;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<BTreeSet<String>> {
        progress.during(node.managed_writer()?.pinning_machines()).await
    }
}
