//! How imports and bundles get content into a cache. Nobody may write to a managed cache, so there the blobs
//! go to a directory of the user, from which the node takes them.

use super::files::create_draft;
use super::found::FoundContent;
use super::place::{DiskPlace, user};
use super::{PlainCache, PlainRepo, readers, wait};
use crate::cache::add::{Addition, ImportOutcome};
use crate::cache::io::{Locked, random_suffix};
use crate::cache::records::{Charge, Claims, RepoRecords};
use hfcache_base::limits::SMALL_COPY_MAX;
use hfcache_layout::origin::{CommitSource, Origin};
use hfcache_layout::paths::{ADDITION, BLOBS, IMPORTING, RepoLock};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::imported::{Author, Restriction, describe};
use std::fs::{self, File};
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::PathBuf;
use std::time::SystemTime;

/// A long history goes to the node in steps of about this size, because it only reads a limited description.
const STEP_MAX: usize = 16 << 20;

/// Asks the node of a managed cache.
pub trait ImportSink: Send + Sync {
    /// The cache into which this user puts content for a repository. Fails if they may not change that.
    fn open(&self, repo: &RepoId) -> Result<PathBuf>;
    /// Makes space for so many more bytes there, or fails with the figures.
    fn reserve(&self, repo: &RepoId, bytes: u64) -> Result<()>;
    /// Lets the node take it.
    fn deliver(&self, repo: &RepoId) -> Result<ImportOutcome>;
}

/// Asks the node of a cluster, where only it can close a directory.
pub trait ImportGuard: Send + Sync {
    /// The name under which a repository is or would be stored; `None` if the node does not say.
    fn stored_name(&self, _repo: &RepoId) -> Option<RepoId> {
        None
    }

    /// See `ManagedWriter::restrict_import`.
    fn restrict(&self, repo: &RepoId, restriction: &Restriction) -> Result<String>;
}

/// Lets only one import write to a repository.
pub struct ImportSession {
    target: PlainRepo,
    /// Where the blobs go.
    staging: PlainRepo,
    /// Who may read it, in words, if the source is restricted.
    readers: Option<String>,
    device: u64,
    _lock: Locked,
}

/// The origin of what this user adds now.
pub fn origin(source: CommitSource) -> Origin {
    let time = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    Origin {
        source,
        uid: Some(rustix::process::geteuid().as_raw()),
        time,
        unchecked: 0,
        confirmed: false,
        in_place: None,
        import: None,
    }
}

impl Claims {
    /// Drops the records that only root may state, unless root imports. The node of a managed cache checks
    /// that again.
    pub fn new(restriction: Option<Restriction>, mut records: RepoRecords) -> Self {
        if !rustix::process::geteuid().is_root() {
            records.limit_to(Author::Anybody);
        }
        Self { restriction, records }
    }
}

impl ImportOutcome {
    /// What to tell the user if some files count for nobody.
    pub fn quota_note(&self) -> Option<String> {
        (self.unpaid > 0).then(|| {
            format!(
                "files that do not fit into the quotas of their users count for nobody ({} in this import); raise the quotas and repeat it",
                self.unpaid
            )
        })
    }
}

impl ImportSession {
    /// Closes a restricted repository before any of its content arrives.
    pub fn begin(target: &PlainRepo, restriction: Option<&Restriction>) -> Result<Self> {
        let readers = match (restriction, &target.cache.guard) {
            (Some(restriction), Some(guard)) => Some(guard.restrict(&target.id, restriction)?),
            (Some(restriction), None) if target.cache.sink.is_none() => {
                Some(describe(&readers::close(target, restriction)?))
            }
            _ => None,
        };
        let staging = match &target.cache.sink {
            Some(sink) => PlainCache::new(sink.open(&target.id)?).repo(target.id.clone()),
            None => target.clone(),
        };
        let id = &staging.id;
        let io = &staging.repo.io;
        let lock = wait(io.lock(&id.lock_path(RepoLock::Import), false)).map_err(|e| match e.kind() {
            ErrorKind::WouldBlock => {
                let busy =
                    "another import is writing to this repository; repeat the command when that has finished";
                Error::new(ErrorKind::ResourceBusy, busy)
            }
            _ => e,
        })?;
        // Interrupted imports have left these.
        for name in wait(io.names(&id.path(BLOBS)))?.iter().filter(|name| name.ends_with(IMPORTING)) {
            wait(io.remove(&id.blob_path(name)))?;
        }
        let device = staging.cache.path().metadata()?.dev();
        Ok(Self { target: target.clone(), staging, readers, device, _lock: lock })
    }

