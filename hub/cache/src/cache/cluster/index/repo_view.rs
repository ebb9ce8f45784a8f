//! Reads a repository in one view of the metadata. It checks no permissions.

use crate::cache::cluster::entries::if_found;
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::meta::{Attr, FileKind, Subject, Usage};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_layout::origin::Origin;
use hfcache_layout::paths::{BLOBS, FILES_MAX, ORIGINS, RECORD_MAX, SNAPSHOTS, TREES, split_last};
use hfcache_layout::record::{ANSWER, CommitRecord, HubAnswer, ListFacts, RECORD};
use hfcache_layout::rules::names::{commit_of_entry, parse_ref};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// A repository has about a dozen entries, unless somebody has put more there.
const PARTS_MAX: usize = 64;

/// Names or paths, with their attributes.
pub(crate) type Entries = Vec<(String, Attr)>;

pub struct RepoView<'a> {
    pub view: &'a dyn MetaView,
    pub dir: InodeId,
    parts: Entries,
}

/// The files that belong to one commit.
#[derive(Clone, Default)]
pub struct CommitFiles {
    origin: Option<Attr>,
    list: Option<Attr>,
    pub(crate) snapshot: Option<Attr>,
}

impl CommitFiles {
    /// Whether the snapshot is marked as absent. Only known for the result of [`RepoView::commits`].
    pub fn is_absent(&self) -> bool {
        self.snapshot.as_ref().is_some_and(Attr::is_absent)
    }

    /// The bytes that eviction frees if no file of the commit has a name.
    pub(crate) fn list_bytes(&self) -> u64 {
        self.list.as_ref().map_or(0, |list| list.allocated)
    }

    /// The one whose modification time is the last use.
    pub(crate) fn use_file(&self) -> Option<&Attr> {
        self.origin.as_ref().or(self.list.as_ref()).or(self.snapshot.as_ref())
    }
}

/// The name of a directory.
pub(crate) fn name_of(view: &dyn MetaView, dir: InodeId) -> Result<String> {
    let path = view.path(dir)?;
    Ok(String::from_utf8_lossy(path.rsplit(|byte| *byte == b'/').next().unwrap_or_default()).into_owned())
}

/// Up to `most` entries of a directory. Leaves out names that are not UTF-8.
pub(crate) fn entries(view: &dyn MetaView, dir: InodeId, most: usize) -> Result<Entries> {
    let mut found = Vec::new();
    let mut cookie = 0;
    while found.len() < most {
        let limit = READDIR_PAGE.min(most - found.len());
        let page = view.readdir(dir, cookie, limit)?;
        let is_last = page.len() < limit;
        cookie = page.last().map_or(cookie, |last| last.cookie);
        found.extend(
            page.into_iter().filter_map(|entry| Some((String::from_utf8(entry.name).ok()?, entry.attr))),
        );
        if is_last {
            break;
        }
        if found.len() > FILES_MAX {
            return Err(Kind::TooLarge.into());
        }
    }
    Ok(found)
}

fn attribute<T: DeserializeOwned>(view: &dyn MetaView, ino: InodeId, name: &[u8]) -> Result<Option<T>> {
    Ok(view.xattr(ino, name)?.and_then(|json| serde_json::from_slice(&json).ok()))
}

/// What the Hub has last said about the commit whose use this file records.
pub(crate) fn answer_in(view: &dyn MetaView, use_file: InodeId) -> Result<Option<HubAnswer>> {
    attribute(view, use_file, ANSWER)
}

impl<'a> RepoView<'a> {
    pub fn open(view: &'a dyn MetaView, dir: InodeId) -> Result<Self> {
        Ok(Self { view, dir, parts: entries(view, dir, PARTS_MAX)? })
    }

    /// A directory of the repository, such as `blobs`.
    pub fn part(&self, name: &str) -> Result<Option<Attr>> {
        let found = match self.parts.iter().find(|(part, _)| part == name) {
            None if self.parts.len() >= PARTS_MAX => if_found(self.view.lookup(self.dir, name.as_bytes()))?,
            found => found.map(|(_, attr)| attr.clone()),
        };
        Ok(found.filter(|part| part.kind == FileKind::Directory))
    }

    pub fn find(&self, part: &str, name: &str) -> Result<Option<Attr>> {
        let Some(part) = self.part(part)? else { return Ok(None) };
        if_found(self.view.lookup(part.ino, name.as_bytes()))
    }

    pub(crate) fn some_entries(&self, part: &str, most: usize) -> Result<Entries> {
        // The size of a directory is the number of its entries.
        match self.part(part)? {
            Some(part) if part.size > 0 => entries(self.view, part.ino, most),
            _ => Ok(Vec::new()),
        }
    }

    pub(crate) fn usage(&self, part: &str) -> Result<Usage> {
        self.part(part)?.map_or(Ok(Usage::default()), |part| self.view.usage(Subject::Tree(part.ino)))
    }

    /// About `most` files and links below a directory, with their paths in it, and whether these are all.
    pub(crate) fn files_below(&self, top: InodeId, most: usize) -> Result<(Entries, bool)> {
        let mut found = Vec::new();
        let mut todo = vec![(String::new(), top)];
        let mut left = most.min(FILES_MAX);
        while let Some((prefix, dir)) = todo.pop() {
            for (name, attr) in entries(self.view, dir, left + 1)? {
                if left == 0 && most > FILES_MAX {
                    return Err(Kind::TooLarge.into());
                }
                if left == 0 {
                    // Some datasets have a directory for each of a thousand classes, and no files above those.
                    if found.len() < most / 2
                        && let Some((prefix, dir)) = todo.pop()
                    {
                        let below = self.files_below(dir, most / 2)?.0.into_iter();
                        found.extend(below.map(|(path, attr)| (format!("{prefix}{path}"), attr)));
                    }
                    return Ok((found, false));
                }
                left -= 1;
                match attr.kind {
                    FileKind::Directory => todo.push((format!("{prefix}{name}/"), attr.ino)),
                    _ => found.push((format!("{prefix}{name}"), attr)),
                }
            }
        }
        Ok((found, true))
    }

