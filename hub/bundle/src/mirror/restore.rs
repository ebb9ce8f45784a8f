//! Brings the mirror of a backup back into a cluster, in the way of an import whose source is the backup. It only adds
//! entries and fills absent files. It remembers the pages that it has done, so that what users remove stays removed.

use super::pages::{SavedEntry, SavedMirror};
use crate::restored::RestoredSoFar;
use hfcache_base::meta::FileKind;
use hfcache_base::{InodeId, Result};
use hfcache_cache::cache::directory::mirror::sync::{MirrorSupply, SuppliedFile};
use hfcache_cache::{MirrorNode, MirrorSync, list_mirror};
use hfcache_layout::mirror::plan::{
    MirrorListing, MirrorOriginal, MirrorPlan, MirrorPlanner, MirrorSource, Sighting,
};
use hfcache_layout::mirror::{
    KeptNote, MirrorChange, MirrorEntry, MirrorNote, MirrorOutcome, MirrorPage, MirrorRights, split, way_to,
};
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::path::PathBuf;

pub(super) const NOT_SAVED: &str = "the backup could not save its content";
const OTHER_RIGHTS: &str =
    "it has another owner or other permissions than in the backup, so it gets no files from there";

/// Gets the number of bytes that there are to copy in addition, and that have just been copied.
pub(super) type MirrorProgress<'a> = &'a (dyn Fn(u64, u64) + Sync);

/// What has become of the mirror of a backup, or would. The numbers leave out directories.
#[derive(Debug, Default, Serialize)]
pub struct RestoredMirror {
    pub files: u64,
    /// The files whose content is only in the trees that were imported in place.
    pub left_out: u64,
    /// In a cluster, the files that somebody has removed since. Outside of one, those that are withdrawn.
    pub withheld: u64,
    /// What has not come back, by its path in the mirror, with the reason.
    pub failed: BTreeMap<String, String>,
}

/// Whether a directory of the backup can get entries.
#[derive(Clone, Copy, PartialEq)]
enum Directory<'a> {
    Fit,
    Removed,
    /// This one on the way is not what it was, so its files could get other readers.
    Differs(&'a str),
}

/// What a restore has to do.
#[derive(Default)]
struct Work<'a> {
    source: MirrorSource,
    plan: MirrorPlan,
    /// The note that each path of the plan gets.
    notes: HashMap<&'a str, Option<&'a MirrorNote>>,
    /// The entries that wait for a directory that differs.
    blocked: HashSet<&'a str>,
    outcome: RestoredMirror,
}

/// What earlier imports have done to one mirror. If root removes its directory, they count no more.
struct Marks<'a> {
    restored: &'a RestoredSoFar,
    top: Option<InodeId>,
}

impl Marks<'_> {
    fn has(&self, what: &str, name: &str) -> Result<bool> {
        self.restored.has(&(self.top, what, name))
    }

    fn add(&self, what: &str, name: &str) -> Result<()> {
        self.restored.add(&(self.top, what, name))
    }
}

/// Has the entries get their saved notes, and records which are finished.
struct NotingNode<'a> {
    node: &'a dyn MirrorNode,
    notes: &'a HashMap<&'a str, Option<&'a MirrorNote>>,
    finished: Mutex<HashSet<String>>,
}

impl MirrorNode for NotingNode<'_> {
    fn way(&self, path: &str) -> io::Result<Vec<MirrorEntry>> {
        self.node.way(path)
    }

    fn list(&self, dirs: Vec<InodeId>, cookie: u64) -> io::Result<MirrorPage> {
        self.node.list(dirs, cookie)
    }

    fn open_staging(&self, top: &str) -> io::Result<PathBuf> {
        self.node.open_staging(top)
    }

    fn change(&self, top: &str, mut changes: Vec<MirrorChange>) -> io::Result<Vec<MirrorOutcome>> {
        let mut paths = Vec::new();
        for change in &mut changes {
            let note = match change {
                MirrorChange::Put { note, .. } => Some(note),
                // A file is only described so that it can be replaced.
                MirrorChange::Describe { note, .. } if note.shape.kind == FileKind::Directory => Some(note),
                _ => None,
            };
            paths.push(note.map(|note| {
                // What stands in for a damaged file has to say so.
                let saved = if note.is_unread { None } else { self.notes.get(note.source.as_str()) };
                note.instead = saved.map(|saved| Box::new(KeptNote { note: saved.cloned() }));
                note.source.clone()
            }));
        }
        let outcomes = self.node.change(top, changes)?;
        let done =
            paths.into_iter().zip(&outcomes).filter(|(_, outcome)| matches!(outcome, MirrorOutcome::Done(_)));
        self.finished.lock().extend(done.filter_map(|(path, _)| path));
        Ok(outcomes)
    }
}

