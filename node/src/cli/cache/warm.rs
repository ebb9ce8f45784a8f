//! `hfcache warm`.

use super::{Patterns, require_commit, select};
use crate::cli::prelude::*;
use crate::cli::terminal::progress_bar;
use crate::data::config::Config;
use crate::data::registry;
use crate::handlers::cache::warm::{Warm, WarmProgress, WarmedNode};
use hfcache_base::InodeId;
use hfcache_hub::{HUB, PlainCache, RepoAt};
use indicatif::ProgressBar;
use std::collections::BTreeMap;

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
        let reply = self.client.ask_with(request, &bar, |now: WarmProgress| {
            bar.set_length(now.of);
            bar.set_position(now.done);
        })?;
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
