//! Tells a backup which commits the cache has, including those that the mount does not list, and which of them the
//! Hub still has. The backup goes by the Hub's recorded answers, because asking about every commit in each run would use up
//! the rate limit of the site.

use super::ManagedWriter;
use crate::gateway::GatewayClient;
use futures::future::BoxFuture;
use hfcache_base::Result;
use hfcache_base::meta::Timestamp;
use hfcache_cache::cache::add::Addition;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::records::Folder;
use hfcache_cache::cache::repo::Repo;
use hfcache_layout::paths::{FOLDERS, commit_of_folder};
use hfcache_layout::record::{CommitRecord, HubAnswer, Offer};
use hfcache_layout::repo_id::{RepoId, is_commit};
use hfcache_layout::rules::readers::Readers;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Each backup rechecks one 25th of the commits, so that nightly backups cover all of them within a month.
const BACKUPS_PER_ROUND: usize = 25;
/// A backup does not recheck a commit whose answer is younger than this.
const RECHECK_AFTER: Duration = Duration::from_secs(12 * 3_600);
/// A backup asks this many questions at full speed, and pauses before each further one. The Hub allows 500 requests
/// in five minutes, and jobs need most of them.
const QUESTIONS_WITHOUT_PAUSE: usize = 100;
const PAUSE: Duration = Duration::from_secs(3);
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(10);
/// The most commits, branches or repositories that fit into one answer. A backup saves further commits with their
/// content, if that is stored.
const NAMES_MAX: usize = 20_000;

/// The commits, branches and folders of a repository, including the evicted ones.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RepoNames {
    /// Each commit, and whether a backup leaves out its content.
    pub commits: BTreeMap<String, bool>,
    pub refs: BTreeMap<String, String>,
    pub folders: Vec<Folder>,
}

impl RepoNames {
    /// The commits whose content a backup leaves out.
    pub fn left_out(&self) -> BTreeSet<String> {
        self.commits
            .iter()
            .filter(|(_, is_left_out)| **is_left_out)
            .map(|(commit, _)| commit.clone())
            .collect()
    }
}

/// Where the content of a commit is besides the cache, as far as a backup relies on that.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Original {
    OnHub,
    InPlace,
    Nowhere,
}

/// Chooses the commits about which one backup asks the Hub. First come those that were used since their last answer,
/// then those without an answer, and then a share of those with the oldest answers.
fn to_recheck<T>(mut commits: Vec<(T, CommitRecord)>, age: impl Fn(Timestamp) -> Duration) -> Vec<T> {
    let share = commits.len().div_ceil(BACKUPS_PER_ROUND);
    let answered_at = |record: &CommitRecord| {
        record.last_answer().filter(|answer| *answer != HubAnswer::IN_DOUBT).map(|answer| answer.time)
    };
    commits.retain(|(_, record)| answered_at(record).is_none_or(|time| age(time) >= RECHECK_AFTER));
    let was_used_since = |(_, record): &(T, CommitRecord)| {
        !record.is_unread() && answered_at(record).is_some_and(|time| record.used > time)
    };
    let (mut used, mut others): (Vec<_>, Vec<_>) = commits.into_iter().partition(was_used_since);
    used.sort_by_key(|(_, record)| Reverse(record.used));
    others.sort_by_key(|(_, record)| answered_at(record));
    let unanswered = others.partition_point(|(_, record)| answered_at(record).is_none());
    others.truncate(unanswered + share);
    used.into_iter().chain(others).map(|(commit, _)| commit).collect()
}

/// Lists the folders of a repository. One with only some files gets a 1 or 0 for each file of its commit.
async fn folders(repo: &Repo) -> Result<Vec<Folder>> {
    let mut found = Vec::new();
    for name in repo.io.names(&repo.id.path(FOLDERS)).await? {
        let commit = commit_of_folder(&name).to_owned();
        if !is_commit(&commit) {
            continue;
        }
        let mut marks = None;
        if name != commit {
            let Some(tree) = repo.tree(&commit).await? else { continue };
            let chosen = repo.io.names_below(&repo.id.folder_path(&name)).await?;
            let mark = |path: &String| if chosen.binary_search(path).is_ok() { '1' } else { '0' };
            marks = Some(tree.files.iter().map(|file| mark(&file.path)).collect());
        }
        found.push(Folder { commit, marks });
    }
    Ok(found)
}

