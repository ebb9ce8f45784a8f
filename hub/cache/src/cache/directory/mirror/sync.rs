//! Lists the mirror of a tree, and makes it equal to its source. An interrupted run can be repeated.

use crate::cache::directory::files::create_draft;
use crate::cache::directory::parallel::each;
use crate::cache::io::random_suffix;
use hfcache_base::InodeId;
use hfcache_base::meta::FileKind;
use hfcache_layout::mirror::plan::{MirrorListing, MirrorPlan, MirrorPlanner, Sighting};
use hfcache_layout::mirror::{
    MirrorChange, MirrorContent, MirrorEntry, MirrorNote, MirrorOutcome, MirrorPage, split, way_to,
};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fs::{self, File, TryLockError};
use std::io::{Error, ErrorKind, Result};
use std::path::{Path, PathBuf};

/// Most directories in one question, and most changes in one request.
const DIRECTORIES_MAX: usize = 4_096;
const CHANGES_MAX: usize = 256;
/// About the most bytes of a request as JSON.
const REQUEST_BYTES: usize = 1 << 20;
/// A step ends with the file that makes it this large, so that an interruption loses little.
const STEP_BYTES: u64 = 8 << 30;
const LOCK: &str = "lock";
const IN_THE_WAY: &str = "the mirror has the only copy of something else at this path; move that away";

/// The node through which a command reaches the mirror. See `MirrorStore` for the calls.
pub trait MirrorNode: Sync {
    fn way(&self, path: &str) -> Result<Vec<MirrorEntry>>;
    fn list(&self, dirs: Vec<InodeId>, cookie: u64) -> Result<MirrorPage>;
    /// Returns the path of the directory in this machine's mount.
    fn open_staging(&self, top: &str) -> Result<PathBuf>;
    fn change(&self, top: &str, changes: Vec<MirrorChange>) -> Result<Vec<MirrorOutcome>>;
}

/// What reading a file of a source has shown.
pub struct SuppliedFile {
    /// Only a file in place may have none.
    pub hash: Option<String>,
    pub has_token: bool,
    pub is_in_place: bool,
}

/// Has the bytes of a source's files.
pub trait MirrorSupply: Sync {
    fn inspect(&self, path: &str, is_in_place: bool) -> Result<SuppliedFile>;
    /// Fills an empty file, and fails if that does not get this hash.
    fn copy(&self, path: &str, hash: &str, to: &mut File, progress: &(dyn Fn(u64) + Sync)) -> Result<()>;
}

/// Lists the mirror of a tree, and the directories above it.
pub fn list_mirror(node: &dyn MirrorNode, top: &str) -> Result<MirrorListing> {
    let mut above: Vec<String> = way_to(top).map(str::to_owned).collect();
    above.reverse();
    let mut listing: Vec<(String, MirrorEntry)> = above.into_iter().zip(node.way(top)?).collect();
    let is_dir = |entry: &MirrorEntry| entry.shape.kind == FileKind::Directory;
    let found = listing.last().filter(|(path, entry)| path == top && is_dir(entry));
    let mut dirs: VecDeque<_> = found.map(|(path, entry)| (path.clone(), entry.ino)).into_iter().collect();
    let mut cookie = 0;
    while !dirs.is_empty() {
        let page = node.list(dirs.iter().take(DIRECTORIES_MAX).map(|(_, ino)| *ino).collect(), cookie)?;
        for (dir, name, entry) in page.entries {
            let path = format!("{}/{name}", dirs[dir].0);
            if is_dir(&entry) {
                dirs.push_back((path.clone(), entry.ino));
            }
            listing.push((path, entry));
        }
        dirs.drain(..page.done);
        cookie = page.cookie;
    }
    Ok(listing.into_iter().collect())
}

/// Groups paths by their depth, the outermost first.
fn levels<'a>(paths: impl Iterator<Item = &'a String>) -> impl DoubleEndedIterator<Item = Vec<&'a String>> {
    let mut levels: BTreeMap<usize, Vec<&String>> = BTreeMap::new();
    paths.for_each(|path| levels.entry(path.matches('/').count()).or_default().push(path));
    levels.into_values()
}

