//! The backups of the metadata on this node, in `DATA/backups`. A few storage nodes write their own, so that
//! they survive the loss of other nodes. See docs/adr/0011-backups-of-the-metadata.md.

use crate::units::{bytes, earlier, parse_utc, utc};
use hfcache_base::error::Context as _;
use hfcache_base::limits::MIB;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::{Disk, Meta};
use hfcache_base::{Error, Kind, Result, blocking};
use hfcache_raft::consensus::{Consensus, CurrentState, LoadedBackup, backup};
use hfcache_storage::RealDisk;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{Mutex, OwnedMutexGuard};

const SUFFIX: &str = ".backup";
/// A backup that is being written.
const UNFINISHED: &str = "unfinished";
/// A backup that is being read.
const LOADED: &str = "loaded.redb";
/// All backups are kept for a day, and one a day for two weeks.
const DAY: Duration = Duration::from_secs(86_400);
const DAYS: u32 = 14;
/// Backups may use the size of the disk divided by this. The newest one is always kept.
const DISK_PART: u64 = 20;
/// None is written or unpacked if less would be left on the disk, which Raft needs more.
const FREE_MIN: u64 = 512 * MIB;
/// How much larger a backup is when it is unpacked, at most.
const UNPACKED: u64 = 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupFile {
    /// The time of the newest change in the backup, by the cluster's clock.
    pub time: Timestamp,
    pub path: PathBuf,
    pub bytes: u64,
    /// When it was written, by the clock of this machine. Later than `time` if nothing has changed since.
    pub written: SystemTime,
}

pub struct Backups {
    dir: PathBuf,
    consensus: Arc<Consensus>,
    /// A lock that is held while a backup is written or used.
    busy: Arc<Mutex<()>>,
    /// The last one that was written, and a log index that it contains.
    last: parking_lot::Mutex<Option<(PathBuf, u64)>>,
    others: parking_lot::Mutex<Option<Writers>>,
}

/// The nodes that save the backups instead of this one.
#[derive(Clone)]
pub struct Writers {
    pub names: Vec<String>,
    pub every: Duration,
}

/// A backup in use.
pub struct OpenBackup {
    pub file: BackupFile,
    pub content: LoadedBackup,
    /// Newer ones that are damaged.
    pub damaged: Vec<BackupFile>,
    _busy: OwnedMutexGuard<()>,
}

impl Backups {
    pub fn new(dir: PathBuf, consensus: Arc<Consensus>) -> Self {
        Self { dir, consensus, busy: Arc::default(), last: Default::default(), others: Default::default() }
    }

    /// All backups, oldest first.
    pub fn list(&self) -> Result<Vec<BackupFile>> {
        list(&self.dir)
    }

    /// Writes a backup, unless nothing has changed since the last one. That then counts as written now.
    pub async fn keep_up(&self) -> Result<()> {
        *self.others.lock() = None;
        let last =
            self.last.lock().clone().filter(|(_, applied)| *applied == self.consensus.status().applied);
        let touch = move || {
            Ok(last.is_some_and(|(path, _)| {
                File::open(path).and_then(|file| file.set_modified(SystemTime::now())).is_ok()
            }))
        };
        if !blocking::run(touch).await? {
            let file = self.write().await?;
            tracing::debug!(path = %file.path.display(), bytes = file.bytes, "saved a backup");
        }
        Ok(())
    }

    /// Records that other nodes save the backups, and deletes those that no newer ones will push out.
    pub async fn leave_to(&self, others: Writers) -> Result<()> {
        *self.others.lock() = Some(others);
        let dir = self.dir.clone();
        let busy = self.reserve().await;
        blocking::run(move || {
            let _busy = busy;
            let is_old = |file: &BackupFile| file.written.elapsed().is_ok_and(|age| age > DAY * DAYS);
            list(&dir)?.into_iter().filter(is_old).try_for_each(|old| RealDisk.remove(&old.path))
        })
        .await
    }

    /// Writes a backup of the newest state, and deletes old ones.
    pub async fn write(&self) -> Result<BackupFile> {
        let dir = self.dir.clone();
        let consensus = self.consensus.clone();
        let busy = self.reserve().await;
        let applied = consensus.status().applied;
        blocking::run(move || {
            let _busy = busy;
            let written = write(&dir, &consensus)?;
            for old in surplus(&list(&dir)?, RealDisk.space(&dir)?.total / DISK_PART) {
                RealDisk.remove(&old.path)?;
            }
            Ok(written)
        })
        .await
        .inspect(|file| *self.last.lock() = Some((file.path.clone(), applied)))
        .map_err(|e| e.context("back up the metadata"))
    }

