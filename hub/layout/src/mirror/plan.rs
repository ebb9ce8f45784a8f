//! Compares a source with its mirror. An import follows the plan, and then checks itself by planning again.

use super::{MirrorEntry, MirrorName, MirrorNote, MirrorRights, MirrorShape, split, way_to};
use crate::etag::is_etag;
use crate::weights::Format;
use hfcache_base::meta::FileKind;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashSet};

pub const WRITTEN: &str =
    "somebody has changed it in the mirror; remove it there to get the version of the source";
const RIGHTS_CHANGED: &str =
    "somebody has changed its owner or permissions in the mirror; change them in the source, too";
const NOT_MOUNTED: &str =
    "a file system was mounted here, and is missing now; mount it, or remove the directory from the mirror";

/// How much of a directory of the source is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum Sighting {
    #[default]
    Whole,
    /// It may have more entries. This is the reason.
    Partial(String),
    /// The cluster has taken its place, by a mount or a link.
    MovedIn,
}

/// An entry of a source.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MirrorOriginal {
    pub shape: MirrorShape,
    pub rights: MirrorRights,
    pub is_mount: bool,
    pub sighting: Sighting,
}

/// A tree of the site, with the directories above it.
#[derive(Clone, Debug, Default)]
pub struct MirrorSource {
    pub top: String,
    pub entries: BTreeMap<String, MirrorOriginal>,
}

pub type MirrorListing = BTreeMap<String, MirrorEntry>;

/// The entries below a directory, at any depth.
pub fn below<'a, T>(
    entries: &'a BTreeMap<String, T>,
    dir: &str,
) -> impl Iterator<Item = (&'a String, &'a T)> {
    // The zero follows the slash.
    entries.range(format!("{dir}/")..format!("{dir}0"))
}

/// What an import has to do, by path.
#[derive(Debug, Default)]
pub struct MirrorPlan {
    /// Entries that are in the way of one of another kind.
    pub cleared: BTreeSet<String>,
    pub directories: BTreeSet<String>,
    /// Files, links and the like that are new or have changed.
    pub put: BTreeSet<String>,
    /// Entries that only need other rights, another time or another note.
    pub described: BTreeSet<String>,
    /// What the source no longer has, each with whether it stays if the cluster has its bytes.
    pub removed: BTreeMap<String, bool>,
    /// Files in place that somebody has renamed in the mirror. They have to move in, too.
    pub kept: BTreeSet<String>,
    /// What no import can mend, with the reason.
    pub obstacles: BTreeMap<String, String>,
    /// The entries that the import leaves alone, with all that is below them.
    pub skipped: BTreeSet<String>,
}

pub struct MirrorPlanner<'a> {
    pub source: &'a MirrorSource,
    pub mirror: &'a MirrorListing,
    /// The repositories that directories have become.
    pub names: &'a BTreeMap<String, MirrorName>,
    pub is_in_place: bool,
    /// Who runs the import.
    pub importer: u32,
}