impl MirrorSupply for SavedMirror<'_> {
    fn inspect(&self, path: &str, _: bool) -> io::Result<SuppliedFile> {
        let entry = &self.entries[path];
        if entry.content.is_none() && !entry.is_in_source() {
            return Err(io::Error::other(NOT_SAVED));
        }
        Ok(SuppliedFile {
            hash: entry.content.clone(),
            has_token: false,
            is_in_place: entry.content.is_none(),
        })
    }

    fn copy(&self, path: &str, hash: &str, to: &mut File, progress: &(dyn Fn(u64) + Sync)) -> io::Result<()> {
        self.copy_blob(hash, self.entries[path].shape.size, to, progress)
    }
}

/// Whether a directory is still as it was made, for root alone until it has all its entries.
fn is_unfinished(dir: &MirrorEntry) -> bool {
    dir.note.is_none() && dir.rights.uid == 0 && dir.rights.mode & 0o777 == 0o700
}

impl<'a> Work<'a> {
    fn want(
        &mut self,
        path: &'a str,
        saved: &SavedEntry,
        rights: &MirrorRights,
        note: Option<&'a MirrorNote>,
    ) {
        let (shape, rights) = (saved.shape.clone(), rights.clone());
        let original = MirrorOriginal { shape, rights, is_mount: false, sighting: Sighting::Whole };
        self.source.entries.insert(path.to_owned(), original);
        self.notes.insert(path, note);
        self.outcome.files += u64::from(!saved.is_dir());
    }

    fn add(&mut self, path: &'a str, saved: &'a SavedEntry) {
        self.want(path, saved, &saved.rights, saved.note.as_ref());
        self.outcome.left_out +=
            u64::from(saved.has_bytes() && saved.content.is_none() && saved.is_in_source());
        if saved.is_dir() { &mut self.plan.directories } else { &mut self.plan.put }.insert(path.to_owned());
    }

    /// Gives an absent file its bytes. It keeps its permissions, unless it only stands in for a damaged one.
    fn fill(&mut self, path: &'a str, saved: &'a SavedEntry, old: &'a MirrorEntry) {
        if saved.content.is_none() {
            self.outcome
                .failed
                .extend((!saved.is_in_source()).then(|| (path.to_owned(), NOT_SAVED.to_owned())));
            return;
        }
        match old.untouched() {
            Some(note) if note.is_unread => self.want(path, saved, &saved.rights, saved.note.as_ref()),
            note => {
                self.want(path, saved, &old.rights, old.note.as_ref());
                self.plan.described.extend(note.is_none().then(|| path.to_owned()));
            }
        }
        self.plan.put.insert(path.to_owned());
    }
}

