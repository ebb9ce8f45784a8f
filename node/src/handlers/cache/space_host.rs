//! Does for the account of space what needs a whole node.

use crate::running::RunningNode;
use crate::running::call::{Question, ask_for};
use crate::running::orders::Order;
use async_trait::async_trait;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_cache::{CacheSpace, ClusterCache, SpaceHost, SpaceOptions};
use hfcache_gateway::{DOWNLOAD_TIMEOUT, GatewayClient};
use hfcache_layout::{Offer, Replacement, RepoId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

pub struct NodeSpaceHost(Weak<RunningNode>);

impl NodeSpaceHost {
    /// Gives a node its account, once it has mounted.
    pub fn open(node: &Arc<RunningNode>, cache: &ClusterCache) -> Arc<CacheSpace> {
        let options = SpaceOptions {
            node: node.net.me(),
            meta: node.meta.clone(),
            chunks: node.store.clone(),
            clock: node.clock.clone(),
            host: Arc::new(Self(Arc::downgrade(node))),
            timeout: node.config.hub.timeout().unwrap_or(DOWNLOAD_TIMEOUT),
        };
        Arc::clone(node.cache_space.get_or_init(|| CacheSpace::new(cache, options)))
    }

    fn node(&self) -> Result<Arc<RunningNode>> {
        self.0.upgrade().ok_or_else(|| Kind::Canceled.into())
    }

    fn gateways(&self) -> Option<Arc<GatewayClient>> {
        self.0.upgrade()?.hub.get()?.gateways.clone()
    }

    /// Has a node that may change the cache record a use.
    async fn ask_writer(&self, request: &Question) -> Result<()> {
        let node = self.node()?;
        for other in node.cache_writers() {
            match ask_for::<serde_json::Value>(node.net.as_ref(), other, request, RECORD_TIMEOUT).await {
                Ok(_) => return Ok(()),
                Err(error) => tracing::debug!(node = %other, %error, "record a use"),
            }
        }
        Err(Error::new(Kind::Busy, "no node records the use of models for this one"))
    }
}

#[async_trait]
impl SpaceHost for NodeSpaceHost {
    fn may_change(&self) -> bool {
        self.node().is_ok_and(|node| node.may_change_cache())
    }

    fn is_storage_away(&self) -> bool {
        self.node().is_ok_and(|node| !node.silent_storage_nodes().is_empty())
    }

    async fn record_use_elsewhere(&self, repo: &RepoId, commit: &str) -> Result<()> {
        self.ask_writer(&Question::RecordUse { repo: repo.clone(), commit: commit.to_owned() }).await
    }

    async fn record_directory_use_elsewhere(&self, file: InodeId) -> Result<()> {
        self.ask_writer(&Question::RecordDirectoryUse(file)).await
    }

    fn note_used_commit(&self, repo: &RepoId, commit: &str) {
        if let Some(gateways) = self.gateways() {
            gateways.note_used_commit(repo, commit);
        }
    }

    fn note_used_directory(&self, dir: InodeId) {
        if let Some(gateways) = self.gateways() {
            gateways.note_used_directory(dir);
        }
    }

    async fn ordered(&self) -> Result<BTreeSet<InodeId>> {
        let node = self.node()?;
        let orders = node.meta.read_known(|view| Order::all(view)).await?;
        Ok(orders.into_iter().map(|order| order.dir).collect())
    }

    async fn has_gateway(&self) -> bool {
        let Some(gateways) = self.gateways() else { return false };
        gateways.exist().await
    }

    async fn offer(&self, repo: &RepoId, commit: &str) -> Result<Offer> {
        self.gateways().ok_or(Kind::Unavailable)?.offer(repo, commit).await
    }

    async fn is_in_place(&self, repo: &RepoId, commit: &str) -> Result<bool> {
        self.gateways().ok_or(Kind::Unavailable)?.is_in_place(repo, commit).await
    }

    async fn is_file_in_place(&self, file: InodeId) -> Result<bool> {
        self.gateways().ok_or(Kind::Unavailable)?.is_file_in_place(file).await
    }

    async fn remove(
        &self,
        repo: &RepoId,
        victims: &BTreeMap<String, Replacement>,
    ) -> Result<BTreeSet<String>> {
        self.node()?.authorized_writer()?.evict(repo, victims).await
    }
}
