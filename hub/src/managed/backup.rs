//! Tells a backup what it can leave out, from the Hub's last answers. Asking about every commit in each run would
//! use up the rate limit of the site.

use super::ManagedWriter;
use crate::gateway::GatewayClient;
use crate::layout::paths::REFS;
use crate::layout::record::{CommitRecord, HubAnswer, Offer};
use crate::layout::repo_id::RepoId;
use crate::rules::readers::Readers;
use futures::future::BoxFuture;
use hfcache_base::Result;
use hfcache_base::meta::Timestamp;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Most answers that one run renews. Each takes up to four requests.
const RENEWED_MAX: usize = 5;
/// Most commits without an answer that it asks about. It saves the others.
const FIRST_ASKED_MAX: usize = 50;
/// A smaller commit without an answer stays in the backup once it is there.
const WORTH_ASKING: u64 = 100 << 20;
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(10);
/// Most commits of one repository to name. A backup saves the others.
const COMMITS_MAX: usize = 50_000;

/// What a backup can leave out of a repository.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Replaceable {
    pub commits: BTreeSet<String>,
    /// It is public, and has neither other commits nor tags of its own.
    pub is_all: bool,
}

/// An import for which the Hub has given the list of a public commit is an answer, like a download.
fn last_answer(record: &CommitRecord) -> Option<HubAnswer> {
    let is_confirmed = record.has_hub_list()
        && !record.is_download()
        && record.list.as_ref().is_some_and(|list| !list.is_restricted);
    let imported = record.origin.as_ref().filter(|_| is_confirmed);
    record.last_answer().or(imported.map(|origin| HubAnswer { offer: Offer::Site, time: origin.timestamp() }))
}

impl ManagedWriter {
    /// From now on, the cache remembers removals.
    pub async fn begin_backup(&self) -> Result<()> {
        self.store.backup_notes().begin().await
    }

    pub async fn end_backup(&self) -> Result<()> {
        self.store.backup_notes().note_backup().await
    }

    /// The repositories of which a person has removed commits since then.
    pub async fn removed_after(&self, time: Timestamp) -> Result<BTreeSet<RepoId>> {
        self.store.backup_notes().removed_after(time).await
    }

    /// Asks about the largest commits that have no answer yet, and about a few with the oldest ones. It stops when the
    /// Hub does not answer.
    pub fn renew_answers<'a>(&'a self, gateways: &'a GatewayClient) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let last_backup = self.store.backup_notes().last_backup().await?;
            let mut due = Vec::new();
            for (id, _) in self.store.repos(None).await? {
                for (commit, record) in self.candidates(&id).await?.0 {
                    let size = record.list.as_ref().map_or(u64::MAX, |list| list.bytes);
                    let asked = last_answer(&record).map(|answer| answer.time);
                    if asked.is_some() || size >= WORTH_ASKING || record.time() >= last_backup {
                        due.push((asked, Reverse(size), id.clone(), commit));
                    }
                }
            }
            due.sort_unstable();
            let (new, known) = due.split_at(due.partition_point(|(asked, ..)| asked.is_none()));
            let due =
                [&new[..new.len().min(FIRST_ASKED_MAX)], &known[..known.len().min(RENEWED_MAX)]].concat();
            for (_, _, id, commit) in due {
                let asked =
                    self.store.files.clock().within(UPSTREAM_TIMEOUT, gateways.offer(&id, &commit)).await;
                let Some(Ok(offer)) = asked else { break };
                self.store.keep_answer(&id, &commit, offer).await?;
            }
            Ok(())
        })
    }

    /// The commits that the Hub has last offered to the site. The caller checks that there is a gateway.
    pub fn replaceable<'a>(&'a self, id: &'a RepoId) -> BoxFuture<'a, Result<Replaceable>> {
        Box::pin(async move {
            let (mut records, all) = self.candidates(id).await?;
            records.retain(|_, record| last_answer(record).is_some_and(|answer| answer.offer == Offer::Site));
            let has_tags = self.store.find(&id.ref_path(&format!("{REFS}/tags"))).await?.is_some();
            let is_all = all > 0 && records.len() == all && !has_tags;
            Ok(Replaceable { commits: records.into_keys().take(COMMITS_MAX).collect(), is_all })
        })
    }

    /// The commits that a backup leaves out if the Hub has them, and the number of all commits.
    async fn candidates(&self, id: &RepoId) -> Result<(BTreeMap<String, CommitRecord>, usize)> {
        let Some(dir) = self.store.find(&id.directory()).await? else { return Ok(Default::default()) };
        if self.store.permissions().readers(&dir).await? != Readers::Everybody {
            return Ok(Default::default());
        }
        let repo = self.store.repo(id);
        let mut records = repo.records().all().await?;
        let all = records.len();
        let pins = repo.pins().await?;
        records.retain(|commit, record| {
            !record.is_upload() && record.private_owner().is_none() && !pins.keep(commit)
        });
        Ok((records, all))
    }
}
