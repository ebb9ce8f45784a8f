//! Tells a backup what it can leave out, from the Hub's last answers. Asking about every commit in each run would
//! use up the rate limit of the site.

use super::ManagedWriter;
use crate::gateway::GatewayClient;
use crate::layout::paths::REFS;
use crate::layout::record::{CommitRecord, Offer};
use crate::layout::repo_id::RepoId;
use crate::rules::readers::Readers;
use futures::future::BoxFuture;
use hfcache_base::Result;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Most answers that one run renews. Each takes two requests.
const RENEWED_MAX: usize = 10;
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

impl ManagedWriter {
    /// Asks about the commits that have no answer yet, and about a few with the oldest ones. It stops when the
    /// Hub does not answer.
    pub fn renew_answers<'a>(&'a self, gateways: &'a GatewayClient) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut due = Vec::new();
            for (id, _) in self.store.repos(None).await? {
                for (commit, record) in self.candidates(&id).await?.0 {
                    due.push((record.last_answer().map(|answer| answer.time), id.clone(), commit));
                }
            }
            due.sort_unstable();
            due.truncate(due.partition_point(|(asked, ..)| asked.is_none()) + RENEWED_MAX);
            for (_, id, commit) in due {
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
            records
                .retain(|_, record| record.last_answer().is_some_and(|answer| answer.offer == Offer::Site));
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
            // A client of a shared directory leaves no origin.
            (record.is_public_download() || record.origin.is_none() && !record.is_upload())
                && !pins.keep(commit)
        });
        Ok((records, all))
    }
}