    /// What the user should know about an import that has ended like this.
    pub fn notes(&self, outcome: &ImportOutcome) -> Vec<String> {
        let readers =
            self.readers.iter().map(|readers| format!("it is restricted, so only {readers} may read it"));
        readers.chain(outcome.quota_note()).collect()
    }

    /// Lets a managed cache make space for blobs of this size.
    pub fn reserve(&self, bytes: u64) -> Result<()> {
        self.target.cache.sink.as_ref().map_or(Ok(()), |sink| sink.reserve(&self.target.id, bytes))
    }

    /// Whether this or an earlier import has stored a blob.
    pub fn has_blob(&self, etag: &str, size: u64) -> bool {
        self.target.has_blob(etag, size) || self.staging.has_blob(etag, size)
    }

    /// Whether a copy of this content may share its data.
    pub(super) const fn can_share(&self, content: &FoundContent) -> bool {
        content.inode.0 == self.device
    }

    /// Closing a file does not tell whether its content was stored. But a node hashes the small blobs that it takes.
    fn make_sure(&self, file: &File) -> Result<()> {
        let is_checked = self.target.cache.sink.is_some() && file.metadata()?.size() <= SMALL_COPY_MAX;
        if is_checked { Ok(()) } else { file.sync_all() }
    }

    /// Opens a blob that this import has stored.
    pub fn open_blob(&self, etag: &str) -> Result<File> {
        DiskPlace::new(self.staging.cache.path())?.join(self.staging.id.blob_path(etag)).open()
    }

    /// Stores a blob. `write` fills an empty file, and fails if that does not deserve the name.
    pub fn store<E: From<Error>>(
        &self,
        etag: &str,
        write: impl FnOnce(&mut File) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        // Two files without a known hash can turn out to have the same content.
        let temporary = format!("{etag}.{}{IMPORTING}", random_suffix().map_err(Error::other)?);
        self.staging.cache.files.create(&self.staging.id.blob_path(etag), |blob| {
            let temporary = blob.with_file_name(&temporary);
            let mut file = create_draft(&temporary)?;
            let stored = write(&mut file).and_then(|()| Ok(self.make_sure(&file)?));
            drop(file);
            let stored = stored.and_then(|()| Ok(fs::rename(&temporary, blob)?));
            Ok(stored.inspect_err(|_| drop(fs::remove_file(&temporary))))
        })?
    }

    /// Adds the commits, whose blobs are stored.
    pub fn finish(&self, addition: &Addition) -> Result<ImportOutcome> {
        let repo = &self.staging.repo;
        if addition.commits.is_empty() {
            // Removes nothing that has content.
            wait(repo.io.remove_dir(&repo.id.path(BLOBS)))?;
            if !wait(repo.is_restricted())? {
                wait(repo.io.remove_dir(&repo.id.directory()))?;
            }
            return Ok(ImportOutcome::default());
        }
        let Some(sink) = &self.target.cache.sink else {
            let unpaid = if self.target.cache.guard.is_some() { self.give_away(addition)? } else { 0 };
            let stayed =
                wait(async { repo.writer().add(&repo.lock(RepoLock::Commit).await?, addition).await })?;
            return Ok(ImportOutcome { stayed, unpaid, ..ImportOutcome::default() });
        };
        addition.check().map_err(Error::other)?;
        let mut all = ImportOutcome::default();
        for step in addition.in_steps(STEP_MAX) {
            wait(repo.io.put(&repo.id.path(ADDITION), &serde_json::to_vec(&step)?))?;
            let ImportOutcome { stayed, unpublished, unpaid } = sink.deliver(&repo.id)?;
            all.stayed.extend(stayed);
            all.unpublished.extend(unpublished);
            all.unpaid += unpaid;
        }
        Ok(all)
    }

    /// Gives blobs to their payers, because in a shared directory a blob counts for its owner. Returns how
    /// many do not fit into a quota.
    fn give_away(&self, addition: &Addition) -> Result<u64> {
        let mut unpaid = 0;
        for (etag, charge) in addition.charges() {
            let (uid, gid) = match charge {
                Charge::Named(payer) => (payer.uid, Some(payer.gid)),
                Charge::BroughtBy(uid) => (uid, user(uid).gids.first().copied()),
            };
            let given = self.target.cache.files.create(&self.target.id.blob_path(&etag), |blob| {
                let about = fs::symlink_metadata(blob)?;
                // Anybody can put a link to another file of root here.
                let is_ours = about.is_file() && about.uid() == 0 && about.nlink() == 1;
                if is_ours { lchown(blob, Some(uid), gid) } else { Ok(()) }
            });
            match given {
                Err(e) if e.kind() == ErrorKind::QuotaExceeded => unpaid += 1,
                given => given?,
            }
        }
        Ok(unpaid)
    }
}
