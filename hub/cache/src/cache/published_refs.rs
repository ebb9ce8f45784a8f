//! All branches and tags that a repository had on the Hub, whether their commits are here or not. Programs
//! choose a revision from this list, so bundles carry it, and gateways store it for the next outage.

use super::repo::Repo;
use hfcache_base::meta::Timestamp;
use hfcache_base::{Kind, Result};
use hfcache_layout::branch::{HEADS, PULL_REFS, TAGS};
use hfcache_layout::paths::{PUBLISHED_REFS, PUBLISHED_REFS_MAX};
use hfcache_layout::repo_id::{is_commit, split_path};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The lists in the Hub's answer, and how the full names in each begin.
const LISTS: [(&str, &str); 4] =
    [("branches", HEADS), ("tags", TAGS), ("converts", "refs/convert/"), ("pullRequests", PULL_REFS)];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedRefs {
    /// When the Hub was asked.
    time: Timestamp,
    /// Commits by the full names of their refs.
    refs: BTreeMap<String, String>,
}

impl PublishedRefs {
    /// Parses the Hub's answer to `refs`; `None` for anything else.
    pub fn of(answer: &Value, time: Timestamp) -> Option<Self> {
        answer["branches"].as_array()?;
        let entries = LISTS.iter().filter_map(|(list, _)| answer[list].as_array()).flatten();
        let named = |entry: &Value| {
            let name = entry["ref"].as_str().filter(|name| split_path(name).is_some())?;
            Some((
                name.to_owned(),
                entry["targetCommit"].as_str().filter(|commit| is_commit(commit))?.to_owned(),
            ))
        };
        Some(Self { time, refs: entries.filter_map(named).collect() })
    }

    /// The lists of refs, as the Hub would answer.
    pub fn lists(&self, with_pull_requests: bool) -> Value {
        let list = |prefix: &str| -> Value {
            let entry = |(full, commit): (&String, &String)| {
                Some(json!({ "name": full.strip_prefix(prefix)?, "ref": full, "targetCommit": commit }))
            };
            self.refs.iter().filter_map(entry).collect()
        };
        let lists = LISTS.into_iter().filter(|(name, _)| with_pull_requests || *name != "pullRequests");
        lists.map(|(name, prefix)| (name, list(prefix))).collect()
    }
}

impl Repo {
    /// Reads the refs that the Hub has published; `None` if the record is missing or damaged.
    pub async fn published_refs(&self) -> Result<Option<PublishedRefs>> {
        match self.io.read(&self.id.path(PUBLISHED_REFS), PUBLISHED_REFS_MAX).await {
            Err(e) if matches!(e.kind(), Kind::TooLarge | Kind::AccessDenied) => Ok(None),
            json => Ok(json?.and_then(|json| serde_json::from_slice(&json).ok())),
        }
    }

    /// Stores the Hub's answer to `refs`. If that has left out the pull requests, the known ones stay.
    pub async fn keep_refs_answer(&self, answer: &Value, time: Timestamp) -> Result<()> {
        let Some(mut new) = PublishedRefs::of(answer, time) else { return Ok(()) };
        if !answer["pullRequests"].is_array()
            && let Some(old) = self.published_refs().await?
        {
            new.refs.extend(old.refs.into_iter().filter(|(name, _)| name.starts_with(PULL_REFS)));
        }
        if self.has_commits().await? {
            self.put_published_refs(&new).await?;
        }
        Ok(())
    }

    /// Keeps the newer list. Returns the path if it has changed.
    pub(crate) async fn put_published_refs(&self, new: &PublishedRefs) -> Result<Option<String>> {
        let json = json!(new).to_string();
        let is_known =
            self.published_refs().await?.is_some_and(|old| old.time > new.time || old.refs == new.refs);
        if is_known || json.len() as u64 > PUBLISHED_REFS_MAX {
            return Ok(None);
        }
        let path = self.id.path(PUBLISHED_REFS);
        self.io.put(&path, json.as_bytes()).await.map(|()| Some(path))
    }
}
