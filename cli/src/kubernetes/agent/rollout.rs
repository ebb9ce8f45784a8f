//! When a new pod may restart the node of its machine. Kubernetes may start new pods on several machines at
//! once, so they take turns through a conditional update of the Secret.

use super::secrets::{self, JoinSecret};
use crate::kubernetes::api::Api;
use crate::kubernetes::keeper::try_lock_handover;
use crate::kubernetes::local::LocalNode;
use crate::kubernetes::probe;
use anyhow::{Context, Result, bail};
use hfcache_node::health::spare;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(1);
/// How many checks in a row must agree, because a node that is back needs a moment to count what it lacks.
const LOOKS: u32 = 3;
/// How long a turn lasts. By its end, the node whose turn it is has stopped, and the status tells the rest.
const TURN_SECONDS: u64 = 120;

#[derive(Clone)]
pub struct Rollout {
    pub api: Api,
    pub node: LocalNode,
    pub machine: String,
    pub mount: PathBuf,
    /// `false` for light members, and with `storage.forceRollout`.
    pub waits_for_cluster: bool,
}

impl Rollout {
    /// Returns the lock against a change of the keeper, or `None` if no node runs here.
    pub async fn wait_for_turn(&self) -> Option<File> {
        let mut good_looks = 0;
        while self.node.data.in_use() == Some(true) {
            match self.try_turn(good_looks + 1 >= LOOKS).await {
                Ok(Some(handover)) => return Some(handover),
                Ok(None) => good_looks += 1,
                Err(e) => {
                    good_looks = 0;
                    probe::report(Some(&format!("the rollout waits: {e:#}")));
                }
            }
            sleep(INTERVAL).await;
        }
        None
    }

    async fn try_turn(&self, is_last_look: bool) -> Result<Option<File>> {
        let lock = || try_lock_handover(&self.mount)?.context("the keeper of this machine is being replaced");
        if !self.waits_for_cluster {
            return lock().map(Some);
        }
        // Before the status, so that the update fails if another node was restarted in between.
        let mut secret = JoinSecret::read(&self.api, secrets::STORAGE).await?;
        if let Some(reason) = self.objection(&secret).await? {
            bail!("{reason}. See `hfcache status`; `storage.forceRollout` of the chart goes on anyway");
        }
        if !is_last_look {
            return Ok(None);
        }
        let handover = lock()?;
        let turn = format!("{} {}", self.machine, jiff::Timestamp::now().as_second());
        secret.set(&self.api, &[(secrets::RESTARTING, &turn)]).await?;
        Ok(Some(handover))
    }

    async fn objection(&self, secret: &JoinSecret) -> Result<Option<String>> {
        if let Some(other) = restarting(secret).filter(|machine| *machine != self.machine) {
            return Ok(Some(format!("{other} is restarting")));
        }
        let cordoned = self.api.cordoned().await?;
        let status = self.node.status().await?;
        let mut others = status.nodes.iter().filter(|node| node.counts() && node.id != status.node);
        let drained = others.find_map(|node| cordoned.get(&node.name));
        let drained = drained.map(|machine| format!("{machine} is cordoned, so it may be switched off"));
        Ok(spare::objection(&status, Some(status.node)).or(drained))
    }

    /// Lets the startup probe pass once this pod's own node runs. After a handover, it also has to catch up.
    pub async fn finish(self, handover: Option<File>) {
        let had_turn = handover.is_some() && self.waits_for_cluster;
        while !self.node.is_serving().await {
            sleep(INTERVAL).await;
        }
        drop(handover);
        while had_turn && let Err(e) = self.end_turn().await {
            probe::report(Some(&format!("the node has restarted, but {e:#}")));
            sleep(INTERVAL).await;
        }
        probe::report(None);
    }

    async fn end_turn(&self) -> Result<()> {
        let status = self.node.status().await?;
        let own = status.nodes.iter().find(|node| node.id == status.node).context("it is no member")?;
        if let Some(reason) = spare::shortfall(&status, own) {
            bail!(reason);
        }
        let mut secret = JoinSecret::read(&self.api, secrets::STORAGE).await?;
        if restarting(&secret).is_some_and(|machine| machine == self.machine) {
            secret.set(&self.api, &[(secrets::RESTARTING, "")]).await?;
        }
        Ok(())
    }
}

fn restarting(secret: &JoinSecret) -> Option<String> {
    let turn = secret.get(secrets::RESTARTING)?;
    let (machine, since) = turn.split_once(' ')?;
    let age = jiff::Timestamp::now().as_second().abs_diff(since.parse().ok()?);
    (age < TURN_SECONDS).then(|| machine.to_owned())
}
