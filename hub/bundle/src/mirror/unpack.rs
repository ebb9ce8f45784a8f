//! Writes the mirror of a backup to an ordinary directory. That is closed and has another name until it is complete, so
//! nobody can put a link in the way. Nor can the listing, in which each entry is in a directory.

use super::pages::{SavedEntry, SavedMirror};
use super::restore::{MirrorProgress, NOT_SAVED, RestoredMirror};
use crate::scan::source::handle;
use hfcache_base::acl::{ACCESS, DEFAULT};
use hfcache_base::error::Context;
use hfcache_base::meta::FileKind;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::directory::parallel::each_on;
use hfcache_cache::cache::directory::sync::create_dirs;
use hfcache_layout::etag::git_oid;
use hfcache_layout::mirror::{IMPORTED, decode, way_to};
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, XattrFlags, fremovexattr,
    lsetxattr, mkdirat, mknodat, openat, renameat, syncfs, utimensat,
};
use rustix::io::Errno;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

const THREADS: usize = 4;
const NANOSECONDS: i64 = 1_000_000_000;

/// Makes the directory for this user alone, or opens that of an interrupted run.
fn open_draft(dir: &File, name: &str) -> io::Result<File> {
    match mkdirat(dir, name, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    let draft =
        File::from(openat(dir, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?);
    let about = draft.metadata()?;
    if about.uid() != rustix::process::geteuid().as_raw() || about.mode() & 0o077 != 0 {
        return Err(io::Error::other(
            "other users could change it; choose a new directory on a file system with permissions",
        ));
    }
    for inherited in [ACCESS, DEFAULT] {
        match fremovexattr(&draft, inherited) {
            Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(draft)
}

/// Gives an entry its owner and permissions, and last its time. If a step fails, it stays closed. Only root can give
/// files away, so those of any other user stay for that user alone.
fn describe(path: &Path, SavedEntry { shape, rights, .. }: &SavedEntry) -> io::Result<()> {
    let is_root = rustix::process::geteuid().is_root();
    if is_root {
        lchown(path, Some(rights.uid), Some(rights.gid))?;
        for (name, list) in [(DEFAULT, &rights.default_acl), (ACCESS, &rights.acl)] {
            let Some(list) = list else { continue };
            let explain =
                |error| io::Error::other(format!("it cannot have its access control list here: {error}"));
            lsetxattr(path, name, list, XattrFlags::empty()).map_err(explain)?;
        }
    }
    if shape.kind != FileKind::Symlink {
        fs::set_permissions(
            path,
            Permissions::from_mode(rights.mode & if is_root { 0o7777 } else { 0o700 }),
        )?;
    }
    let (seconds, rest) = (shape.mtime.div_euclid(NANOSECONDS), shape.mtime.rem_euclid(NANOSECONDS));
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: seconds, tv_nsec: rest },
    };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn make_directory(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && path.symlink_metadata()?.is_dir() => Ok(()),
        made => made,
    }
}

impl SavedMirror<'_> {
    /// Makes anything but a directory, unless an interrupted run has finished it.
    fn make(&self, path: &Path, entry: &SavedEntry, progress: MirrorProgress<'_>) -> io::Result<()> {
        let shape = &entry.shape;
        if let Ok(old) = path.symlink_metadata() {
            let mtime = old.mtime().saturating_mul(NANOSECONDS).saturating_add(old.mtime_nsec());
            if old.is_file() && (old.size(), mtime) == (shape.size, shape.mtime) {
                progress(0, shape.size);
                return Ok(());
            }
            fs::remove_file(path)?;
        }
        let special = |kind| mknodat(CWD, path, kind, Mode::RUSR | Mode::WUSR, shape.size);
        match shape.kind {
            FileKind::File => {
                let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
                if let Some(etag) = &entry.content {
                    let copied = self.copy_blob(etag, shape.size, &mut file, &|len| progress(0, len));
                    copied.inspect_err(|_| drop(fs::remove_file(path)))?;
                }
            }
            FileKind::Symlink => symlink(decode(&shape.target), path)?,
            FileKind::Fifo => special(FileType::Fifo)?,
            FileKind::Socket => special(FileType::Socket)?,
            FileKind::CharDevice => special(FileType::CharacterDevice)?,
            FileKind::BlockDevice => special(FileType::BlockDevice)?,
            FileKind::Directory => return make_directory(path),
        }
        describe(path, entry)
    }

    /// The entries to write besides the directories. Counts the others.
    fn files_to_unpack(&self, outcome: &mut RestoredMirror) -> Vec<(&String, &SavedEntry)> {
        let withdrawn = self.manifest.bans.withdrawn();
        let is_withdrawn = |path: &str, entry: &SavedEntry| {
            let mut names = way_to(path).filter_map(|above| self.entries[above].note.as_ref()?.name.as_ref());
            entry.content.as_ref().is_some_and(|etag| withdrawn.of_blob(etag).is_some())
                || !withdrawn.is_empty() && names.any(|name| withdrawn.of_repo(&name.repo).is_some())
        };
        let mut files = Vec::new();
        for (path, entry) in self.entries.iter().filter(|(_, entry)| !entry.is_dir()) {
            if is_withdrawn(path, entry) {
                outcome.withheld += 1;
            } else if entry.content.is_some() || !entry.has_bytes() {
                files.push((path, entry));
            } else if entry.is_in_source() {
                outcome.left_out += 1;
            } else {
                outcome.failed.insert(path.clone(), NOT_SAVED.to_owned());
            }
        }
        files
    }

    /// Makes the directory [`IMPORTED`] in `dir`. Continues where an interrupted run has stopped.
    pub fn unpack(
        &self,
        dir: &Path,
        is_dry_run: bool,
        progress: MirrorProgress<'_>,
    ) -> Result<RestoredMirror> {
        if dir.join(IMPORTED).symlink_metadata().is_ok() {
            return Err(Error::new(Kind::Exists, "it exists already; to unpack it again, move it away"));
        }
        let mut outcome = RestoredMirror::default();
        outcome.failed.extend(self.damage().map(|damage| (String::new(), damage)));
        let files = self.files_to_unpack(&mut outcome);
        outcome.files = files.len() as u64;
        let Some(top) = self.entries.get("").filter(|_top| !is_dry_run) else { return Ok(outcome) };

        create_dirs(dir)?;
        let name = format!(".{IMPORTED}-{:.8}", git_oid(self.pages.concat().as_bytes()));
        let out = File::open(dir)?;
        let draft = open_draft(&out, &name).doing(|| format!("create {}", dir.join(&name).display()))?;
        let place = |path: &str| -> PathBuf { handle(&draft).join(decode(&format!(".{path}"))) };
        let dirs: Vec<_> = self.entries.iter().skip(1).filter(|(_, entry)| entry.is_dir()).collect();
        let mut unmade = Vec::new();
        for (path, _) in &dirs {
            match make_directory(&place(path)) {
                // Anything else that has its name would get its files.
                Err(error) if error.kind() != ErrorKind::InvalidFilename => return Err(error.into()),
                Err(error) => unmade.push(((*path).clone(), error.to_string())),
                Ok(()) => {}
            }
        }
        progress(files.iter().filter(|(_, file)| file.has_bytes()).map(|(_, file)| file.shape.size).sum(), 0);
        let made = each_on(THREADS, &files, |(path, entry)| self.make(&place(path), entry, progress));
        for ((path, _), made) in files.iter().zip(made) {
            match made {
                Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                    return Err(error.into());
                }
                Err(error) => {
                    outcome.files -= 1;
                    outcome.failed.insert((*path).clone(), error.to_string());
                }
                Ok(()) => {}
            }
        }
        for (path, entry) in dirs.into_iter().rev() {
            outcome
                .failed
                .extend(describe(&place(path), entry).err().map(|error| (path.clone(), error.to_string())));
        }
        outcome.failed.extend(unmade);
        syncfs(&draft).and_then(|()| renameat(&out, &name, &out, IMPORTED)).map_err(io::Error::from)?;
        describe(&place(""), top)?;
        draft.sync_all()?;
        out.sync_all()?;
        Ok(outcome)
    }
}
