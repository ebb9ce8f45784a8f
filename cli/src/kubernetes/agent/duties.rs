//! What an administrator would do otherwise. The agent beside the leader of the cluster does it for all.

use super::drains;
use super::members::{self, Members};
use super::secrets::{self, JoinSecret};
use super::warmups::{self, Warmups};
use crate::kubernetes::api::Api;
use crate::kubernetes::local::LocalNode;
use anyhow::{Result, bail};
use hfcache_net::Identity;
use hfcache_node::handlers::diagnose::status::{GetStatus, IsLeader};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(5);

pub async fn run(api: Api, node: LocalNode, name: String, rules: PathBuf) {
    let mut members = Members::default();
    let mut warmups = Warmups::new(node.clone(), rules);
    let mut errors = BTreeMap::new();
    let mut note = |duty: &'static str, result: Result<()>| {
        let error = result.err().map(|e| format!("{e:#}"));
        if let (before, Some(error)) = (errors.insert(duty, error.clone()).flatten(), error)
            && before.as_ref() != Some(&error)
        {
            tracing::warn!(error, "{duty}");
        }
    };
    let mut is_registered = false;
    loop {
        let signed_in = sign_in(&api, &node, &name).await;
        let is_leader = signed_in.is_ok() && node.ask(IsLeader {}).await.is_ok_and(|is_leader| is_leader);
        note("enter this node in the Secret", signed_in);
        if !is_registered {
            let registered = register(&api, &node).await;
            is_registered = registered.is_ok();
            note("update the objects of the chart", registered);
        }
        if is_leader {
            let looked = node.ask(GetStatus::default()).await;
            if let Ok(status) = &looked {
                note("renew the join tokens", members::renew_tokens(&api, &node, status).await);
                note("scale the sentinels", drains::scale_sentinels(&api, status).await);
                note("let a broken machine be drained", drains::release_broken(&api, status).await);
                note("forget deleted machines", members.forget_deleted(&api, &node, &status.nodes).await);
            }
            note("get the status", looked.map(drop));
            note("warm", warmups.reconcile(&api).await);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn register(api: &Api, node: &LocalNode) -> Result<()> {
    secrets::record_cluster(api, &Identity::load(&node.data.identity())?.cluster().to_string()).await?;
    warmups::upgrade_definition(api).await
}

/// Says that there is a cluster, and that this member belongs to the chart.
async fn sign_in(api: &Api, node: &LocalNode, name: &str) -> Result<()> {
    let identity = Identity::load(&node.data.identity())?;
    let cluster = identity.cluster().to_string();
    let member = secrets::member(identity.node());
    let mut secret = JoinSecret::read(api, secrets::STORAGE).await?;
    match secret.get(secrets::CLUSTER) {
        Some(other) if other != cluster => {
            bail!("this machine has data of cluster {cluster}, but the others belong to {other}")
        }
        Some(_) if secret.get(&member).is_some() => Ok(()),
        _ => secret.set(api, &[(secrets::CLUSTER, &cluster), (&member, name)]).await,
    }
}