    /// What each of these names in a snapshot stands for: the blob of a link, or else itself. `None` for a link that
    /// leads nowhere.
    pub(crate) fn contents(&self, names: &[(String, Attr)]) -> Result<Vec<Option<Attr>>> {
        let content = |name: &Attr| match name.kind {
            FileKind::Symlink => {
                self.find(BLOBS, split_last(&String::from_utf8_lossy(&self.view.readlink(name.ino)?)).1)
            }
            _ => Ok(Some(name.clone())),
        };
        // All at once, so that a light member needs few round trips for them.
        let found: Vec<_> = names.iter().map(|(_, name)| content(name)).collect();
        found.into_iter().collect()
    }

    /// Like [`Self::files_below`], for the snapshot of a commit.
    pub(crate) fn files_of(&self, commit: &str, most: usize) -> Result<(Entries, bool)> {
        let snapshot = self.find(SNAPSHOTS, commit)?.filter(|dir| dir.kind == FileKind::Directory);
        snapshot.map_or(Ok((Vec::new(), true)), |dir| self.files_below(dir.ino, most))
    }

    /// Whether an absent snapshot has files in place of links, as far as its first entries tell.
    pub fn has_unhashed_files(&self, snapshot: InodeId) -> Result<bool> {
        Ok(self.files_below(snapshot, PARTS_MAX)?.0.iter().any(|(_, file)| file.is_absent()))
    }

    /// Like [`Self::files_below`], for a directory of the repository.
    pub(crate) fn files_in(&self, part: &str, most: usize) -> Result<(Entries, bool)> {
        self.part(part)?.map_or(Ok((Vec::new(), true)), |part| self.files_below(part.ino, most))
    }

    /// The content of a file; `None` unless it is small enough to be part of the metadata.
    fn inline(&self, file: &Attr) -> Result<Option<Vec<u8>>> {
        let (attr, content) = self.view.content(file.ino)?;
        Ok((content.extents.is_empty() && content.inline.len() as u64 == attr.size).then_some(content.inline))
    }

    /// The commits in these files below `refs`, sorted. `None` if a file would have to be opened.
    pub fn refs_among(&self, files: &[(String, Attr)]) -> Result<Option<Vec<(String, String)>>> {
        let mut found = Vec::new();
        for (name, file) in
            files.iter().filter(|(_, file)| file.kind == FileKind::File && file.size <= RECORD_MAX)
        {
            let Some(text) = self.inline(file)? else { return Ok(None) };
            found.extend(parse_ref(&text).map(|commit| (name.clone(), commit)));
        }
        found.sort();
        Ok(Some(found))
    }

    pub fn commit(&self, commit: &str) -> Result<CommitFiles> {
        let name = format!("{commit}.json");
        let (origin, list) = (self.find(ORIGINS, &name), self.find(TREES, &name));
        // Only a commit without both needs the snapshot for its record.
        let is_bare = matches!((&origin, &list), (Ok(None), Ok(None)));
        let snapshot = if is_bare { self.find(SNAPSHOTS, commit)? } else { None };
        Ok(CommitFiles { origin: origin?, list: list?.filter(|list| !list.is_absent()), snapshot })
    }

    /// All commits of which something is in the cache.
    pub fn commits(&self) -> Result<BTreeMap<String, CommitFiles>> {
        let mut commits: BTreeMap<String, CommitFiles> = BTreeMap::new();
        for (name, attr) in self.some_entries(SNAPSHOTS, usize::MAX)? {
            let Some(commit) = commit_of_entry(&name) else { continue };
            commits.entry(commit.to_owned()).or_default().snapshot = Some(attr);
        }
        for (name, attr) in self.some_entries(TREES, usize::MAX)? {
            let Some(commit) = commit_of_entry(&name) else { continue };
            commits.entry(commit.to_owned()).or_default().list = Some(attr).filter(|list| !list.is_absent());
        }
        for (name, attr) in self.some_entries(ORIGINS, usize::MAX)? {
            if let Some(files) = name.strip_suffix(".json").and_then(|commit| commits.get_mut(commit)) {
                files.origin = Some(attr);
            }
        }
        Ok(commits)
    }

    /// The record of a commit; `None` unless all of it is stored and up to date.
    pub fn record(&self, files: &CommitFiles) -> Result<Option<CommitRecord>> {
        let mut record = CommitRecord::default();
        let Some(used) = files.use_file() else { return Ok(Some(record)) };
        record.used = used.mtime;
        record.answer = answer_in(self.view, used.ino)?;
        if let Some(list) = &files.list {
            let facts: Option<ListFacts> = attribute(self.view, list.ino, RECORD)?;
            let Some(facts) = facts.filter(|facts| facts.stamp == (list.size, list.mtime)) else {
                return Ok(None);
            };
            record.list = Some(facts);
        }
        if let Some(origin) = files.origin.as_ref().filter(|origin| origin.kind == FileKind::File) {
            let Some(intake) = attribute(self.view, origin.ino, RECORD)? else { return Ok(None) };
            let Some(json) = self.inline(origin)? else { return Ok(None) };
            (record.origin, record.intake) = (Origin::parse(&json), intake);
        }
        Ok(Some(record))
    }
}
