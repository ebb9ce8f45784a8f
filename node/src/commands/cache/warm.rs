//! `hfcache warm`.

use super::{Patterns, note, progress_bar, require_commit, select};
use crate::admin::client::{Client, parse};
use crate::admin::{AdminRequest, Progress};
use crate::data::config::Config;
use crate::data::registry;
use crate::running::RunningNode;
use crate::running::call::FilePart;
use crate::running::member_names::find;
use crate::running::read_ahead;
use crate::terminal::{print, print_json};
use crate::units::{bytes, count};
use anyhow::{Context, bail};
use clap::Args;
use futures::{StreamExt, stream};
use hfcache_base::access::User;
use hfcache_base::{Error, InodeId, Kind, NodeId, Result};
use hfcache_files::turn_of;
use hfcache_hub::HUB;
use hfcache_hub::{PlainCache, RepoAt};
use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Parts that a node reads at a time.
const PARTS_AT_ONCE: usize = 4;
/// Each node reads the parts in its own order, so that each is among the first for some and passes them on. So many may overtake one.
const PARTS_SPREAD: u64 = 7;
/// Most nodes that read at a time. They pass the data on to each other, so many hardly take longer than a few.
const NODES_AT_ONCE: usize = 1_024;
/// Names that mean every node.
const ALL: &str = "all";

#[derive(Debug, Args)]
#[command(
    after_help = "Nodes copy a file to their own disk when they read it for the first time. This command does so in advance. Copies \
    that nobody uses are deleted when their space is needed; `hfcache pin` keeps them. `hfcache ls --copies` shows who has one.\n\n\
    The repositories must be in the cluster; `hfcache pull` downloads them.\n\n\
    EXAMPLES:\n  \
    hfcache warm org/model                           on this node\n  \
    hfcache warm org/model@v1.0 --nodes node1,node2 --include '*.safetensors'\n  \
    hfcache warm org/model datasets/org/rows --nodes all"
)]
pub struct WarmCommand {
    /// Repositories: org/name, datasets/org/name, with @REVISION for a branch, tag or commit
    #[arg(value_name = "REPO", required = true)]
    repos: Vec<RepoAt>,
    /// Names or IDs of nodes, or `all` [default: this node]
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    nodes: Vec<String>,
    #[command(flatten)]
    patterns: Patterns,
    /// Print nothing unless something fails
    #[arg(long, short, conflicts_with = "json")]
    quiet: bool,
    #[command(flatten)]
    client: Client,
}

impl WarmCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        let files = self.files()?;
        let size: u64 = files.values().sum();
        let bar = if self.quiet || self.client.json {
            ProgressBar::hidden()
        } else {
            progress_bar(size, "copying")?
        };
        let request = Warm { files: files.into_iter().collect(), nodes: self.nodes.clone() };
        let reply = self.client.ask_json(request, |progress| {
            if let Ok(now) = parse::<WarmProgress>(progress) {
                bar.set_length(now.of);
                bar.set_position(now.done);
            }
        });
        bar.finish_and_clear();
        let reply = reply?;
        let warmed: Vec<WarmedNode> = parse(reply.clone())?;
        if self.client.json {
            print_json(&reply)?;
        }
        for WarmedNode { node, name, error } in &warmed {
            if let Some(error) = error {
                note(&format!("{name} ({node}): {error}"));
            }
        }
        let failed = warmed.iter().filter(|node| node.error.is_some()).count();
        if !self.client.json && !self.quiet && failed < warmed.len() {
            let nodes = count((warmed.len() - failed) as u64, "node", "nodes");
            print(format!("{} are on the disks of {nodes}.", bytes(size)))?;
        }
        Ok(u8::from(failed > 0))
    }

    /// The files that this user may read, each once, with their sizes.
    fn files(&self) -> anyhow::Result<BTreeMap<InodeId, u64>> {
        let mount = match self.client.data {
            Some(_) => Config::load(&self.client.data_dir()?)?.mount.point,
            None => registry::only("--data", |node| node.data.clone())?.mount,
        };
        let cache = PlainCache::new(mount.join(HUB));
        let is_wanted = self.patterns.matcher()?;
        let mut found = BTreeMap::new();
        for at in &self.repos {
            let [repo] =
                select(&cache, std::slice::from_ref(at))?.try_into().ok().context("one repository")?;
            let commit = require_commit(&repo, at, at.revision.as_deref().unwrap_or("main"))?;
            let files = repo.files(&commit).with_context(|| format!("list the files of {at}"))?;
            let files = files.into_iter().filter(|file| is_wanted(&file.path));
            found.extend(files.map(|file| (InodeId(file.inode.1), file.size)));
        }
        if found.is_empty() {
            bail!("no file matches");
        }
        Ok(found)
    }
}

/// Makes nodes read these files.
#[derive(Serialize, Deserialize)]
pub struct Warm {
    files: Vec<(InodeId, u64)>,
    /// As typed; empty for this node.
    nodes: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct WarmProgress {
    done: u64,
    of: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WarmedNode {
    node: NodeId,
    name: String,
    /// Why it does not have all files.
    error: Option<String>,
}

impl AdminRequest for Warm {
    const OP: &str = "warm";
    type Reply = Vec<WarmedNode>;

    /// Makes this node do what the user could also do by reading the files.
    fn for_user(self, _user: &User) -> Result<Self> {
        let why = "only root may copy files to other nodes; leave out --nodes, or use sudo";
        if self.nodes.is_empty() { Ok(self) } else { Err(Error::new(Kind::NotPermitted, why)) }
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Vec<WarmedNode>> {
        let map = node.meta.map();
        let mut members = BTreeMap::new();
        for name in &self.nodes {
            match name.as_str() {
                ALL => members.extend(map.nodes.values().map(|member| (member.id, member.name.clone()))),
                name => {
                    let member = find(&map, name)?;
                    members.insert(member.id, member.name.clone());
                }
            }
        }
        if members.is_empty() {
            members.insert(node.net.me(), node.config.name.clone());
        }
        let parts: Vec<FilePart> =
            self.files.iter().flat_map(|(ino, size)| read_ahead::parts(*ino, *size)).collect();
        let size: u64 = parts.iter().map(|part| part.len).sum();
        let (done, of) = (AtomicU64::new(0), size.saturating_mul(members.len() as u64));
        let read = async |id: NodeId, part: FilePart| {
            read_ahead::ask(node.net.as_ref(), id, part).await?;
            let before = done.fetch_add(part.len, Ordering::Relaxed);
            progress.try_send(WarmProgress { done: before + part.len, of });
            Ok(())
        };
        let warm = async |(id, name): (NodeId, String)| {
            let mut order = Vec::from_iter((0..).zip(parts.iter().copied()));
            order.sort_by_key(|(at, _)| turn_of(*at, PARTS_SPREAD, id.0));
            let mut reads =
                stream::iter(order).map(|(_, part)| read(id, part)).buffer_unordered(PARTS_AT_ONCE);
            while let Some(result) = reads.next().await {
                if let Err(e) = result {
                    let e: Error = e;
                    return WarmedNode { node: id, name, error: Some(e.to_string()) };
                }
            }
            WarmedNode { node: id, name, error: None }
        };
        let mut warmed: Vec<_> =
            stream::iter(members).map(warm).buffer_unordered(NODES_AT_ONCE).collect().await;
        warmed.sort_by_key(|warmed| warmed.node);
        Ok(warmed)
    }
}