    /// Waits until nobody writes or uses a backup. Blocking work goes on if its caller gives up, and must
    /// keep this until it ends.
    async fn reserve(&self) -> OwnedMutexGuard<()> {
        self.busy.clone().lock_owned().await
    }

    /// Reads a whole backup, and fails if it is damaged.
    pub async fn check(&self, file: BackupFile, progress: impl Fn(u64) + Send + 'static) -> Result<()> {
        blocking::run(move || backup::check(open(&file.path)?, &progress)).await
    }

    /// Opens the newest undamaged backup from before a time.
    pub async fn open(
        &self,
        before: Timestamp,
        progress: impl Fn(u64) + Send + 'static,
    ) -> Result<OpenBackup> {
        let dir = self.dir.clone();
        let busy = self.reserve().await;
        let others = self.others.lock().clone();
        blocking::run(move || {
            others.map_or(Ok(()), |others| require_recent(&list(&dir)?, before, &others))?;
            open_newest(&dir, before, &progress, busy)
        })
        .await
    }
}

/// Fails if other nodes have a newer backup from before a time. An older one would bring back what had been
/// deleted by then.
fn require_recent(files: &[BackupFile], before: Timestamp, others: &Writers) -> Result<()> {
    let due = SystemTime::UNIX_EPOCH + Duration::from_nanos(earlier(before, others.every).0.max(0) as u64);
    if files.iter().rfind(|file| file.time <= before).is_some_and(|file| file.written >= due) {
        return Ok(());
    }
    let reason = format!(
        "this node has no recent backup from {} or before. Run this on a node that saves them: {}",
        utc(before),
        others.names.join(", ")
    );
    Err(Error::new(Kind::NotFound, reason))
}

fn open_newest(
    dir: &Path,
    before: Timestamp,
    progress: &dyn Fn(u64),
    busy: OwnedMutexGuard<()>,
) -> Result<OpenBackup> {
    let files = list(dir)?;
    let oldest =
        files.first().map_or("it has none".into(), |file| format!("its oldest is from {}", utc(file.time)));
    let mut damaged = Vec::new();
    for file in files.into_iter().rev().filter(|file| file.time <= before) {
        require_space(dir, file.bytes.saturating_mul(UNPACKED))?;
        let load = |backup| LoadedBackup::new(Arc::new(RealDisk), dir.join(LOADED), backup, progress);
        match open(&file.path).and_then(load) {
            Ok(content) => return Ok(OpenBackup { file, content, damaged, _busy: busy }),
            Err(e) if e.kind() == Kind::NoSpace => return Err(e.context("unpack the backup")),
            Err(e) => {
                tracing::warn!(error = %e, path = %file.path.display(), "this backup is damaged; using an older one");
                damaged.push(file);
            }
        }
    }
    let reason = format!(
        "this node has no undamaged backup from {} or before: {oldest}. Choose a later time, try another storage node, or use \
         `hfcache trash restore`",
        utc(before)
    );
    Err(Error::new(Kind::NotFound, reason))
}

fn open(path: &Path) -> Result<File> {
    File::open(path).doing(|| format!("open {}", path.display()))
}

fn require_space(dir: &Path, wanted: u64) -> Result<()> {
    let free = RealDisk.space(dir)?.free;
    let wanted = FREE_MIN + wanted;
    if free >= wanted {
        return Ok(());
    }
    let dir = dir.display();
    let reason = format!("{} must be free on the disk of {dir}, but only {} are", bytes(wanted), bytes(free));
    Err(Error::new(Kind::NoSpace, reason))
}

/// Names can be sorted, and copied by tools that take a colon for the end of a host name.
fn name(time: Timestamp) -> String {
    format!("{}{SUFFIX}", utc(time).replace(':', "-"))
}

fn time_of(name: &str) -> Option<Timestamp> {
    let (date, time) = name.strip_suffix(SUFFIX)?.split_once('T')?;
    parse_utc(&format!("{date}T{}", time.replace('-', ":")))
}

