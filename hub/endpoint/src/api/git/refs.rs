//! Lists the branches and tags for git. A clone fetches all of them, so one whose files cannot come is left out,
//! unless it is the default branch.

use super::Visit;
use super::objects::small_files;
use super::protocol::Packets;
use crate::api::asker;
use bytes::Bytes;
use futures::future::join_all;
use hfcache_gateway::http::describe;
use hfcache_gateway::http::error::ApiError;
use hfcache_layout::branch::{HEADS, MAIN, PULL_REFS, TAGS};
use hfcache_layout::repo_id::is_commit;
use serde_json::Value;

/// Most branches and tags to offer. Each needs the list of its commit, which a gateway may have to ask for.
const REFS_MAX: usize = 500;
const CONCURRENT_LISTS: usize = 8;
const HEAD: &str = "HEAD";

/// The full names of branches and tags.
#[derive(Default)]
pub(super) struct Refs {
    /// Each with git's id of its commit.
    offered: Vec<(String, String)>,
    pub(super) left_out: Vec<String>,
}

/// The full names and commits in the Hub's lists. Another name could break the lines of the answer.
fn entries(lists: &Value) -> impl Iterator<Item = (&str, &str)> {
    let all = lists.as_object().into_iter().flat_map(|lists| lists.values());
    let all = all.filter_map(Value::as_array).flatten();
    all.filter_map(|entry| entry["ref"].as_str().zip(entry["targetCommit"].as_str())).filter(
        |(name, commit)| {
            name.len() <= 1_024 && !name.contains(|c: char| c == ' ' || c.is_control()) && is_commit(commit)
        },
    )
}

impl Visit<'_> {
    pub(super) async fn list_refs(&self, prefixes: &[String]) -> Result<Bytes, ApiError> {
        let refs = self.refs(prefixes).await?;
        let mut packets = Packets::default();
        for (name, id) in refs.offered {
            let target = if name == HEAD { format!(" symref-target:{HEADS}{MAIN}") } else { String::new() };
            packets.line(&format!("{id} {name}{target}"));
        }
        Ok(packets.finish())
    }

    /// Those whose names begin like one of these, or else those that a clone gets.
    pub(super) async fn refs(&self, prefixes: &[String]) -> Result<Refs, ApiError> {
        let usual = [HEAD, HEADS, TAGS].map(String::from);
        let prefixes = if prefixes.is_empty() { &usual[..] } else { prefixes };
        let is_asked = |name: &str| prefixes.iter().any(|prefix| name.starts_with(prefix.as_str()));
        let default = format!("{HEADS}{MAIN}");
        let defaults: Vec<&str> = [HEAD, &default].into_iter().filter(|name| is_asked(name)).collect();
        // Without it, a clone would succeed and be empty.
        let main = if defaults.is_empty() { None } else { Some(Box::pin(self.main()).await?) };

        let lists = Box::pin(self.lists(prefixes.iter().any(|prefix| prefix.starts_with(PULL_REFS)))).await?;
        let others: Vec<_> = entries(&lists).filter(|(name, _)| *name != default && is_asked(name)).collect();
        let mut can_come = Vec::new();
        for some in others[..others.len().min(REFS_MAX)].chunks(CONCURRENT_LISTS) {
            let checks: Vec<_> = some.iter().map(|(_, commit)| self.can_come(commit)).collect();
            can_come.extend(join_all(checks).await);
        }

        let history = self.history(main.as_deref()).await?;
        let mut refs = Refs::default();
        if let Some(main) = main {
            let id = history.id_of(&main).ok_or_else(|| ApiError::unlisted(&self.repo.id, true))?;
            refs.offered.extend(defaults.into_iter().map(|name| (name.to_owned(), id.to_owned())));
        }
        for (at, (name, commit)) in others.into_iter().enumerate() {
            match history.id_of(commit) {
                Some(id) if can_come.get(at) == Some(&true) => refs.offered.push((name.into(), id.into())),
                _ => refs.left_out.push(name.into()),
            }
        }
        Ok(refs)
    }

    /// The commit that other clients of this address get, too. Its list is here afterwards.
    async fn main(&self) -> Result<String, ApiError> {
        let revision = self.locked.and_then(|lines| lines.commit(MAIN)).unwrap_or(MAIN);
        let (_, commit) = self.revisions.revision(self.context, self.name.clone(), revision).await?;
        self.descriptions.listed(self.context, &self.repo, &commit, true).await?;
        Ok(commit)
    }

    async fn lists(&self, with_prs: bool) -> Result<Value, ApiError> {
        let lists = match self.locked {
            Some(lines) => describe::refs(&lines.refs(), with_prs),
            None => match self.descriptions.all_refs(self.context, &self.name, &self.repo, with_prs).await? {
                Some(lists) => lists,
                None => describe::refs(&self.repo.refs().await?, with_prs),
            },
        };
        self.revisions.count_refs(self.context, &self.name, &lists).await?;
        Ok(lists)
    }

    async fn can_come(&self, commit: &str) -> bool {
        let loader = &self.files.loader;
        if loader.is_hub_reachable().await {
            let _may_fail = Box::pin(loader.complete_tree(&asker(self.context), &self.repo, commit)).await;
        }
        let Ok(Some(list)) = self.repo.tree(commit).await else { return false };
        let files = small_files(&list).collect();
        Box::pin(self.can_bring(commit, files)).await
    }
}
