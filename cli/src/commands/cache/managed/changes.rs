//! Asks the node to change a managed cache, to which commands may not write.

use crate::commands::client::Client;
use hfcache_base::InodeId;
use hfcache_cache::{ImportGuard, ImportOutcome, ImportSink, MirrorNode};
use hfcache_layout::mirror::{MirrorChange, MirrorEntry, MirrorOutcome, MirrorPage};
use hfcache_layout::{HubVisibility, RepoId, Restriction};
use hfcache_node::admin::AdminRequest;
use hfcache_node::admin::client::RequestError;
use hfcache_node::handlers::cache::changes::{Action, Adopt, OpenInbox, Restrict};
use hfcache_node::handlers::cache::mirror::{ChangeMirror, GetMirrorWay, ListMirror, OpenMirrorStaging};
use hfcache_node::handlers::cache::on_repo::{OnRepo, RepoRequest};
use hfcache_node::handlers::cache::questions::{GetHubVisibility, GetStoredName};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The node that has mounted a managed cache.
#[derive(Clone)]
pub struct ManagedCache {
    pub client: Client,
    pub path: PathBuf,
}

impl ManagedCache {
    pub fn ask<R: RepoRequest>(&self, repo: &RepoId, request: R) -> anyhow::Result<R::Reply> {
        self.client.ask(OnRepo::new(repo, request))
    }

    /// Fails if the node is too old for this command. An import would take its refusals for a silent Hub, and go on.
    pub fn require_recent_node(&self, repo: &RepoId) -> io::Result<()> {
        match self.client.ask_json(OnRepo::new(repo, GetStoredName), |_| ()) {
            Err(RequestError::Refused(e)) if e.kind == "Version" => Err(io::Error::other(e.message)),
            _ => Ok(()),
        }
    }

    /// The top of the mount.
    pub fn mount(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    fn ask_io<R: RepoRequest>(&self, repo: &RepoId, request: R) -> io::Result<R::Reply> {
        self.call(OnRepo::new(repo, request))
    }

    fn call<R: AdminRequest>(&self, request: R) -> io::Result<R::Reply> {
        self.client.ask(request).map_err(|e| match e.downcast_ref() {
            Some(RequestError::Unreachable(reason)) => {
                io::Error::new(io::ErrorKind::NotConnected, reason.clone())
            }
            _ => io::Error::other(format!("{e:#}")),
        })
    }
}

/// Asks a node what the upstream Hub says about names.
pub struct HubQuestions {
    node: ManagedCache,
    /// Why the Hub has not answered. No further question is sent, because each would wait just as long.
    failure: OnceLock<HubVisibility>,
}

impl HubQuestions {
    pub const fn new(node: ManagedCache) -> Self {
        Self { node, failure: OnceLock::new() }
    }

    /// `None` without a gateway.
    pub fn ask(&self, id: &RepoId) -> Option<HubVisibility> {
        let answer = self.failure.get().cloned().or_else(|| match self.node.ask(id, GetHubVisibility) {
            Ok(answer) => answer,
            Err(error) => Some(HubVisibility::Unanswered(format!("{error:#}"))),
        })?;
        if matches!(answer, HubVisibility::Unanswered(_)) {
            self.failure.get_or_init(|| answer.clone());
        }
        Some(answer)
    }
}

impl ImportGuard for ManagedCache {
    fn stored_name(&self, repo: &RepoId) -> Option<RepoId> {
        self.ask(repo, GetStoredName).ok()
    }

    fn restrict(&self, repo: &RepoId, restriction: &Restriction) -> io::Result<String> {
        self.ask_io(repo, Restrict(restriction.clone()))
    }
}

impl ImportSink for ManagedCache {
    fn open(&self, repo: &RepoId) -> io::Result<PathBuf> {
        Ok(self.path.join(self.ask_io(repo, OpenInbox)?))
    }

    fn reserve(&self, repo: &RepoId, bytes: u64) -> io::Result<()> {
        self.ask_io(repo, Action::Reserve(bytes)).map(drop)
    }

    fn deliver(&self, repo: &RepoId) -> io::Result<ImportOutcome> {
        self.ask_io(repo, Adopt)
    }
}

impl MirrorNode for ManagedCache {
    fn way(&self, path: &str) -> io::Result<Vec<MirrorEntry>> {
        self.call(GetMirrorWay { path: path.to_owned() })
    }

    fn list(&self, dirs: Vec<InodeId>, cookie: u64) -> io::Result<MirrorPage> {
        Ok(serde_json::from_str(&self.call(ListMirror { dirs, cookie })?)?)
    }

    fn open_staging(&self, top: &str) -> io::Result<PathBuf> {
        Ok(self.mount().join(self.call(OpenMirrorStaging { top: top.to_owned() })?))
    }

    fn change(&self, top: &str, changes: Vec<MirrorChange>) -> io::Result<Vec<MirrorOutcome>> {
        self.call(ChangeMirror { top: top.to_owned(), changes })
    }
}
