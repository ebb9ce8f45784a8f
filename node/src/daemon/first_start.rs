//! What the first node of a cluster does when it starts for the first time.

use crate::data::config::Config;
use crate::data::{DataDir, json_file};
use crate::handlers::space::share;
use crate::hub;
use anyhow::{Context, Result};
use hfcache_base::meta::{Op, Token};
use hfcache_base::seam::Meta;
use hfcache_cache::ClusterCache;
use hfcache_gateway::ManagedWriter;
use hfcache_layout::ManagedSettings;
use hfcache_net::Identity;
use hfcache_raft::consensus::Consensus;
use std::sync::Arc;

/// Creates the cluster at the first start of its first node. Repeated after a crash until the token is
/// registered.
pub async fn start_cluster(
    consensus: &Consensus,
    data: &DataDir,
    config: &Config,
    identity: &Identity,
) -> Result<()> {
    if !data.first_token().exists() {
        return Ok(());
    }
    let add = Op::AddNode {
        name: config.name.clone(),
        addr: config.listen,
        domain: config.domain.clone(),
        storage: config.storage,
        key: identity.key().hash(),
        token: None,
    };
    if consensus.had_state() {
        consensus.commit_for_cluster(add).await.context("create cluster")?;
    } else {
        consensus.initialize(add).await?;
    }
    let advice = "create a new token with `hfcache token create`";
    let token = json_file::read::<Token>(&data.first_token(), advice).unwrap_or_else(|e| {
        tracing::warn!(error = format!("{e:#}"), "lost the first join token");
        None
    });
    if let Some(token) = token {
        consensus.commit_for_cluster(Op::CreateToken(token)).await.context("create the first token")?;
    }
    data.remove(&data.first_token())?;
    tracing::info!("created cluster");
    Ok(())
}

/// Creates the default directories and turns on the trash, at the first start of a cluster.
pub async fn set_up_cluster(meta: &dyn Meta, data: &DataDir) -> Result<()> {
    if data.first_directories().exists() {
        share::create_caches(meta, data.first_managed().exists())
            .await
            .context("create the default directories")?;
        data.remove(&data.first_directories())?;
    }
    let advice = "delete it and run `hfcache trash retention` again";
    if let Some(retention) = json_file::read(&data.first_trash(), advice)? {
        meta.commit(Op::SetTrash { retention }).await.context("set the trash retention")?;
        data.remove(&data.first_trash())?;
    }
    Ok(())
}

/// Makes the cache of a new cluster a managed one, before anybody can use it.
pub async fn set_up_managed(cache: &ClusterCache, data: &DataDir) -> Result<()> {
    if data.first_managed().exists() {
        let managed_writer = ManagedWriter::new(cache, Arc::new(hub::Names(Arc::default())));
        managed_writer.put_settings(&ManagedSettings::default()).await.context("set up the managed cache")?;
        data.remove(&data.first_managed())?;
    }
    Ok(())
}
