//! Asks the trees that were imported in place whether they still have what is about to go. A large tree takes minutes
//! to answer, so nobody waits for that with the lock for eviction.

use super::CacheSpace;
use super::long_checks::{CheckProgress, CheckState, CheckedContent, LongChecks};
use super::plan::{EvictionPlan, Victim};
use crate::cache::cluster::mirror::copies::MirrorCopy;
use futures::future::try_join_all;
use futures::{FutureExt, StreamExt, stream};
use hfcache_base::meta::Subject;
use hfcache_base::{InodeId, Kind, Result};
use std::convert::identity;
use std::sync::Arc;
use std::time::Duration;

/// How many files of a directory to look for in their source at once.
const ASKED_MAX: usize = 16;
/// How long to wait for one file, and for the end of a check.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_CHECKS: usize = 32;
/// A commit or directory with more files is checked before the turn.
const FILES_IN_TURN_MAX: u64 = 256;

/// For each directory of the mirror, the copies that have the bytes of their sources.
pub(super) type CopyChecks = LongChecks<InodeId, Result<Vec<MirrorCopy>, Kind>>;

impl CacheSpace {
    /// The copies in a directory that their source could bring back; `None` while the check goes on.
    pub(super) async fn copies_in_source(&self, dir: InodeId) -> Result<Option<Vec<MirrorCopy>>> {
        let usage = self.meta.read_known(|view| view.usage(Subject::Tree(dir))).await?;
        let content = CheckedContent { files: usage.inodes, bytes: usage.bytes };
        let (host, clock, mirror) = (Arc::clone(&self.host), Arc::clone(&self.clock), self.store.mirror());
        let check = move |progress: CheckProgress| async move {
            let ask = |file| {
                let answer = clock.within(ANSWER_TIMEOUT, host.is_file_in_place(file));
                async move { answer.await.unwrap_or_else(|| Err(Kind::Unavailable.into())) }
            };
            let find = async {
                let mut found = Vec::new();
                for some in mirror.copies_in(dir).await?.chunks(ASKED_MAX) {
                    let asked: Vec<_> =
                        some.iter().map(|copy| progress.step(|| ask(copy.attr.ino))).collect();
                    let answers = some.iter().zip(try_join_all(asked).await?);
                    found.extend(answers.filter(|(_, has)| *has).map(|(copy, _)| copy.clone()));
                }
                mirror.untouched_among(found).await
            };
            find.await.map_err(|error| {
                tracing::info!(%dir, %error, "look for the copies of a directory in their source");
                error.kind()
            })
        };
        match self.copy_checks.ask(dir, content, ANSWER_TIMEOUT, check).await? {
            CheckState::Running(_) => Ok(None),
            CheckState::Ended(copies) => Ok(Some(copies?)),
        }
    }

    /// Waits for the checks of the large commits and directories in a plan, however they end. The turn that follows then
    /// gets their outcomes at once.
    pub(super) async fn await_sources(&self, plan: &EvictionPlan) {
        let commits = plan.victims.iter().map(|victim| self.await_commit(victim).boxed());
        let directories = plan.directories.iter().map(|(it, _)| self.await_directory(it.dir).boxed());
        let checks: Vec<_> = commits.chain(directories).collect();
        stream::iter(checks).for_each_concurrent(CONCURRENT_CHECKS, identity).await;
    }

    async fn await_commit(&self, victim: &Victim) {
        let (repo, commit) = (&victim.repo, &victim.inventory.commit);
        if victim.inventory.is_in_place
            && self.store.file_count(repo, commit).await.unwrap_or(0) > FILES_IN_TURN_MAX
        {
            let _kept = self.host.is_in_place(repo, commit).await;
        }
    }

    pub(super) async fn await_directory(&self, dir: InodeId) {
        // The size of a directory is the number of its entries.
        if self.store.files.attr(dir).await.is_ok_and(|dir| dir.attr.size > FILES_IN_TURN_MAX) {
            while matches!(self.copies_in_source(dir).await, Ok(None)) {}
        }
    }
}