/// What a backup and its restore need from a node.
pub struct BackupSupport<'a> {
    store: &'a Store,
}

impl ManagedWriter {
    pub fn backups(&self) -> BackupSupport<'_> {
        BackupSupport { store: &self.store }
    }
}

impl BackupSupport<'_> {
    /// Makes the cache record removals from now on, so that a restore does not undo them.
    pub async fn record_removals(&self) -> Result<()> {
        self.store.backup_notes().begin().await
    }

    /// Records that a backup has saved everything, for `hfcache status` and the metrics.
    pub async fn record_success(&self) -> Result<()> {
        self.store.backup_notes().note_backup().await
    }

    /// The repositories of which a person has removed commits after this time.
    pub async fn removed_after(&self, time: Timestamp) -> Result<BTreeSet<RepoId>> {
        self.store.backup_notes().removed_after(time).await
    }

    /// Asks the Hub whether it still has some of the commits that a backup would leave out, and records the answers.
    /// The first question that gets no answer ends the round.
    pub fn recheck_commits<'a>(&'a self, gateways: &'a GatewayClient) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let clock = self.store.files.clock();
            let mut commits = Vec::new();
            for (id, _) in self.store.repos(None).await? {
                let absent = self.store.absence().commits(&id).await?;
                let stored = self
                    .public_commits(&id)
                    .await?
                    .into_iter()
                    .filter(|(commit, _)| !absent.contains(commit));
                commits.extend(stored.map(|(commit, record)| ((id.clone(), commit), record)));
            }
            for (number, (id, commit)) in
                to_recheck(commits, |time| self.store.age(time)).into_iter().enumerate()
            {
                if number >= QUESTIONS_WITHOUT_PAUSE {
                    clock.sleep(PAUSE).await;
                }
                let Some(Ok(offer)) = clock.within(UPSTREAM_TIMEOUT, gateways.offer(&id, &commit)).await
                else {
                    break;
                };
                self.store.keep_answer(&id, &commit, offer).await?;
            }
            Ok(())
        })
    }

    /// Lists the repositories that are completely evicted, one page at a time. `after` is the last of the previous page.
    pub async fn absent_repos(&self, after: Option<&RepoId>) -> Result<BTreeSet<RepoId>> {
        let absent = self.store.repo_dirs(None).await?.into_iter().filter(|(_, dir)| dir.is_absent());
        let later: BTreeSet<RepoId> = absent.map(|(id, _)| id).filter(|id| Some(id) > after).collect();
        Ok(later.into_iter().take(NAMES_MAX / 2).collect())
    }

    /// Lists what a repository has. A backup may leave out a commit if the Hub had it when it was last asked. For one
    /// that was imported in place, only its directory counts, and is asked each time.
    pub fn names<'a>(
        &'a self,
        id: &'a RepoId,
        gateways: Option<&'a GatewayClient>,
    ) -> BoxFuture<'a, Result<RepoNames>> {
        Box::pin(async move {
            let repo = self.store.repo(id);
            // Branches move last, so the commits that are read after them are complete.
            let refs = repo.refs().await?.into_iter().take(NAMES_MAX).collect();
            let mut commits = BTreeMap::new();
            for (commit, original) in self.originals(id, gateways).await?.into_iter().take(NAMES_MAX) {
                let is_left_out = match (original, gateways) {
                    (Original::OnHub, _) => true,
                    (Original::InPlace, Some(gateways)) => {
                        gateways.is_in_place(id, &commit).await.unwrap_or(false)
                    }
                    _ => false,
                };
                commits.insert(commit, is_left_out);
            }
            Ok(RepoNames { commits, refs, folders: folders(&repo).await? })
        })
    }

    /// Whether a backup would save any content. It goes by the records, and asks neither the Hub nor the trees that
    /// were imported in place.
    pub fn has_content_to_save<'a>(
        &'a self,
        gateways: Option<&'a GatewayClient>,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            for (id, _) in self.store.repos(None).await? {
                let mut commits = self.originals(&id, gateways).await?;
                commits.retain(|(_, original)| *original == Original::Nowhere);
                if commits.is_empty() {
                    continue;
                }
                let absent = self.store.absence().commits(&id).await?;
                if commits.iter().any(|(commit, _)| !absent.contains(commit)) {
                    return Ok(true);
                }
            }
            self.store.mirror().has_own_content().await
        })
    }

    /// The commits of a repository, and from where each could be brought again.
    async fn originals(
        &self,
        id: &RepoId,
        gateways: Option<&GatewayClient>,
    ) -> Result<Vec<(String, Original)>> {
        let repo = self.store.repo(id);
        let public_commits = self.public_commits(id).await?;
        // A gateway that is stopped counts, too, because it can download again after its start.
        let has_gateway = match gateways {
            Some(gateways) => gateways.exist().await,
            None => false,
        };
        let is_offered = |record: &CommitRecord| {
            has_gateway && record.last_answer().is_some_and(|answer| answer.offer == Offer::Site)
        };
        let (records, pins) = (repo.records().all().await?, repo.pins().await?);
        let with_original = |commit: String| {
            let original = if public_commits.get(&commit).is_some_and(is_offered) {
                Original::OnHub
            } else if !pins.keep(&commit)
                && records.get(&commit).is_some_and(|record| record.in_place().is_some())
            {
                Original::InPlace
            } else {
                Original::Nowhere
            };
            (commit, original)
        };
        Ok(repo.commits().await?.into_iter().map(with_original).collect())
    }

    /// The commits that a backup leaves out if the Hub has them: those that everybody may read, that have come from
    /// the Hub, and that nobody has pinned or imported in place.
    async fn public_commits(&self, id: &RepoId) -> Result<BTreeMap<String, CommitRecord>> {
        let Some(dir) = self.store.find(&id.directory()).await? else { return Ok(BTreeMap::new()) };
        if self.store.permissions().readers(&dir).await? != Readers::Everybody {
            return Ok(BTreeMap::new());
        }
        let repo = self.store.repo(id);
        let mut records = repo.records().all().await?;
        let pins = repo.pins().await?;
        records.retain(|commit, record| {
            let is_of_hub = !record.is_upload() && record.in_place().is_none();
            is_of_hub && record.private_owner().is_none() && !pins.keep(commit)
        });
        Ok(records)
    }

    /// Gives restored commits their folders, and makes the next backup ask the Hub about them.
    pub(super) async fn finish_restore(&self, id: &RepoId, addition: &Addition) -> Result<()> {
        let (repo, records) = (self.store.repo(id), &addition.claims.records);
        for new in &addition.commits {
            let record = repo.records().of(&new.commit).await?;
            // Otherwise its download would count as an answer, although this may be the last copy.
            if !new.files.is_empty() && !record.is_upload() && record.answer.is_none() {
                repo.records().put_answer(&new.commit, HubAnswer::IN_DOUBT).await?;
            }
            for Folder { commit, marks } in
                records.folders.iter().filter(|folder| folder.commit == new.commit)
            {
                self.store.folders().restore(id, commit, marks.as_deref()).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000_000_000;

    fn record(asked: Option<i64>, used: i64) -> CommitRecord {
        let answer = asked.map(|day| HubAnswer { offer: Offer::Site, time: Timestamp(day * DAY) });
        CommitRecord { answer, used: Timestamp(used * DAY), ..CommitRecord::default() }
    }

    fn due_on(day: i64, records: &[CommitRecord]) -> Vec<usize> {
        let age = |time: Timestamp| Duration::from_nanos((day * DAY).abs_diff(time.0));
        to_recheck(records.iter().cloned().enumerate().collect(), age)
    }

    #[test]
    fn what_is_used_comes_first_and_a_fresh_answer_is_not_renewed() {
        let doubted = CommitRecord { answer: Some(HubAnswer::IN_DOUBT), ..record(None, 1) };
        let records = [
            record(Some(3), 1),
            record(Some(2), 1),
            record(None, 1),
            record(Some(5), 6),
            record(Some(5), 8),
            record(Some(9), 10),
            doubted,
        ];
        assert_eq!(due_on(9, &records), [4, 3, 2, 6, 1]);
    }

    #[test]
    fn nightly_runs_ask_about_everything_within_a_month() {
        let mut records = vec![record(Some(1), 1); 2_001];
        for day in 2..60 {
            let asked = due_on(day, &records);
            assert!(asked.len() <= QUESTIONS_WITHOUT_PAUSE);
            asked.into_iter().for_each(|number| records[number] = record(Some(day), 1));
            assert!(records.iter().all(|record| record.answer.unwrap().time.0 > (day - 28) * DAY));
        }
    }
}
