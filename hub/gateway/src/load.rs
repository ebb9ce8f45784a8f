//! Gets a file: this one of this commit, for this user. The endpoint, the mount, pins and repairs all come here.
//!
//! ```text
//! published  what the mount asks about the cache       lost    marks and repairs lost files
//! promised   lets a job wait at the lock of a blob     absent  gets a file that is only known by its inode
//! sources    finds bytes elsewhere in the cluster      lists   asks which files a commit has
//! lacking    brings what a pin or `warm` needs         remembered  a small table in memory, whose entries age
//! shown      what snapshots show of their lists        clients  tells downloading from looking
//! sight      a commit as one viewer sees it            settings  holds weights back until their settings are here
//! batches    fetches small files ahead
//! ```

mod absent;
mod batches;
mod clients;
mod lacking;
mod lists;
pub(crate) mod lost;
mod promised;
pub(crate) mod published;
mod remembered;
pub mod settings;
pub(crate) mod shown;
mod sight;
mod sources;

use crate::ahead::downloads::Demands;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::message::WantedFile;
use crate::gateway::relay::Relay;
use crate::gateway::retry::Retry;
use crate::gateway::{Asker, FileRequest, GatewayClient};
use hfcache_base::Error;
use hfcache_cache::access::policy::AccessPolicy;
use hfcache_cache::accounts::AccountNames;
use hfcache_cache::budget::Budgets;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::cluster::{Blob, ExistingRepo};
use hfcache_cache::permits::ReadPermit;
use hfcache_cache::space::CacheSpace;
use hfcache_cache::wanted::recorder::Recorder;
use hfcache_layout::rules::entry::Forbidden;
use hfcache_layout::tree::RepoFile;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

/// Gets files from the cache, from elsewhere in the cluster, or through a gateway.
pub struct FileLoader {
    /// The cache as root sees it.
    pub store: Store,
    pub client: Option<Arc<GatewayClient>>,
    space: Option<Arc<CacheSpace>>,
    accounts: Arc<dyn AccountNames>,
    /// How long a job waits for a download that makes no progress.
    timeout: Duration,
    pub demands: Demands,
    pub wanted: Arc<Recorder>,
    pub budgets: Budgets,
    users: absent::Users,
    runs: batches::Runs,
    promises: promised::Promises,
    clients: clients::Clients,
    noted_weights: settings::NotedWeights,
}

/// Where a file is.
pub enum FileLocation {
    Here(Blob, ReadPermit),
    Upstream(Relay),
}

/// Who wants a file. That decides what is fetched ahead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Consumer {
    /// A program that opens paths, and sees all names anyway.
    Program,
    /// A client that downloads. It may read its whole folder afterwards, so that should get few other names.
    Client,
    /// `hfcache pull`, which has said which files it wants.
    Pull,
}

/// Why somebody does not get a file.
pub enum LoadError {
    /// The commit certainly has no such file.
    NoSuchFile,
    /// Nobody knows whether the commit has it.
    Unknown,
    /// The commit has it, but nothing can bring it.
    NoSource(Box<RepoFile>),
    /// The download of the file has failed.
    NotStored(DownloadError),
    /// The upstream Hub has not said which file is meant.
    Unanswered(DownloadError),
    Forbidden(Forbidden),
    Cluster(Error),
}

impl From<Error> for LoadError {
    fn from(error: Error) -> Self {
        Self::Cluster(error)
    }
}

impl From<Forbidden> for LoadError {
    fn from(reason: Forbidden) -> Self {
        Self::Forbidden(reason)
    }
}

impl FileLoader {
    pub fn new(
        store: Store,
        client: Option<Arc<GatewayClient>>,
        space: Option<Arc<CacheSpace>>,
        accounts: Arc<dyn AccountNames>,
        timeout: Duration,
    ) -> Self {
        Self {
            wanted: Recorder::new(store.clone(), Arc::clone(store.files.clock())),
            store,
            client,
            space,
            accounts,
            timeout,
            demands: Demands::new(),
            budgets: Budgets::default(),
            users: absent::Users::default(),
            runs: batches::Runs::default(),
            promises: promised::Promises::default(),
            clients: clients::Clients::default(),
            noted_weights: settings::NotedWeights::default(),
        }
    }

    /// The client for the gateways; `None` if the cluster has none, so that waiting is of no use.
    pub async fn gateways(&self) -> Option<&Arc<GatewayClient>> {
        let gateways = self.client.as_ref()?;
        gateways.exist().await.then_some(gateways)
    }

    /// Whether a download could start now, as far as this node knows.
    pub async fn is_hub_reachable(&self) -> bool {
        let Some(gateways) = &self.client else { return false };
        !self.store.files.is_in_outage() && gateways.upstream_failure().is_none() && gateways.any().await
    }

