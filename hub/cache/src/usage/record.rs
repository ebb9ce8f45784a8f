//! The record of use as one node keeps it. Loads only change its memory. The node calls the rest in the background.

use super::archive::Archive;
use super::commits;
use super::report::{Summation, UsageQuery, UsageReport};
use super::sheet::{DAY, UsageSheet};
pub use super::tally::Evidence;
use super::tally::{Taking, Tally, Visitor, unknown_job};
use crate::cache::cluster::index::aliases_of;
use crate::cache::cluster::node_cache::ClusterCache;
use crate::cache::cluster::store::Store;
use crate::cache::io::random_suffix;
use crate::threads::compute;
use hfcache_base::access::{NOBODY, User};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_layout::origin::unix_seconds;
use hfcache_layout::repo_id::{RepoAt, RepoId, is_commit};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the rows of other nodes wait for more, so that they are stored together.
const GATHER_TIME: Duration = Duration::from_secs(2);
/// Most rows that a node keeps while they cannot be stored.
const UNSAVED_MAX: usize = 200_000;

/// The rows that are on their way to the cache.
#[derive(Default)]
struct Unsaved {
    /// The sheets, in the order in which they have come.
    sheets: BTreeMap<u64, UsageSheet>,
    newest: u64,
    saved: u64,
}

impl Unsaved {
    fn add(&mut self, sheet: UsageSheet) -> Result<u64> {
        if self.sheets.values().map(UsageSheet::len).sum::<usize>() >= UNSAVED_MAX {
            return Err(Error::new(Kind::NoSpace, "the record of use has not been stored for too long"));
        }
        if !sheet.is_empty() {
            self.newest += 1;
            self.sheets.insert(self.newest, sheet);
        }
        Ok(self.newest)
    }

    fn merged(&mut self) -> UsageSheet {
        let all = UsageSheet::merged(std::mem::take(&mut self.sheets).into_values());
        if !all.is_empty() {
            self.sheets.insert(self.newest, all.clone());
        }
        all
    }
}

/// What keeps an answer from being had for good is no reason to ask again.
fn or_default<T: Default>(found: Result<T>) -> Result<T> {
    match found {
        Err(error) if !error.kind().is_transient() => Ok(T::default()),
        found => found,
    }
}

/// What a job has done with a repository.
pub enum Use {
    /// A name has meant a commit.
    Named {
        name: String,
        commit: String,
        evidence: Evidence,
    },
    /// The job creates the repository, or uploads to it.
    Uploads,
    Opened {
        file: InodeId,
        size: u64,
    },
    /// The endpoint has offered a file to a client with a cache of its own, or a job has opened it in a folder of the
    /// mirror. The commit is empty if it is unknown.
    Sent {
        commit: String,
        path: String,
        size: u64,
    },
}

impl Use {
    /// A use of a revision of the repository `stored`, which the job has called `asked`.
    pub fn named(stored: &RepoId, asked: &RepoId, revision: &str, commit: &str, evidence: Evidence) -> Self {
        let id = if asked.is_spelled_like(stored) { stored } else { asked };
        let revision = if is_commit(revision) { None } else { Some(revision.to_owned()) };
        let name = match revision {
            None if id == stored => String::new(),
            revision => RepoAt { id: id.clone(), revision }.to_string(),
        };
        Self::Named { name, commit: commit.to_owned(), evidence }
    }
}

pub struct UsageRecord {
    store: Store,
    tally: Mutex<Tally>,
    unsaved: Mutex<Unsaved>,
    saving: tokio::sync::Mutex<()>,
}

impl UsageRecord {
    /// How often to call [`Self::sort`] and [`Self::save`].
    pub const SORT_INTERVAL: Duration = Duration::from_secs(1);
    pub const SAVE_INTERVAL: Duration = Duration::from_secs(60);

    pub fn new(cache: &ClusterCache) -> Self {
        Self {
            store: cache.upkeep.clone(),
            tally: Mutex::default(),
            unsaved: Mutex::default(),
            saving: Default::default(),
        }
    }

    /// The time in seconds since 1970.
    fn now(&self) -> u64 {
        unix_seconds(self.store.now())
    }

    /// The jobs of a `machine` that have no name count as one for each day.
    pub fn count(&self, uid: u32, job: Option<&str>, machine: &str, repo: &RepoId, what: Use) {
        let time = self.now();
        let job = job.map_or_else(|| unknown_job(machine, time), str::to_owned);
        let (who, mut tally) = (&Visitor { uid, job: &job, repo, time }, self.tally.lock());
        match what {
            Use::Named { name, commit, evidence } => tally.asked(who, &name, &commit, evidence),
            Use::Uploads => tally.uploads(who),
            Use::Opened { file, size } => tally.opened(who, file, size),
            Use::Sent { commit, path, size } => tally.sent(who, &commit, &path, size),
        }
    }