impl MirrorPlanner<'_> {
    /// The note that an entry of the source should have, as far as that is known without reading it.
    pub fn note_for(&self, path: &str, original: &MirrorOriginal) -> MirrorNote {
        let new = MirrorNote::new(path.to_owned(), original.shape.clone(), original.rights.clone());
        let old = self.mirror.get(path).and_then(|entry| own_note(path, entry));
        match old {
            _ if original.shape.kind == FileKind::Directory => MirrorNote {
                is_mount: original.is_mount,
                name: self.names.get(path).or(old.and_then(|old| old.name.as_ref())).cloned(),
                ..new
            },
            Some(old) if old.shape == new.shape => MirrorNote {
                rights: if old.has_token { new.rights.for_owner() } else { new.rights },
                is_rescued: false,
                ..old.clone()
            },
            _ => new,
        }
    }

    pub fn plan(&self) -> MirrorPlan {
        let mut plan = MirrorPlan::default();
        for (path, original) in &self.source.entries {
            if !is_within(path, &plan.skipped) {
                self.plan_entry(path, original, &mut plan);
            }
        }
        self.plan_removals(&mut plan);
        if !self.is_in_place {
            let is_renamed = |(path, old): &(&String, &MirrorEntry)| {
                old.untouched().is_some_and(|note| note.is_in_place && note.source != **path)
            };
            plan.kept = below(self.mirror, &self.source.top)
                .filter(is_renamed)
                .map(|(path, _)| path.clone())
                .collect();
        }
        plan
    }

    fn plan_entry(&self, path: &String, original: &MirrorOriginal, plan: &mut MirrorPlan) {
        let is_dir = original.shape.kind == FileKind::Directory;
        let old = self.mirror.get(path);
        let is_empty = || below(&self.source.entries, path).next().is_none();
        match &original.sighting {
            Sighting::MovedIn => return plan.skip(path, None),
            _ if old.is_some_and(|old| was_mount(path, old)) && !original.is_mount && is_empty() => {
                return plan.skip(path, Some(NOT_MOUNTED));
            }
            Sighting::Partial(reason) => drop(plan.obstacles.insert(path.clone(), reason.clone())),
            Sighting::Whole => {}
        }
        let make = |plan: &mut MirrorPlan| {
            if is_dir { &mut plan.directories } else { &mut plan.put }.insert(path.clone());
        };
        let Some(old) = old else { return make(plan) };
        let wanted = self.note_for(path, original);
        let note = own_note(path, old);
        let is_same = old.shape == wanted.shape || is_dir && old.shape.kind == FileKind::Directory;
        if !is_same {
            if note.is_none() && !self.gives_way(old) {
                return plan.skip(path, Some(WRITTEN));
            }
            if is_dir || old.shape.kind == FileKind::Directory {
                plan.cleared.insert(path.clone());
            }
            return make(plan);
        }
        let Some(note) = note else {
            if self.gives_way(old) || is_dir && old.rights == wanted.rights {
                plan.described.insert(path.clone());
            } else if old.rights != wanted.rights {
                plan.skip(path, Some(WRITTEN));
            }
            return;
        };
        if note.is_unread
            || !is_dir && !note.is_in_place && old.is_absent
            || note.is_in_place && !self.is_in_place
        {
            plan.put.insert(path.clone());
        } else if old.rights != wanted.rights && note.rights == wanted.rights {
            plan.obstacles.insert(path.clone(), RIGHTS_CHANGED.into());
        } else if path.len() < self.source.top.len() {
            // The times of the directories above a tree change with everything else in them.
            let has_changed = note.rights != wanted.rights || note.is_mount != wanted.is_mount;
            plan.described.extend(has_changed.then(|| path.clone()));
        } else if *note != wanted || old.shape != wanted.shape {
            plan.described.insert(path.clone());
        }
    }

    /// Whether an entry without a note is a link or a directory of the importer. Those have no content to lose.
    fn gives_way(&self, entry: &MirrorEntry) -> bool {
        entry.note.is_none()
            && [0, self.importer].contains(&entry.rights.uid)
            && matches!(entry.shape.kind, FileKind::Symlink | FileKind::Directory)
    }

    fn plan_removals(&self, plan: &mut MirrorPlan) {
        let source = &self.source.entries;
        let imported =
            || below(self.mirror, &self.source.top).filter(|(path, old)| own_note(path, old).is_some());
        // The whole tree was purged, or somebody has begun a new one in its place.
        let is_all_gone = !imported()
            .any(|(path, old)| old.shape.kind == FileKind::File && source.contains_key(path.as_str()));
        // A file that has only moved keeps its size and its time.
        let shapes = LazyCell::new(|| source.values().map(|new| &new.shape).collect::<HashSet<_>>());
        let purge = LazyCell::new(|| PurgeSigns::in_source(self.source));
        for (path, old) in imported().filter(|(path, _)| !source.contains_key(path.as_str())) {
            let nearest = way_to(path).find_map(|above| source.get(above));
            if is_within(path, &plan.skipped) || nearest.is_none_or(|above| above.sighting != Sighting::Whole)
            {
                continue;
            }
            if was_mount(path, old) {
                plan.skip(path, Some(NOT_MOUNTED));
            } else {
                let note = old.note.as_ref();
                let is_rescued = note.is_some_and(|note| note.is_rescued);
                let is_purged = note.is_some_and(|note| note.is_in_place) && purge.has_taken(path);
                let is_left = (is_all_gone || is_rescued) && !shapes.contains(&old.shape);
                plan.removed.insert(path.clone(), is_purged || is_left);
            }
        }
    }
}

impl MirrorPlan {
    fn skip(&mut self, path: &str, reason: Option<&str>) {
        self.skipped.insert(path.to_owned());
        self.obstacles.extend(reason.map(|reason| (path.to_owned(), reason.to_owned())));
    }

    /// The paths that an import would change.
    pub fn changes(&self) -> impl Iterator<Item = &String> {
        self.directories
            .iter()
            .chain(&self.put)
            .chain(&self.described)
            .chain(&self.kept)
            .chain(self.removed.keys())
    }
}

fn is_within(path: &str, dirs: &BTreeSet<String>) -> bool {
    !dirs.is_empty() && way_to(path).any(|above| dirs.contains(above))
}

/// The note of an entry that an import has made at this very path, and that nobody has written to.
fn own_note<'a>(path: &str, entry: &'a MirrorEntry) -> Option<&'a MirrorNote> {
    entry.untouched().filter(|note| note.source == path)
}

fn was_mount(path: &str, entry: &MirrorEntry) -> bool {
    own_note(path, entry).is_some_and(|note| note.is_mount)
}

/// A purge takes single files, and leaves a model that cannot be loaded. People remove the whole model.
struct PurgeSigns<'a> {
    source: &'a MirrorSource,
    with_weights: BTreeSet<&'a str>,
    /// The last names in the targets of links.
    linked: BTreeSet<&'a str>,
}

impl<'a> PurgeSigns<'a> {
    fn in_source(source: &'a MirrorSource) -> Self {
        let weights = source.entries.keys().filter_map(|path| split(path));
        let with_weights =
            weights.filter(|(_, name)| Format::of(name).is_some()).map(|(dir, _)| dir).collect();
        let linked =
            source.entries.values().filter_map(|entry| Some(split(&entry.shape.target)?.1)).collect();
        Self { source, with_weights, linked }
    }

    fn has_taken(&self, path: &str) -> bool {
        let is_dir =
            |dir| self.source.entries.get(dir).is_some_and(|new| new.shape.kind == FileKind::Directory);
        let Some((dir, name)) = split(path).filter(|(dir, _)| is_dir(*dir)) else { return false };
        Format::of(name).is_some() && !self.with_weights.contains(dir)
            || is_etag(name) && self.linked.contains(name)
    }
}
