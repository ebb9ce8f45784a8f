//! `hfcache folder`.

use super::own_token;
use crate::client::endpoint::{HubEndpoint, select};
use crate::client::folder;
use crate::client::patterns::Patterns;
use crate::commands::client::NodeChoice;
use crate::commands::prelude::*;
use crate::commands::terminal::progress_bar;
use crate::parse::locked;
use hfcache_cache::PlainCache;
use hfcache_layout::{HUB, RepoAt};
use hfcache_node::data::DataDir;

#[derive(Debug, Args)]
#[command(
    after_help = "Prints the path of a folder in the mount with all files of one commit, without symbolic links. It takes no space, and \
    is the same on all nodes. A gateway downloads what is missing. If the commit is evicted, which `hfcache pin` prevents, \
    its files are downloaded again when they are used.\n\n\
    EXAMPLES:\n  \
    hfcache folder org/model@v1.0\n  \
    apptainer run --bind \"$(hfcache folder org/model)\":/model:ro image.sif"
)]
pub struct FolderCommand {
    /// Repository: org/name, datasets/org/name, hf://…, with @REVISION for a branch, tag or commit
    #[arg(value_name = "REPO")]
    repo: RepoAt,
    #[command(flatten)]
    node: NodeChoice,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl FolderCommand {
    pub fn run(self) -> Result<u8> {
        let node = self.node.running()?;
        let at = &locked(&self.repo);
        let mut endpoint = HubEndpoint::of(&node, own_token())?;
        endpoint.on_wait = note;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let all = runtime
            .block_on(select(&endpoint, at, &Patterns::default(), false))
            .with_context(|| format!("look up {at}"))?;
        let cache = PlainCache::new(node.mount.join(HUB));
        let repo = cache.find(&at.id).with_context(|| format!("look up {}", at.id))?.id;
        let bar = progress_bar(all.bytes(), "downloading")?;
        let made = runtime.block_on(folder::make(&DataDir::new(node.data), &endpoint, &repo, &all, &bar));
        bar.finish_and_clear();
        let path = cache.path().join(made?);
        if self.json {
            print_json(&serde_json::json!({ "repo": repo.to_string(), "commit": all.commit, "path": path }))
        } else {
            print(path.display())
        }
        .map(|()| 0)
    }
}