impl SavedMirror<'_> {
    /// `due` are the entries that no import has brought back yet.
    fn plan<'a>(&'a self, mirror: &'a MirrorListing, due: &BTreeSet<&'a str>) -> Work<'a> {
        let mut work = Work::default();
        let on_way: HashSet<&str> = due.iter().flat_map(|path| way_to(path)).collect();
        let mut directories = HashMap::new();
        for (path, saved) in &self.entries {
            let path = path.as_str();
            let above = split(path).map_or(Directory::Fit, |(dir, _)| directories[dir]);
            let state = match (mirror.get(path), above) {
                (None, Directory::Fit) if due.contains(path) => {
                    work.add(path, saved);
                    above
                }
                (None, Directory::Differs(dir)) if due.contains(path) => {
                    work.outcome.failed.insert(dir.to_owned(), OTHER_RIGHTS.to_owned());
                    work.blocked.insert(path);
                    above
                }
                (None, _) => {
                    work.outcome.withheld += u64::from(!saved.is_dir());
                    Directory::Removed
                }
                (Some(old), Directory::Fit) if saved.is_dir() && old.shape.kind == FileKind::Directory => {
                    let is_new_top = path.is_empty() && old.note.is_none() && due.contains(path);
                    if is_new_top || is_unfinished(old) && on_way.contains(path) {
                        work.want(path, saved, &saved.rights, saved.note.as_ref());
                        work.plan.described.insert(path.to_owned());
                        above
                    } else if old.rights == saved.rights {
                        above
                    } else {
                        Directory::Differs(path)
                    }
                }
                (Some(old), _) => {
                    if old.is_absent && old.shape == saved.shape && old.rights.uid == saved.rights.uid {
                        work.fill(path, saved, old);
                    }
                    if above == Directory::Fit { Directory::Differs(path) } else { above }
                }
            };
            if saved.is_dir() {
                directories.insert(path, state);
            }
        }
        work
    }

    fn due(&self, marks: &Marks<'_>) -> Result<BTreeSet<&str>> {
        let states = self.pages.iter().map(|page| Ok((marks.has("page", page)?, marks.has("part", page)?)));
        let states = states.collect::<Result<Vec<_>>>()?;
        let mut due = BTreeSet::new();
        for (path, entry) in &self.entries {
            let (is_done, is_done_in_part) = states[entry.page];
            if !(is_done || is_done_in_part && marks.has("entry", path)?) {
                due.insert(path.as_str());
            }
        }
        Ok(due)
    }

    /// Records that all but the `left` ones of the `due` entries are back.
    fn mark(&self, marks: &Marks<'_>, due: &BTreeSet<&str>, left: &HashSet<&str>) -> Result<()> {
        let page_of = |path: &&str| self.entries[*path].page;
        let partial: HashSet<usize> = left.iter().filter(|path| due.contains(*path)).map(page_of).collect();
        for path in due.iter().filter(|path| partial.contains(&page_of(path)) && !left.contains(*path)) {
            marks.add("entry", path)?;
        }
        for page in due.iter().map(page_of).collect::<BTreeSet<_>>() {
            marks.add(if partial.contains(&page) { "part" } else { "page" }, &self.pages[page])?;
        }
        Ok(())
    }

    /// `is_own` tells that this cluster has made the backup, and has lost no changes. What its mirror lacks was then
    /// removed on purpose, unless the whole directory is gone.
    pub fn restore(
        &self,
        node: &dyn MirrorNode,
        restored: &RestoredSoFar,
        is_own: bool,
        is_dry_run: bool,
        progress: MirrorProgress<'_>,
    ) -> Result<RestoredMirror> {
        let is_gone = node.way("")?.is_empty();
        if is_gone && !is_dry_run {
            node.open_staging("")?;
        }
        let mirror = list_mirror(node, "")?;
        let marks = Marks { restored, top: mirror.get("").map(|top| top.ino) };
        if is_gone && !is_dry_run {
            marks.add("begun", "")?;
        }
        let due =
            if !is_own || is_gone || marks.has("begun", "")? { self.due(&marks)? } else { BTreeSet::new() };
        let Work { source, plan, notes, blocked: mut left, mut outcome } = self.plan(&mirror, &due);
        outcome.failed.extend(self.damage().map(|damage| (String::new(), damage)));
        if is_dry_run {
            return Ok(outcome);
        }
        if !notes.is_empty() {
            let names = BTreeMap::new();
            let planner = MirrorPlanner {
                source: &source,
                mirror: &mirror,
                names: &names,
                is_in_place: false,
                importer: 0,
            };
            let node = NotingNode { node, notes: &notes, finished: Mutex::default() };
            let mut failures = MirrorSync::new(&node, self, &planner, progress).run(&plan)?;
            let finished = node.finished.into_inner();
            left.extend(notes.keys().filter(|path| !finished.contains(**path)));
            let has_failed = |path: &&String| left.contains(path.as_str()) || failures.contains_key(*path);
            outcome.files -= plan.put.iter().filter(has_failed).count() as u64;
            outcome.failed.append(&mut failures);
        }
        self.mark(&marks, &due, &left).map(|()| outcome)
    }
}
