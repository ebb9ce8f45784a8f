//! Asks the node to change a managed cache, to which commands may not write.

use crate::commands::client::Client;
use hfcache_cache::{ImportGuard, ImportOutcome, ImportSink};
use hfcache_layout::{RepoId, Restriction};
use hfcache_node::admin::client::RequestError;
use hfcache_node::handlers::cache::changes::{Action, CacheChanged, ChangeRepo};
use hfcache_node::handlers::cache::questions::{AskCache, CacheAnswer, CacheQuestion};
use std::io;
use std::path::PathBuf;

/// The node that has mounted a managed cache.
#[derive(Clone)]
pub struct ManagedCache {
    pub client: Client,
    pub path: PathBuf,
}

impl ManagedCache {
    pub fn ask(&self, repo: &RepoId, action: Action) -> anyhow::Result<CacheChanged> {
        self.client.ask(ChangeRepo { repo: repo.clone(), action, user: None })
    }

    pub fn look_up(&self, question: CacheQuestion) -> anyhow::Result<CacheAnswer> {
        self.client.ask(AskCache { question, user: None })
    }

    fn ask_io(&self, repo: &RepoId, action: Action) -> io::Result<CacheChanged> {
        self.ask(repo, action).map_err(|e| match e.downcast_ref() {
            Some(RequestError::Unreachable(reason)) => {
                io::Error::new(io::ErrorKind::NotConnected, reason.clone())
            }
            _ => io::Error::other(format!("{e:#}")),
        })
    }
}

impl ImportGuard for ManagedCache {
    fn stored_name(&self, repo: &RepoId) -> Option<RepoId> {
        self.look_up(CacheQuestion::StoredName(repo.clone())).ok()?.stored_name
    }

    fn restrict(&self, repo: &RepoId, restriction: &Restriction) -> io::Result<String> {
        Ok(self.ask_io(repo, Action::Restrict(restriction.clone()))?.readers)
    }
}

impl ImportSink for ManagedCache {
    fn open(&self, repo: &RepoId) -> io::Result<PathBuf> {
        Ok(self.path.join(self.ask_io(repo, Action::OpenInbox)?.inbox))
    }

    fn reserve(&self, repo: &RepoId, bytes: u64) -> io::Result<()> {
        self.ask_io(repo, Action::Reserve(bytes)).map(drop)
    }

    fn deliver(&self, repo: &RepoId) -> io::Result<ImportOutcome> {
        Ok(self.ask_io(repo, Action::Adopt)?.delivered)
    }
}
