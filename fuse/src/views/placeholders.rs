//! What the inode numbers of placeholders stand for. A placeholder is a name that the cache has had, and that it
//! can get back.

use super::nodes::{Backing, NOBODY, Node};
use hfcache_base::handover::Topic;
use hfcache_base::meta::name_cookie;
use hfcache_base::seam::MonotonicTime;
use hfcache_base::seam::views::{FileSizes, PLACEHOLDERS};
use hfcache_base::{HandoverLog, InodeId, Result, versioned};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

/// What is forgotten gets the same number again when its path is used.
const KNOWN_MAX: usize = 1 << 16;
/// A thread counts as one that walks a snapshot until it has left that alone for so long.
const WALK_PAUSE_MAX: Duration = Duration::from_secs(60);
const LISTINGS_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Shape {
    Directory,
    /// With its size. Opening it fetches the file.
    File(u64),
    /// Following it fetches the file. Each thread has its own, because the kernel would let a second one wait
    /// for the first, where no signal reaches it.
    FetchingLink(u32),
    /// It leads to the same file in the folder of its commit.
    LinkToFolder,
    /// With the thread that copies it. Asking for its attributes fetches the file, because `cp` gives up if it
    /// opens another inode than it has seen.
    CopiedFile(u32),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Placeholder {
    /// Whose view it is in; `None` for `hub` itself.
    pub(super) owner: Option<u32>,
    /// From the top of the cache.
    pub(super) path: Vec<String>,
    pub(super) shape: Shape,
}

versioned!(13: Placeholder);

impl Placeholder {
    /// In a user's view, clients may keep their small files in a directory before its repository is back.
    pub(super) fn as_scratch(&self) -> Option<Node> {
        let owner = self.owner.filter(|owner| *owner != NOBODY && self.shape == Shape::Directory)?;
        let path = self.path.iter().map(|name| name.clone().into_bytes()).collect();
        Some(Node { owner, path, backing: Backing::Scratch, snapshot: None })
    }
}

/// The cookie and the name of an entry, and whether it is a directory.
pub(super) type Child = (u64, String, bool);

pub(super) struct Placeholders {
    known: HashMap<InodeId, Arc<Placeholder>>,
    /// When a thread has last listed a commit, or looked at what it has listed.
    walkers: HashMap<(u32, String), MonotonicTime>,
    /// The last directories that were listed, because a long listing takes many requests.
    listings: VecDeque<(Arc<FileSizes>, String, Arc<Vec<Child>>)>,
    handover: Arc<HandoverLog>,
}

pub(super) const fn has_number(id: InodeId) -> bool {
    id.0 >= PLACEHOLDERS.start && id.0 < PLACEHOLDERS.end
}

impl Placeholders {
    pub(super) fn new(handover: Arc<HandoverLog>) -> Result<Self> {
        let noted = handover.all::<Placeholder>(Topic::Placeholder)?.into_iter();
        let known = noted.filter_map(|(key, placeholder)| {
            Some((InodeId(u64::from_be_bytes(key.try_into().ok()?)), Arc::new(placeholder)))
        });
        Ok(Self { known: known.collect(), walkers: HashMap::new(), listings: VecDeque::new(), handover })
    }

    pub(super) fn get(&self, id: InodeId) -> Option<Arc<Placeholder>> {
        self.known.get(&id).cloned()
    }

    pub(super) fn number(&mut self, placeholder: &Placeholder) -> InodeId {
        if self.known.len() >= KNOWN_MAX {
            self.make_space();
        }
        let mut hasher = DefaultHasher::new();
        placeholder.hash(&mut hasher);
        let mut offset = hasher.finish();
        loop {
            let id = InodeId(PLACEHOLDERS.start + offset % (PLACEHOLDERS.end - PLACEHOLDERS.start));
            match self.known.get(&id) {
                Some(other) if **other == *placeholder => return id,
                Some(_) => offset = offset.wrapping_add(1),
                None => {
                    self.known.insert(id, Arc::new(placeholder.clone()));
                    // It may become a working directory, or be mounted in a container.
                    if placeholder.shape == Shape::Directory {
                        self.record(id);
                    }
                    return id;
                }
            }
        }
    }

    /// Lets the next process of this node know the number.
    pub(super) fn record(&self, id: InodeId) {
        if let Some(placeholder) = self.known.get(&id) {
            self.handover.put(Topic::Placeholder, &id.0.to_be_bytes(), placeholder.as_ref());
        }
    }

    /// Keeps the directories, unless they are the many.
    fn make_space(&mut self) {
        self.known.retain(|_, placeholder| placeholder.shape == Shape::Directory);
        if self.known.len() > KNOWN_MAX / 2 {
            self.known.clear();
        }
        self.handover.remove(Topic::Placeholder, &[]);
        self.known.keys().for_each(|id| self.record(*id));
    }

    pub(super) fn begin_walk(&mut self, thread: u32, commit: &str, now: MonotonicTime) {
        if self.walkers.len() >= KNOWN_MAX {
            self.walkers.clear();
        }
        self.walkers.insert((thread, commit.to_owned()), now);
    }

    /// Whether a thread looks at a name because it has listed it.
    pub(super) fn continues_walk(&mut self, thread: u32, commit: &str, now: MonotonicTime) -> bool {
        let last = self.walkers.get_mut(&(thread, commit.to_owned()));
        last.filter(|last| now.since(**last) < WALK_PAUSE_MAX).map(|last| *last = now).is_some()
    }

    /// The entries of a directory, by their cookies. `prefix` is empty, or ends in a slash.
    pub(super) fn children(&mut self, files: &Arc<FileSizes>, prefix: &str) -> Arc<Vec<Child>> {
        let known = self.listings.iter().find(|(of, dir, _)| Arc::ptr_eq(of, files) && dir == prefix);
        if let Some((.., children)) = known {
            return Arc::clone(children);
        }
        let names: BTreeMap<&str, bool> = below(files, prefix)
            .map(|rest| rest.split_once('/').map_or((rest, false), |(dir, _)| (dir, true)))
            .collect();
        let child = |(name, is_dir): (&str, bool)| (name_cookie(name.as_bytes()), name.to_owned(), is_dir);
        let mut children = Vec::from_iter(names.into_iter().map(child));
        children.sort_unstable();
        let children = Arc::new(children);
        self.listings.truncate(LISTINGS_MAX - 1);
        self.listings.push_front((Arc::clone(files), prefix.to_owned(), Arc::clone(&children)));
        children
    }
}

/// The rest of each path that begins like this.
pub(super) fn below<'a>(files: &'a FileSizes, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    files.range(prefix.to_owned()..).map_while(move |(path, _)| path.strip_prefix(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_through_many_files_keeps_the_numbers_of_directories() {
        let mut table = Placeholders::new(HandoverLog::unread()).unwrap();
        let at = |name: String, shape| Placeholder { owner: None, path: vec![name], shape };
        let dir = table.number(&at("dir".into(), Shape::Directory));
        for file in 0..=KNOWN_MAX {
            assert!(has_number(table.number(&at(file.to_string(), Shape::File(1)))));
        }
        assert!(table.known.len() < 10 && table.get(dir).is_some());
    }

    #[test]
    fn a_directory_lists_each_of_its_names_once() {
        let mut table = Placeholders::new(HandoverLog::unread()).unwrap();
        let files = Arc::new(["a.txt", "a/b/1", "a/b/2", "a/c", "ab"].map(|path| (path.into(), 1)).into());
        let mut names = |prefix| {
            let children = table.children(&files, prefix);
            BTreeMap::from_iter(children.iter().map(|(_, name, is_dir)| (name.clone(), *is_dir)))
        };
        assert_eq!(names(""), [("a".into(), true), ("a.txt".into(), false), ("ab".into(), false)].into());
        assert_eq!(names("a/"), [("b".into(), true), ("c".into(), false)].into());
    }
}