    /// Waits until a file is in the cache, or until the first fault. Tells `retry` about the progress.
    pub async fn get(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        asker: &Asker,
        consumer: Consumer,
        retry: &mut Retry,
    ) -> Result<FileLocation, LoadError> {
        let located = match self.stored_if_open(repo, commit, path).await? {
            Some(here) => here,
            None => {
                Box::pin(self.await_batch(repo, commit, path, asker, consumer)).await?;
                self.locate(repo, commit, path, asker).await?
            }
        };
        let relay = match located {
            FileLocation::Upstream(relay) => relay,
            here @ FileLocation::Here(..) => {
                self.demands.renew(&repo.id, commit, path);
                return Ok(here);
            }
        };
        let demand = self.demands.add(&relay).await?;
        let copying = demand.copy(&relay.wanted.file);
        self.download(&relay, retry).await.map_err(LoadError::NotStored)?;
        copying.catch_up(self.store.files.clock()).await;
        // It may have been withdrawn during the download.
        let access_policy = &self.store.access_policy().await?;
        let removed = || DownloadError::new(Cause::CommitRemoved, "it was removed from the cache meanwhile");
        self.stored(access_policy, repo, commit, path).await?.ok_or_else(|| LoadError::NotStored(removed()))
    }

    /// Finds a file in the cluster, or else says how a gateway can get it. Fails if it is withdrawn.
    pub async fn locate(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        asker: &Asker,
    ) -> Result<FileLocation, LoadError> {
        if let Some(here) = self.stored_if_open(repo, commit, path).await? {
            return Ok(here);
        }
        let access_policy = &self.store.access_policy().await?;
        Box::pin(self.learn_hashes(repo, commit, path, asker)).await?;
        // A node that may not change the cache leaves this to a gateway.
        let files = &self.store.files;
        let recovered = files.unless_outage(Box::pin(self.recover(access_policy, repo, commit, path))).await;
        if matches!(recovered, Some(Ok(true)))
            && let Some(here) = self.stored(access_policy, repo, commit, path).await?
        {
            return Ok(here);
        }
        let in_place = Box::pin(self.in_place(access_policy, repo, commit, path, asker)).await;
        let (file, is_upload) = match in_place {
            Ok(Some(relay)) => return Ok(FileLocation::Upstream(relay)),
            // While a directory hangs, the Hub may have the file.
            Err(error) if !self.may_be_on_hub(repo, commit).await? => return Err(error),
            _ => self.listed_file(repo, commit, path, asker).await?,
        };
        let permit = access_policy.let_out(&repo.id, path, file.etag())?;
        let cluster = self.store.repo(&repo.id);
        if let Some(Ok(true)) = files.unless_outage(cluster.writer().link_if_here(commit, &file)).await
            && let Some(here) = self.stored(access_policy, repo, commit, path).await?
        {
            cluster.branches().advance(commit).await?;
            return Ok(here);
        }
        match self.gateways().await {
            Some(gateways) if !is_upload => {
                Ok(FileLocation::Upstream(self.relay(gateways, repo, commit, &file, asker, permit)))
            }
            _ => Err(match recovered {
                Some(Err(error)) if error.kind().is_full() => error.into(),
                _ => LoadError::NoSource(Box::new(file)),
            }),
        }
    }

    async fn stored_if_open(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
    ) -> Result<Option<FileLocation>, LoadError> {
        let access_policy = &self.store.access_policy().await?;
        access_policy.require_open(&repo.id, &Value::Null)?;
        self.stored(access_policy, repo, commit, path).await
    }

    async fn stored(
        &self,
        access_policy: &AccessPolicy,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
    ) -> Result<Option<FileLocation>, LoadError> {
        let Some(blob) = repo.file(commit, path).await? else { return Ok(None) };
        let permit = self.store.let_file_out(access_policy, &repo.id, path, &blob).await??;
        if blob.attr.size > 0 {
            // Another commit may have brought it back. This only decides what listings show.
            let marked = self.store.absence().mark_stored(&repo.id, commit);
            let _may_fail = self.store.files.unless_outage(marked).await;
        }
        Ok(Some(FileLocation::Here(blob, permit)))
    }

    fn relay(
        &self,
        gateways: &Arc<GatewayClient>,
        repo: &ExistingRepo,
        commit: &str,
        file: &RepoFile,
        asker: &Asker,
        permit: ReadPermit,
    ) -> Relay {
        let wanted = FileRequest {
            requester: asker.requester,
            file: WantedFile::new(&repo.id, commit, file),
            token: asker.token.clone(),
            holder: None,
        };
        Relay { gateways: Arc::clone(gateways), store: self.store.clone(), wanted, permit }
    }
}