    /// Like [`Self::count`], for prepared data whose dataset is unknown.
    pub(crate) fn count_prepared(&self, uid: u32, job: Option<&str>, machine: &str) {
        let time = self.now();
        let job = job.map_or_else(|| unknown_job(machine, time), str::to_owned);
        self.tally.lock().opened_prepared(uid, job, time);
    }

    /// The retention in seconds; 0 if nothing is recorded.
    async fn retention(&self) -> Result<u64> {
        Ok(self.store.policy().await?.settings().map_or(0, |settings| settings.keep_usage_seconds))
    }

    fn first_day(&self, retention: u64) -> u64 {
        if retention == 0 { u64::MAX } else { self.now().saturating_sub(retention) / DAY }
    }

    /// Finds the commits of the files that were opened. An idle node reads nothing.
    pub async fn sort(&self) -> Result<()> {
        let downloads = self.store.files.memory.downloaded.take();
        let has_downloads = !downloads.is_empty();
        for ((repo, commit, uid), bytes) in downloads {
            let job = &(random_suffix()? + &random_suffix()?);
            let who = Visitor { uid: uid.unwrap_or(NOBODY), job, repo: &repo, time: self.now() };
            self.tally.lock().downloaded(&who, &commit, bytes);
        }
        let unsorted = self.tally.lock().unsorted();
        let is_stored = self.unsaved.lock().sheets.is_empty();
        let now = self.now();
        let is_settled = |tally: &mut Tally| {
            tally.undescribed(now).is_empty() && tally.changes(Taking::Nothing).is_empty()
        };
        if !has_downloads && unsorted.is_empty() && is_stored && is_settled(&mut self.tally.lock()) {
            return Ok(());
        }
        if self.retention().await? == 0 {
            *self.tally.lock() = Tally::default();
            let mut unsaved = self.unsaved.lock();
            (unsaved.sheets, unsaved.saved) = (BTreeMap::new(), unsaved.newest);
            return Ok(());
        }
        for (repo, files) in unsorted {
            let mut facts = or_default(commits::of_files(&self.store, &repo, &files).await)?;
            for file in files {
                facts.entry(file).or_default();
            }
            self.tally.lock().sort(&repo, &facts);
        }
        let undescribed = self.tally.lock().undescribed(now);
        let mut facts = BTreeMap::new();
        for (repo, commit) in undescribed {
            let found = or_default(commits::of_commit(&self.store, &repo, &commit).await)?;
            facts.insert((repo, commit), found);
        }
        self.tally.lock().describe(&facts, now);
        Ok(())
    }

    /// Makes what has changed ready to be saved. `is_last` is for a node that stops. Returns a number that grows
    /// whenever there is something new.
    pub fn collect(&self, is_last: bool) -> Result<u64> {
        let mut tally = self.tally.lock();
        if tally.is_empty() {
            return Ok(self.unsaved.lock().newest);
        }
        let changes = tally.changes(if is_last { Taking::All } else { Taking::Settled(self.now()) });
        tally.expire(self.now());
        self.unsaved.lock().add(changes)
    }

    /// Takes over the rows that the last process of this node could not store.
    pub fn resume(&self, sheet: UsageSheet) -> Result<()> {
        self.unsaved.lock().add(sheet.checked()?).map(drop)
    }

    /// What was collected and is not stored yet.
    pub fn unsaved(&self) -> UsageSheet {
        self.unsaved.lock().merged()
    }

    /// The rows that a report would miss if it only read the cache.
    pub async fn recent(&self, query: &UsageQuery) -> UsageSheet {
        if let Err(error) = self.sort().await {
            tracing::debug!(%error, "find the commits that jobs have loaded");
        }
        let changes = self.tally.lock().changes(Taking::Nothing);
        let all = UsageSheet::merged([changes, self.unsaved()]);
        all.with(all.rows.iter().filter(|row| query.has(row, &all.loaded[row.loaded as usize])))
    }

    /// Stores what was collected.
    pub async fn save(&self) -> Result<()> {
        self.save_up_to(u64::MAX, |sheet| self.store_sheet(sheet)).await
    }