/// One run that follows a plan.
pub struct MirrorSync<'a> {
    node: &'a dyn MirrorNode,
    supply: &'a dyn MirrorSupply,
    planner: &'a MirrorPlanner<'a>,
    /// Gets the number of bytes that there are to copy in addition, and that have just been copied.
    progress: &'a (dyn Fn(u64, u64) + Sync),
    /// What is at each path of the mirror by now.
    inodes: HashMap<&'a str, InodeId>,
    failures: BTreeMap<String, String>,
}

impl<'a> MirrorSync<'a> {
    pub fn new(
        node: &'a dyn MirrorNode,
        supply: &'a dyn MirrorSupply,
        planner: &'a MirrorPlanner<'a>,
        progress: &'a (dyn Fn(u64, u64) + Sync),
    ) -> Self {
        let inodes = planner.mirror.iter().map(|(path, entry)| (path.as_str(), entry.ino)).collect();
        Self { node, supply, planner, progress, inodes, failures: BTreeMap::new() }
    }

    /// Returns the paths for which it has failed, with the reasons.
    pub fn run(mut self, plan: &'a MirrorPlan) -> Result<BTreeMap<String, String>> {
        let MirrorPlanner { source, mirror, .. } = *self.planner;
        let staging = self.node.open_staging(&source.top)?;
        let _lock = take_staging(&staging)?;
        self.inodes.extend(self.node.way("")?.first().map(|top| ("", top.ino)));
        // First, so that nothing new arrives under permissions that the source has taken back.
        let open: Vec<_> =
            plan.described.iter().filter(|path| !self.is_dir(path) || self.was_open(path)).collect();
        self.describe(open.into_iter())?;

        let is_cleared = |path: &String| way_to(path).any(|above| plan.cleared.contains(above));
        let (in_the_way, gone): (Vec<_>, Vec<_>) = plan.removed.keys().partition(|path| is_cleared(path));
        self.remove(plan, in_the_way.into_iter().chain(&plan.cleared))?;
        for path in plan.cleared.iter().filter(|path| self.inodes.contains_key(path.as_str())) {
            self.failures.entry(path.clone()).or_insert_with(|| IN_THE_WAY.to_owned());
        }
        for level in levels(plan.directories.iter().filter(|path| !path.is_empty())) {
            let make = |path: &'a String| {
                let (dir, name) = self.place_of(path)?;
                Some((path, MirrorChange::MakeDirectory { dir, name }))
            };
            self.send(level.into_iter().filter_map(make).collect())?;
        }
        for step in self.steps(plan) {
            self.put(&step, &staging)?;
        }
        self.send(
            plan.kept.iter().map(|path| (path, MirrorChange::Keep { ino: mirror[path].ino })).collect(),
        )?;
        self.remove(plan, gone.into_iter())?;
        self.finish_directories(plan)?;
        Ok(self.failures)
    }

    /// Whether the source has a directory at a path.
    fn is_dir(&self, path: &str) -> bool {
        self.planner.source.entries.get(path).is_some_and(|new| new.shape.kind == FileKind::Directory)
    }

    /// Whether the mirror had a directory at a path, and has opened it to its readers.
    fn was_open(&self, path: &str) -> bool {
        let old = self.planner.mirror.get(path).filter(|old| old.shape.kind == FileKind::Directory);
        old.is_some_and(|old| old.note.is_some() || old.rights.mode != 0o700)
    }

    /// Divides the files and links that are to be made.
    fn steps(&self, plan: &'a MirrorPlan) -> Vec<Vec<&'a String>> {
        let (mut steps, mut bytes) = (Vec::<Vec<&String>>::new(), 0);
        for path in plan.put.iter().filter(|path| self.place_of(path).is_some()) {
            let has_room = bytes < STEP_BYTES || self.planner.is_in_place;
            match steps.last_mut() {
                Some(step) if has_room && step.len() < CHANGES_MAX => step.push(path),
                _ => {
                    steps.push(vec![path]);
                    bytes = 0;
                }
            }
            bytes += self.planner.source.entries[path].shape.size;
        }
        steps
    }

    /// Opens the new directories that have all their entries, and sets the times of those whose entries have changed.
    fn finish_directories(&mut self, plan: &'a MirrorPlan) -> Result<()> {
        let source = &self.planner.source.entries;
        let parents = plan.changes().filter_map(|path| source.get_key_value(split(path)?.0));
        let changed: BTreeSet<&String> = parents.map(|(dir, _)| dir).chain(plan.changes()).collect();
        let incomplete: BTreeSet<&str> = (plan.directories.iter().chain(&plan.put))
            .filter(|path| !self.inodes.contains_key(path.as_str()))
            .filter_map(|path| Some(split(path)?.0))
            .collect();
        let is_due = |path: &&String| {
            let is_whole = !incomplete.contains(path.as_str()) && source[*path].sighting == Sighting::Whole;
            !plan.obstacles.contains_key(*path) && (is_whole || self.was_open(path))
        };
        let due: Vec<_> = changed.into_iter().filter(|path| self.is_dir(path)).filter(is_due).collect();
        levels(due.into_iter()).rev().try_for_each(|level| self.describe(level.into_iter()))
    }

    /// The directory of a path and its name there; `None` if that could not be made, or something is in the way.
    fn place_of(&self, path: &str) -> Option<(InodeId, String)> {
        let (dir, name) = split(path)?;
        let is_blocked = |path: &str| self.failures.contains_key(path);
        let is_dir = self.planner.mirror.get(dir).is_none_or(|old| old.shape.kind == FileKind::Directory);
        if is_blocked(path) || !is_dir && is_blocked(dir) {
            return None;
        }
        Some((*self.inodes.get(dir)?, name.to_owned()))
    }

    fn describe(&mut self, paths: impl Iterator<Item = &'a String>) -> Result<()> {
        let describe = |path: &'a String| {
            let note = self.planner.note_for(path, &self.planner.source.entries[path]);
            Some((path, MirrorChange::Describe { ino: *self.inodes.get(path.as_str())?, note }))
        };
        self.send(paths.filter_map(describe).collect()).map(drop)
    }

    fn remove(&mut self, plan: &MirrorPlan, paths: impl Iterator<Item = &'a String>) -> Result<()> {
        for level in levels(paths).rev() {
            let remove = |path: &'a String| {
                let (dir, name) = self.place_of(path)?;
                let (ino, keeps_stored) =
                    (*self.inodes.get(path.as_str())?, plan.removed.get(path) == Some(&true));
                Some((path, MirrorChange::Remove { dir, name, ino, keeps_stored }))
            };
            self.send(level.into_iter().filter_map(remove).collect())?;
        }
        Ok(())
    }

    /// Makes files and links. It only copies the content that the cluster lacks.
    fn put(&mut self, paths: &[&'a String], staging: &Path) -> Result<()> {
        let mut notes = HashMap::new();
        let mut changes = Vec::new();
        for (&path, note) in paths.iter().zip(each(paths, |path| self.inspect(path))) {
            let change = match note {
                Ok(note) => {
                    let is_copied = note.hash.is_some() && !note.is_in_place;
                    notes.insert(path, note.clone());
                    self.putting(
                        note,
                        if is_copied { MirrorContent::Duplicate } else { MirrorContent::Nothing },
                    )
                }
                Err(error) => self.give_up(path, &error),
            };
            changes.extend(change.map(|change| (path, change)));
        }
        let lacking: Vec<_> = self.send(changes)?.into_iter().map(|path| (path, &notes[path])).collect();
        (self.progress)(lacking.iter().map(|(_, note)| note.shape.size).sum(), 0);
        let mut changes = Vec::new();
        for (&(path, note), staged) in
            lacking.iter().zip(each(&lacking, |(_, note)| self.stage(note, staging)))
        {
            let change = match staged {
                Ok(name) => self.putting(note.clone(), MirrorContent::Staged(name)),
                Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                    return Err(error);
                }
                Err(error) => self.give_up(path, &error),
            };
            changes.extend(change.map(|change| (path, change)));
        }
        self.send(changes).map(drop)
    }

    fn inspect(&self, path: &str) -> Result<MirrorNote> {
        let original = &self.planner.source.entries[path];
        let note = MirrorNote::new(path.to_owned(), original.shape.clone(), original.rights.clone());
        if note.shape.kind != FileKind::File || note.shape.size == 0 {
            return Ok(note);
        }
        let SuppliedFile { hash, has_token, is_in_place } =
            self.supply.inspect(path, self.planner.is_in_place)?;
        let rights = if has_token { note.rights.for_owner() } else { note.rights.clone() };
        Ok(MirrorNote { hash, has_token, is_in_place, rights, ..note })
    }

    fn stage(&self, note: &MirrorNote, staging: &Path) -> Result<String> {
        let name = random_suffix().map_err(Error::other)?;
        let path = staging.join(&name);
        let mut file = create_draft(&path)?;
        let hash = note.hash.as_deref().unwrap_or_default();
        let copied = self.supply.copy(&note.source, hash, &mut file, &|len| (self.progress)(0, len));
        // Closing a file does not tell whether its content was stored.
        copied.and_then(|()| file.sync_all()).inspect_err(|_| drop(fs::remove_file(&path)))?;
        Ok(name)
    }

    fn putting(&self, note: MirrorNote, content: MirrorContent) -> Option<MirrorChange> {
        let ((dir, _), replaces) =
            (self.place_of(&note.source)?, self.inodes.get(note.source.as_str()).copied());
        Some(MirrorChange::Put { dir, replaces, note, content })
    }

    /// Records that a file cannot be read. If it is new, it becomes an absent file, so that a job fails instead of
    /// doing without it. It may have a token.
    fn give_up(&mut self, path: &str, error: &Error) -> Option<MirrorChange> {
        let original = &self.planner.source.entries[path];
        let note = MirrorNote::new(path.to_owned(), original.shape.clone(), original.rights.for_owner());
        let note = MirrorNote { has_token: true, is_unread: true, ..note };
        let change =
            if self.inodes.contains_key(path) { None } else { self.putting(note, MirrorContent::Nothing) };
        self.failures.insert(path.to_owned(), format!("it cannot be read: {error}"));
        change
    }

    /// Has the node make changes that do not depend on each other. Returns the files whose content it lacks.
    fn send(&mut self, changes: Vec<(&'a String, MirrorChange)>) -> Result<Vec<&'a String>> {
        let mut lacking = Vec::new();
        let mut changes = changes.into_iter().peekable();
        while changes.peek().is_some() {
            let (mut paths, mut request, mut bytes) = (Vec::new(), Vec::new(), 0);
            while bytes < REQUEST_BYTES
                && request.len() < CHANGES_MAX
                && let Some((path, change)) = changes.next()
            {
                bytes += serde_json::to_vec(&change)?.len();
                paths.push((path, matches!(change, MirrorChange::Remove { .. })));
                request.push(change);
            }
            let outcomes = self.node.change(&self.planner.source.top, request)?;
            for ((path, is_removal), outcome) in paths.into_iter().zip(outcomes) {
                match outcome {
                    MirrorOutcome::Done(_) if is_removal => drop(self.inodes.remove(path.as_str())),
                    MirrorOutcome::Done(ino) => drop(self.inodes.insert(path, ino)),
                    MirrorOutcome::NoDuplicate => lacking.push(path),
                    MirrorOutcome::Kept => {}
                    MirrorOutcome::Failed(reason) => drop(self.failures.insert(path.clone(), reason)),
                }
            }
        }
        Ok(lacking)
    }
}

/// Keeps other imports of the same tree out, and removes what an interrupted one has left.
fn take_staging(dir: &Path) -> Result<File> {
    let lock = File::options().write(true).create(true).truncate(false).open(dir.join(LOCK))?;
    lock.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => Error::new(
            ErrorKind::ResourceBusy,
            "another import is writing to this mirror; repeat the command when that has finished",
        ),
        TryLockError::Error(error) => error,
    })?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name() != LOCK {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(lock)
}