/// The backups in a directory, the oldest first.
pub fn list(dir: &Path) -> Result<Vec<BackupFile>> {
    let mut files = Vec::new();
    for path in RealDisk.list(dir)? {
        let Some(time) = path.file_name().and_then(|name| time_of(name.to_str()?)) else { continue };
        match std::fs::metadata(&path).and_then(|file| Ok((file.len(), file.modified()?))) {
            Ok((bytes, written)) => files.push(BackupFile { time, path, bytes, written }),
            // Just deleted.
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
            Err(e) => return Err(Error::io(e).context(format!("access {}", path.display()))),
        }
    }
    files.sort_by_key(|file| file.time);
    Ok(files)
}

fn write(dir: &Path, consensus: &Consensus) -> Result<BackupFile> {
    RealDisk.create_dir(dir)?;
    // A crash may have left one.
    RealDisk.remove(&dir.join(LOADED))?;
    require_space(dir, list(dir)?.last().map_or(0, |file| file.bytes))?;
    let state = CurrentState::new(consensus);
    let time = state.time()?;
    let new = dir.join(UNFINISHED);
    let path = dir.join(name(time));
    let save = || -> Result<u64> {
        let file = File::create(&new).doing(|| format!("create {}", new.display()))?;
        state.write(&file)?;
        file.sync_all()?;
        std::fs::rename(&new, &path)?;
        File::open(dir)?.sync_all()?;
        Ok(file.metadata()?.len())
    };
    match save() {
        Ok(bytes) => Ok(BackupFile { time, path, bytes, written: SystemTime::now() }),
        Err(e) => {
            RealDisk.remove(&new)?;
            Err(e)
        }
    }
}

/// The backups to delete. `files` are sorted by time.
fn surplus(files: &[BackupFile], bytes_max: u64) -> Vec<&BackupFile> {
    let Some(newest) = files.last() else { return Vec::new() };
    let day = |file: &BackupFile| file.time.0.div_euclid(DAY.as_nanos() as i64);
    let recent = earlier(newest.time, DAY);
    let oldest = earlier(newest.time, DAY * DAYS);
    let mut bytes = 0;
    let mut last_kept = None;
    let mut surplus = Vec::new();
    for file in files.iter().rev() {
        bytes += file.bytes;
        let is_wanted = file.time > recent || (file.time > oldest && last_kept != Some(day(file)));
        if file == newest || (is_wanted && bytes <= bytes_max) {
            last_kept = Some(day(file));
        } else {
            bytes -= file.bytes;
            surplus.push(file);
        }
    }
    surplus
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(hours: i64) -> BackupFile {
        let time = Timestamp(hours * 3_600_000_000_000);
        let written = SystemTime::UNIX_EPOCH;
        BackupFile { time, path: PathBuf::new(), bytes: 10, written }
    }

    #[test]
    fn the_name_of_a_backup_is_its_time() {
        let time = Timestamp(1_794_887_953_000_000_000);
        assert_eq!(name(time), "2026-11-17T03-59-13Z.backup");
        assert_eq!(time_of(&name(time)), Some(time));
        for other in [UNFINISHED, LOADED, "2026-11-17.backup", "2026-11-17T03-59-13Z"] {
            assert_eq!(time_of(other), None, "{other}");
        }
    }

    #[test]
    fn a_node_that_has_stopped_to_save_backups_only_uses_them_for_their_own_time() {
        let hour = Duration::from_secs(3_600);
        let files = [5, 6]
            .map(|hours| BackupFile { written: SystemTime::UNIX_EPOCH + hour * hours as u32, ..at(hours) });
        let others = Writers { names: vec!["a".into(), "b".into()], every: hour };
        let is_used = |hours| require_recent(&files, at(hours).time, &others).is_ok();
        assert_eq!([4, 5, 7, 8].map(is_used), [false, true, true, false]);
    }

    #[test]
    fn old_backups_go_but_one_a_day_stays_for_two_weeks() {
        let files: Vec<_> = (0..24 * 30).map(at).collect();
        let surplus_of = |bytes_max| surplus(&files, bytes_max).len();
        let kept = files.len() - surplus_of(u64::MAX);
        assert!((24 + 12..=24 + 14).contains(&kept), "{kept}");
        assert_eq!(files.len() - surplus_of(55), 5, "the newest that fit");
        assert_eq!(files.len() - surplus_of(0), 1, "the newest one always stays");
        assert!(!surplus(&files, 0).contains(&&at(24 * 30 - 1)));
        assert!(surplus(&[], 0).is_empty());
    }
}
