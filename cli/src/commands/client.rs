//! The options with which a command chooses its node, and how it prints the replies.

use super::terminal::{print, print_json};
use anyhow::{Context, Result};
use clap::Args;
use clap::builder::{PathBufValueParser, TypedValueParser};
use hfcache_layout::{HUB, RepoAt};
use hfcache_node::admin::AdminRequest;
use hfcache_node::admin::client::{REPLY_TIMEOUT, RequestError, ask, parse};
use hfcache_node::data::DataDir;
use hfcache_node::data::registry::{self, RegisteredNode};
use hfcache_node::handlers::diagnose::status::IsLeader;
use indicatif::ProgressBar;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A node that runs answers the simplest request much sooner, also if it is busy.
const FROZEN_AFTER: Duration = Duration::from_secs(15);

/// Fails if a node accepts requests but answers none. Using its mount would then hang, beyond the reach of signals.
pub fn require_awake(data: &DataDir) -> Result<(), RequestError> {
    let began = Instant::now();
    if ask(data, IsLeader {}, FROZEN_AFTER, |_| ()).is_ok() || began.elapsed() < FROZEN_AFTER {
        return Ok(());
    }
    Err(RequestError::Unreachable(format!(
        "the node has not answered for {} seconds; its process may be stopped or hang. Restart it",
        FROZEN_AFTER.as_secs()
    )))
}

/// Options of all commands that ask a running node.
#[derive(Clone, Debug, Args)]
pub struct Client {
    /// Data directory or mount point of the node [default: that of the running node]
    #[arg(long, visible_alias = "mount", value_name = "DIR", value_parser = data_directory())]
    pub data: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Takes the mount point of a running node for its data directory.
fn data_directory() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|dir| {
        let absolute = std::path::absolute(&dir).ok();
        let node = registry::all_running().into_iter().find(|node| Some(&node.mount) == absolute.as_ref());
        node.map_or(dir, |node| node.data)
    })
}

/// The option `--data` of commands that use the cache or the Hub endpoint of a node.
#[derive(Clone, Debug, Args)]
pub struct NodeChoice {
    /// Data directory or mount point of the node [default: that of the running node]
    #[arg(long, visible_alias = "mount", value_name = "DIR", value_parser = data_directory())]
    pub data: Option<PathBuf>,
}

impl NodeChoice {
    /// Users cannot read the configuration of a node, but what it has registered.
    pub fn running(&self) -> Result<RegisteredNode> {
        let Some(data) = &self.data else { return registry::only() };
        let is_it = |node: &RegisteredNode| {
            node.data == *data
                || data
                    .canonicalize()
                    .is_ok_and(|data| node.data.canonicalize().is_ok_and(|other| other == data))
        };
        let found = registry::all_running().into_iter().find(is_it);
        found.with_context(|| {
            format!("{} is neither the data directory nor the mount point of a running node", data.display())
        })
    }

    pub fn cache(&self) -> Result<PathBuf> {
        match self.data {
            Some(_) => self.running(),
            None if registry::running().is_empty() => {
                let reason = "no running node found on this machine; start it or use --cache DIR";
                Err(hfcache_node::admin::client::RequestError::Unreachable(reason.into()).into())
            }
            None => registry::only(),
        }
        .map(|node| node.mount.join(HUB))
    }
}

impl Client {
    pub fn data_dir(&self) -> Result<DataDir> {
        registry::resolve(self.data.as_deref())
    }

    /// The mount point of the node.
    pub fn mount(&self) -> Result<PathBuf, RequestError> {
        let node = NodeChoice { data: self.data.clone() }.running();
        node.map(|node| node.mount).map_err(|e| RequestError::Unreachable(format!("{e:#}")))
    }

    /// Chooses the node in whose mount an absolute path is, unless the user has chosen one.
    pub fn choose_by_path(&mut self, path: &Path) {
        if self.data.is_none() {
            let node = registry::all_running().into_iter().find(|node| path.starts_with(&node.mount));
            self.data = node.map(|node| node.data);
        }
    }

    /// Takes a name such as `org/name` for the directory of that repository, unless it is a path in the mount.
    pub fn path_or_repo(&self, typed: &Path) -> PathBuf {
        let repo = || {
            let RepoAt { id, .. } = typed.to_str()?.parse().ok()?;
            let mount = self.mount().ok()?;
            let here = std::env::current_dir().ok()?;
            let is_path = here.join(typed).starts_with(&mount) || typed.symlink_metadata().is_ok();
            (typed.is_relative() && !is_path).then(|| mount.join(HUB).join(id.directory()))
        };
        repo().unwrap_or_else(|| typed.to_owned())
    }

    pub fn ask<R: AdminRequest>(&self, request: R) -> Result<R::Reply> {
        parse(self.ask_json(request, |_| ())?)
    }

    /// Returns the reply as it was sent, so that `--json` includes the fields of a newer node.
    pub fn ask_json<R: AdminRequest>(
        &self,
        request: R,
        progress: impl FnMut(Value),
    ) -> Result<Value, RequestError> {
        let data = self.data_dir().map_err(|e| RequestError::Unreachable(format!("{e:#}")))?;
        ask(&data, request, REPLY_TIMEOUT, progress)
    }

    /// Sends a request and prints the reply, formatted by `text` unless JSON is wanted.
    pub fn show<R: AdminRequest>(&self, request: R, text: impl FnOnce(R::Reply) -> String) -> Result<u8> {
        self.print(self.ask_json(request, |_| ())?, text).map(|()| 0)
    }

    /// Like [`Client::ask_json`]. `update` moves the bar for each report of the right kind.
    pub fn ask_with<R: AdminRequest, P: DeserializeOwned>(
        &self,
        request: R,
        bar: &ProgressBar,
        update: impl Fn(P),
    ) -> Result<Value> {
        let reply = self.ask_json(request, |progress| {
            if let Ok(progress) = parse(progress) {
                update(progress);
            }
        });
        bar.finish_and_clear();
        Ok(reply?)
    }

    /// Prints a reply, formatted by `text` unless JSON is wanted.
    pub fn print<T: DeserializeOwned>(&self, reply: Value, text: impl FnOnce(T) -> String) -> Result<()> {
        if self.json { print_json(&reply) } else { print(text(parse(reply)?)) }
    }
}
