//! Reads and stores the [records of commits](hfcache_layout::record). Old data, root's own changes and
//! crashes leave commits without a whole record. Only [`CommitRecords::infer`] guesses what is missing.

use super::io::{CacheIndex, Stat};
use super::repo::Repo;
use hfcache_base::meta::{FileKind, Timestamp, XattrMode};
use hfcache_base::{Kind, Result};
use hfcache_layout::origin::Origin;
use hfcache_layout::record::{ANSWER, Audience, CommitRecord, HubAnswer, Intake, ListFacts, RECORD};
use hfcache_layout::tree::Tree;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// The records of the commits of one repository.
#[derive(Clone, Copy)]
pub struct CommitRecords<'a> {
    repo: &'a Repo,
    /// `None` for a directory that is not reached through a node. Nothing is stored there.
    index: Option<&'a dyn CacheIndex>,
}

impl Repo {
    pub fn records(&self) -> CommitRecords<'_> {
        CommitRecords { repo: self, index: self.io.index() }
    }

    /// Whether any commit is no upload. If all are, the repository only shares its name with the Hub's.
    pub async fn has_commits_of_hub(&self) -> Result<bool> {
        Ok(self.records().all().await?.values().any(|record| !record.is_upload()))
    }
}

impl CommitRecords<'_> {
    /// An empty record if nothing of the commit is here.
    pub async fn of(self, commit: &str) -> Result<CommitRecord> {
        self.of_listed(commit, None).await
    }

    /// Like [`Self::of`], for a caller who may have read the list of files already.
    pub(crate) async fn of_listed(self, commit: &str, tree: Option<&Tree>) -> Result<CommitRecord> {
        if let Some(index) = self.index
            && let Some(record) = index.stored_record(&self.repo.id, commit).await?
        {
            return Ok(record);
        }
        Box::pin(self.infer(commit, tree, false)).await
    }

    /// The records of all commits.
    pub async fn all(self) -> Result<BTreeMap<String, CommitRecord>> {
        Ok(self.all_counting().await?.0)
    }

    /// Returns the records of all commits, and how many had no whole record.
    async fn all_counting(self) -> Result<(BTreeMap<String, CommitRecord>, u64)> {
        let stored = match self.index {
            Some(index) => index.stored_records(&self.repo.id).await?,
            None => self.repo.commits().await?.into_iter().map(|commit| (commit, None)).collect(),
        };
        let made = stored.values().filter(|record| record.is_none()).count() as u64;
        let mut records = BTreeMap::new();
        for (commit, record) in stored {
            let record = match record {
                Some(record) => record,
                None => Box::pin(self.infer(&commit, None, true)).await?,
            };
            records.insert(commit, record);
        }
        Ok((records, made))
    }

    /// Stores what the record of a commit lacks. This needs no lock.
    pub async fn make(self, commit: &str) -> Result<()> {
        match self.index {
            Some(index) if index.stored_record(&self.repo.id, commit).await?.is_none() => {
                Box::pin(self.infer(commit, None, true)).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Like [`Self::make`], for all commits. Returns how many had no whole record.
    pub async fn make_all(self) -> Result<u64> {
        if self.index.is_some() { Ok(self.all_counting().await?.1) } else { Ok(0) }
    }

    /// Completes the stored parts of a record from the files, and with `keeps` stores the result.
    async fn infer(self, commit: &str, tree: Option<&Tree>, keeps: bool) -> Result<CommitRecord> {
        let Repo { id, io } = self.repo;
        let keeps = keeps && self.index.is_some();
        let mut record = CommitRecord::default();
        let Some((_, used)) = self.use_file(commit).await? else { return Ok(record) };
        record.used = used.modified;
        record.answer = self.attribute(&used, ANSWER).await?;

        let list = io.stat(&id.tree_path(commit)).await?;
        if let Some(file) = &list {
            let stamp = (file.size, file.modified);
            record.list =
                self.attribute(file, RECORD).await?.filter(|facts: &ListFacts| facts.stamp == stamp);
            let read =
                if record.list.is_none() && tree.is_none() { self.repo.tree(commit).await? } else { None };
            if record.list.is_none()
                && let Some(tree) = tree.or(read.as_deref())
            {
                let mut facts = ListFacts::of(tree, stamp);
                if keeps {
                    facts.has_no_extras = self.is_as_listed(commit, tree).await?;
                    self.store(file, RECORD, &facts, XattrMode::Any).await?;
                }
                record.list = Some(facts);
            }
        }

        let Some(file) = self.origin_file(commit).await? else { return Ok(record) };
        record.origin = self.repo.origin(commit).await?;
        if let Some(intake) = self.attribute(&file, RECORD).await? {
            return Ok(CommitRecord { intake, ..record });
        }
        // Recording a use gives the origin the same mtime and ctime, whereas a new one got its name after it was
        // written. New permissions also change the ctime. Then the use shows in that the origin, which was
        // written before the list of files, is newer than that.
        let is_unused =
            file.modified != file.changed && list.is_none_or(|list| file.modified <= list.modified);
        let audience = self.audience(&record).await?;
        record.intake = Intake { audience, unused_at: is_unused.then_some(file.modified) };
        if keeps {
            self.store(&file, RECORD, &record.intake, XattrMode::Create).await?;
        }
        Ok(record)
    }

    /// Whether all that the snapshot has is in the list. An old import may have added files.
    async fn is_as_listed(self, commit: &str, tree: &Tree) -> Result<bool> {
        let held = self.repo.io.names_below(&self.repo.id.snapshot_path(commit)).await?;
        Ok(held.iter().all(|path| tree.file(path).is_some()))
    }

    /// Who may see a commit. Whoever can read a repository now is right to see all of its commits, so this is
    /// never too wide.
    async fn audience(self, record: &CommitRecord) -> Result<Audience> {
        let was_public = record.is_public_download()
            && record.list.as_ref().is_some_and(|list| list.is_described && !list.is_restricted);
        match self.index {
            _ if was_public => Ok(Audience::Everybody),
            Some(index) => index.present_audience(&self.repo.id).await,
            None => Ok(Audience::default()),
        }
    }

    /// Adds a user to the audience of a commit, or with `None` everybody. The caller has the lock for commits.
    pub async fn widen(self, commit: &str, user: Option<u32>) -> Result<()> {
        let mut intake = self.of(commit).await?.intake;
        let Some(file) = self.origin_file(commit).await? else { return Ok(()) };
        intake.audience.add(user);
        self.store(&file, RECORD, &intake, XattrMode::Any).await
    }

    pub async fn put_answer(self, commit: &str, answer: HubAnswer) -> Result<()> {
        // The attribute changes a time that `infer` needs.
        self.make(commit).await?;
        let Some((_, file)) = self.use_file(commit).await? else { return Ok(()) };
        self.store(&file, ANSWER, &answer, XattrMode::Any).await
    }

    pub(crate) async fn put_facts(self, commit: &str, facts: &ListFacts) -> Result<()> {
        let Some(file) = self.repo.io.stat(&self.repo.id.tree_path(commit)).await? else { return Ok(()) };
        self.store(&file, RECORD, facts, XattrMode::Any).await
    }

    /// Replaces the origin of a commit, and keeps its audience. The caller has the lock for commits.
    pub async fn replace_origin(self, commit: &str, origin: &Origin) -> Result<()> {
        let intake = Intake { unused_at: None, ..self.of(commit).await?.intake };
        self.repo.io.put(&self.repo.id.origin_path(commit), &origin.to_json()).await?;
        let Some(file) = self.origin_file(commit).await? else { return Ok(()) };
        self.store(&file, RECORD, &intake, XattrMode::Any).await
    }

    /// The file whose modification time is the last use. What root has put there by hand has no origin.
    async fn use_file(self, commit: &str) -> Result<Option<(String, Stat)>> {
        let Repo { id, io } = self.repo;
        for path in [id.origin_path(commit), id.tree_path(commit), id.snapshot_path(commit)] {
            if let Some(stat) = io.stat(&path).await? {
                return Ok(Some((path, stat)));
            }
        }
        Ok(None)
    }

    async fn origin_file(self, commit: &str) -> Result<Option<Stat>> {
        let found = self.repo.io.stat(&self.repo.id.origin_path(commit)).await?;
        Ok(found.filter(|file| file.kind == FileKind::File))
    }

    /// When a commit was last used; `None` if it is gone.
    pub async fn last_use(self, commit: &str) -> Result<Option<Timestamp>> {
        Ok(self.use_file(commit).await?.map(|(_, stat)| stat.modified))
    }

    pub(crate) async fn record_use(self, commit: &str) -> Result<()> {
        match self.use_file(commit).await? {
            Some((path, _)) => self.repo.io.touch(&path).await,
            None => Ok(()),
        }
    }

    async fn attribute<T: DeserializeOwned>(self, file: &Stat, name: &[u8]) -> Result<Option<T>> {
        let Some(index) = self.index else { return Ok(None) };
        Ok(index.raw_attribute(file, name).await?.and_then(|json| serde_json::from_slice(&json).ok()))
    }

    /// A node that may not write, or has no space, does without: the record is then inferred each time.
    async fn store(
        self,
        file: &Stat,
        name: &[u8],
        value: &(impl Serialize + Sync),
        mode: XattrMode,
    ) -> Result<()> {
        let Some(index) = self.index else { return Ok(()) };
        // Text and numbers always have a JSON form.
        let json = serde_json::to_vec(value).unwrap_or_default();
        match index.put_raw_attribute(file, name, &json, mode).await {
            Err(error) if error.kind().is_transient() => return Err(error),
            Err(error) if error.kind() != Kind::Exists => {
                tracing::debug!(repo = %self.repo.id, %error, "store the record of a commit");
            }
            _ => {}
        }
        Ok(())
    }
}
