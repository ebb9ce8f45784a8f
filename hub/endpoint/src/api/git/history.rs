//! The history that git sees. The cache knows no parents of the Hub's commits, so each follows the one that has come
//! into the cache before it. New commits then descend from those that clients have, and `git pull` works.

use super::Visit;
use super::content::Need;
use super::objects::Object;
use hfcache_base::InodeId;
use hfcache_base::limits::BoundedMap;
use hfcache_base::meta::Timestamp;
use hfcache_gateway::http::error::ApiError;
use hfcache_layout::origin::unix_seconds;
use hfcache_layout::record::ListFacts;
use parking_lot::Mutex;
use std::collections::HashMap;

const ROOTS_MAX: usize = 100_000;

/// The directory of a repository, a commit, and the stamp of its list.
type ListKey = (InodeId, String, (u64, Timestamp));

/// The ids of the top directories of commits. Otherwise, each request would read all lists of a repository.
#[derive(Default)]
pub(in crate::api) struct Roots(Mutex<BoundedMap<ListKey, String, ROOTS_MAX>>);

pub(super) struct Commit {
    /// The commit of the cache that it stands for.
    pub(super) source: String,
    pub(super) parent: Option<usize>,
    pub(super) object: Object,
}

/// Commits are known by their places in it. A parent comes before its children.
#[derive(Default)]
pub(super) struct History {
    pub(super) commits: Vec<Commit>,
    pub(super) by_id: HashMap<String, usize>,
    by_source: HashMap<String, usize>,
    is_locked: bool,
}

impl History {
    /// Git's id for a commit of the cache.
    pub(super) fn id_of(&self, source: &str) -> Option<&str> {
        self.by_source.get(source).map(|at| self.commits[*at].object.id.as_str())
    }

    /// An upload names its parent.
    fn push(&mut self, source: String, root: &str, named: Option<&String>, seconds: u64) {
        let at = self.commits.len();
        let parent = named.and_then(|named| self.by_source.get(named).copied()).or(at.checked_sub(1));
        let parent_id = parent.map(|parent| self.commits[parent].object.id.as_str());
        // If a clone had a locked commit in its past, `git pull` would succeed, and keep the newer files.
        let title = format!("Revision {source}{}", if self.is_locked { ", locked" } else { "" });
        let object = Object::commit(&title, root, parent_id, seconds);
        self.by_id.insert(object.id.clone(), at);
        self.by_source.insert(source.clone(), at);
        self.commits.push(Commit { source, parent, object });
    }
}

impl Visit<'_> {
    /// Leaves out the commits that git cannot have, and those that a lock file does not name. Fails if `asked` is
    /// among them.
    pub(super) async fn history(&self, asked: Option<&str>) -> Result<History, ApiError> {
        let mut listed = Vec::new();
        for (commit, record) in self.repo.records().all().await? {
            if let Some(list) = record.list
                && self.allows(&commit)
            {
                let seconds = record.origin.map_or_else(|| unix_seconds(list.stamp.1), |origin| origin.time);
                listed.push((seconds, list, commit));
            }
        }
        listed.sort_by_key(|(seconds, list, _)| (*seconds, list.date, list.stamp.1));
        let mut history = History { is_locked: self.locked.is_some(), ..History::default() };
        for (seconds, list, commit) in listed {
            let need = if asked == Some(commit.as_str()) { Need::Asked } else { Need::Optional };
            match self.root(&commit, &list, need).await {
                Ok(root) => history.push(commit, &root, list.parent.as_ref(), seconds),
                Err(error) if need == Need::Asked => return Err(error),
                Err(error) => tracing::debug!(commit, reason = error.message, "make a commit for git"),
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(history)
    }

    async fn root(&self, commit: &str, list: &ListFacts, need: Need) -> Result<String, ApiError> {
        let key = (self.repo.dir().ino, commit.to_owned(), list.stamp);
        let known = self.roots.0.lock().get(&key).cloned();
        if let Some(root) = known {
            return Ok(root);
        }
        let (_, snapshot) = Box::pin(self.snapshot(commit, need)).await?;
        self.roots.0.lock().insert(key, snapshot.root.clone());
        Ok(snapshot.root)
    }
}
