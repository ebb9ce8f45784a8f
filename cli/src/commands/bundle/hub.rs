//! The Hub as `hfcache bundle create` reaches it: at `HF_ENDPOINT`, and with the user's own token.

use crate::commands::cache::own_token;
use crate::commands::prelude::*;
use hfcache_base::seam::Clock;
use hfcache_bundle::Downloader;
use hfcache_cache::PlainCache;
use hfcache_gateway::UpstreamOptions;
use hfcache_layout::tree::Tree;
use hfcache_layout::{RepoId, Visibility};
use hfcache_node::mount::environment;
use hfcache_node::system::RealClock;
use std::cell::OnceCell;
use std::sync::Arc;
use tokio::runtime::Runtime;

/// Downloads go to this cache.
pub fn connect(cache: &PlainCache) -> Result<(Runtime, Downloader)> {
    let url = std::env::var("HF_ENDPOINT").unwrap_or_else(|_| "https://huggingface.co".into());
    let options = UpstreamOptions { url: url.into(), token: own_token(), ..UpstreamOptions::default() };
    let clock: Arc<dyn Clock> = Arc::new(RealClock);
    Ok((Runtime::new()?, Downloader::new(options, cache.clone(), &clock)?))
}

/// Asks the Hub what a cache does not say about its repositories, and only connects for the first question.
#[derive(Default)]
pub struct HubQuestions {
    connection: OnceCell<Result<(Runtime, Downloader)>>,
    /// Why the Hub has not answered. No further question is sent, because each would wait just as long.
    failure: OnceCell<String>,
}

/// Whether the user has forbidden to ask the Hub.
pub fn is_offline() -> bool {
    std::env::var("HF_HUB_OFFLINE").is_ok_and(|value| environment::is_true(&value))
}

impl HubQuestions {
    /// See [`Downloader::visibility`].
    pub fn visibility(&self, id: &RepoId, commit: Option<&str>) -> Option<Visibility> {
        self.ask(async |hub| hub.visibility(id, commit).await).flatten()
    }

    /// See [`Downloader::list`]. Tells the user why there is none.
    pub fn list(&self, id: &RepoId, commit: &str) -> Option<Tree> {
        let answer = self.ask(async |hub| hub.list(id, commit).await)?;
        answer.inspect_err(|error| note(&escape(&format!("get the list of files of {id}: {error}")))).ok()
    }

    fn ask<T>(&self, question: impl AsyncFnOnce(&Downloader) -> hfcache_base::Result<T>) -> Option<T> {
        if self.failure.get().is_some() {
            return None;
        }
        self.try_ask(question).map_err(|error| self.failure.set(error.to_string())).ok()
    }

    fn try_ask<T>(&self, question: impl AsyncFnOnce(&Downloader) -> hfcache_base::Result<T>) -> Result<T> {
        if is_offline() {
            bail!("HF_HUB_OFFLINE is set");
        }
        // Questions store nothing, so they need no cache.
        match self.connection.get_or_init(|| connect(&PlainCache::new(PathBuf::new()))) {
            Ok((runtime, hub)) => Ok(runtime.block_on(question(hub))?),
            Err(error) => bail!("{error}"),
        }
    }

    /// Tells the user about so many repositories for which there is no answer.
    pub fn note_unknown(&self, unknown: u64) {
        if unknown > 0 {
            let reason = self.failure.get().map(|reason| format!(" ({reason})")).unwrap_or_default();
            note(&format!(
                "the Hub has not said who may read {}{reason}; unless a gateway can ask for that, an import only \
                 lets everybody in with --public",
                count(unknown, "repository", "repositories")
            ));
        }
    }
}