    /// Like [`Self::save`], for a node that lets another one store its rows.
    pub async fn save_with<F: Future<Output = Result<()>>>(
        &self,
        send: impl FnOnce(UsageSheet) -> F,
    ) -> Result<()> {
        self.save_up_to(u64::MAX, send).await
    }

    /// Returns when the rows of another node are stored.
    pub async fn save_for_other(&self, sheet: UsageSheet) -> Result<()> {
        let number = self.unsaved.lock().add(sheet)?;
        self.store.files.clock().sleep(GATHER_TIME).await;
        self.save_up_to(number, |sheet| self.store_sheet(sheet)).await
    }

    async fn save_up_to<F: Future<Output = Result<()>>>(
        &self,
        number: u64,
        store: impl FnOnce(UsageSheet) -> F,
    ) -> Result<()> {
        let _turn = self.saving.lock().await;
        let (newest, sheet) = match &mut *self.unsaved.lock() {
            unsaved if unsaved.saved >= number.min(unsaved.newest) => return Ok(()),
            unsaved => (unsaved.newest, unsaved.merged()),
        };
        store(sheet).await?;
        let mut unsaved = self.unsaved.lock();
        unsaved.saved = newest;
        unsaved.sheets.retain(|number, _| *number > newest);
        Ok(())
    }

    async fn store_sheet(&self, sheet: UsageSheet) -> Result<()> {
        let first_day = self.first_day(self.retention().await?);
        let sheet = sheet.with(sheet.rows.iter().filter(|row| row.day() >= first_day));
        if sheet.is_empty() { Ok(()) } else { Archive(self.store.clone()).add(sheet).await }
    }

    /// Deletes what is older than the retention, and merges the files of each day.
    pub async fn tidy(&self) -> Result<()> {
        // A cache that is not managed any more records nothing, but keeps what it has for the usual time.
        let retention = self.store.policy().await?.settings().unwrap_or_default().keep_usage_seconds;
        let archive = Archive(self.store.clone());
        archive.expire(self.first_day(retention)).await?;
        archive.merge().await
    }

    /// Limits a query to what this user may see, and gives its repositories their other names, too.
    pub async fn prepare(&self, mut query: UsageQuery, user: Option<&User>) -> Result<UsageQuery> {
        let refuse = |kind, reason: &str| Err(Error::new(kind, reason.to_owned()));
        let Some(settings) = self.store.policy().await?.settings() else {
            return refuse(
                Kind::Invalid,
                "only a managed cache has a record of use; `hfcache managed on` converts it",
            );
        };
        let Some(user) = user.filter(|user| user.uid != NOBODY) else {
            return refuse(
                Kind::NotPermitted,
                "only users that a node can identify may see the record of use",
            );
        };
        query.is_own = !settings.is_curator(user);
        if query.is_own && query.uid.replace(user.uid).is_some_and(|uid| uid != user.uid) {
            return refuse(Kind::NotPermitted, "only root and curators may see what other users have loaded");
        }
        for name in query.repos.clone() {
            let stored = self.store.stored_name(&name).await?;
            // Loads from before a move have the old name.
            query.repos.extend(aliases_of(&self.store, &stored).await?);
            query.repos.push(stored);
        }
        Ok(query)
    }

    /// `recent` has the answers of all nodes to [`Self::recent`]. Ask them first, or rows could slip through.
    pub async fn report(&self, query: UsageQuery, recent: Vec<UsageSheet>) -> Result<UsageReport> {
        let retention = self.retention().await?;
        let since = if query.with_saving { 0 } else { query.since.unwrap_or(0) };
        let first_day = self.first_day(retention).max(since / DAY);
        let last_day = query.until.unwrap_or(u64::MAX) / DAY;
        let archive = Archive(self.store.clone());
        let recent = compute(|| UsageSheet::merged(recent)).await?;
        let mut recent: BTreeMap<_, _> =
            recent.parts(usize::MAX).map(|part| (part.rows[0].day(), part)).collect();
        let mut days = archive.days().await?;
        for day in recent.keys() {
            days.entry(*day).or_default();
        }
        let mut summation = Summation::new(query);
        let mut unreadable = 0;
        for (day, names) in days.into_iter().rev().filter(|(day, _)| (first_day..=last_day).contains(day)) {
            let mut stored = archive.read_day(day, names).await?;
            stored.sheets.extend(recent.remove(&day));
            unreadable += stored.unreadable;
            summation = compute(move || summation.with_day(day, stored.sheets)).await?;
        }
        Ok(UsageReport { keep_seconds: retention, unreadable, ..compute(|| summation.finish()).await? })
    }
}
