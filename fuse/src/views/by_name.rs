//! Gives each repository a path like its name, `hub/.by-name/ORG/NAME`. Nothing of it is stored.
//!
//! `ORG/NAME` is a link to `../models--ORG--NAME/main`, which the module `plain` shows. So the kernel passes
//! through the directory of the repository, and checks who may read it.

use super::ViewsOptions;
use super::absent::StoredTree;
use super::repos::RepoFilter;
use crate::request::{Call, Opened, Reply};
use hfcache_base::handover::{HandoverLog, Topic};
use hfcache_base::limits::OPERATION_TIMEOUT;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result, versioned};
use hfcache_files::{Caller, Entry, Row};
use hfcache_layout::HUB;
use hfcache_layout::branch::MAIN;
use hfcache_layout::paths::SNAPSHOTS;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;

/// How the repositories begin that are at the top. The other kinds have a directory there.
pub(super) const TOP: &[u8] = b"models--";
const OTHER_KINDS: [&[u8]; 2] = [b"datasets--", b"spaces--"];
const SEPARATOR: &[u8] = b"--";
/// The size and offset of this module's range of inode numbers, between those of the views and of scratch.
const NUMBERS: u64 = 1 << 55;
const FIRST: u64 = InodeId::FIRST_UNSTORED.0 + NUMBERS;
/// What is forgotten gets the same number again when its path is used.
const KNOWN_MAX: usize = 1 << 16;
/// How long a name may outlast its repositories. To find a directory, a light member asks a replica.
const NAME_TTL: Duration = Duration::from_secs(5);
/// Most names in one reply.
const PAGE: usize = 128;
/// Names to read from `hub` at a time. For a lookup the first one will do, unless it has another letter case.
const HUB_PAGE: usize = 8_192;
const FIRST_PAGE: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Named {
    /// A directory, with the beginning that the directories of its repositories share.
    Directory(Vec<u8>),
    /// A link, with its target.
    Link(Vec<u8>),
}

/// What the inode numbers of directories and links stand for.
struct NameNumbers {
    known: HashMap<InodeId, Named>,
    /// Remembers the directories for the next process, because they may be a program's working directory, or
    /// be mounted in a container.
    handover: Arc<HandoverLog>,
}

#[derive(Serialize, Deserialize)]
struct DirectoryRecord {
    id: InodeId,
    beginning: Vec<u8>,
}

versioned!(14: DirectoryRecord);

impl NameNumbers {
    fn new(handover: Arc<HandoverLog>) -> Result<Self> {
        let records = handover.all::<DirectoryRecord>(Topic::Organisation)?.into_iter();
        let known = records.map(|(_, record)| (record.id, Named::Directory(record.beginning))).collect();
        Ok(Self { known, handover })
    }

    fn number(&mut self, named: &Named) -> InodeId {
        if self.known.len() >= KNOWN_MAX {
            self.known.retain(|_, named| matches!(named, Named::Directory(_)));
            if self.known.len() >= KNOWN_MAX / 2 {
                self.known.clear();
                self.handover.remove(Topic::Organisation, &[]);
            }
        }
        let mut offset = hash(named);
        loop {
            let id = InodeId(FIRST + offset % NUMBERS);
            match self.known.get(&id) {
                Some(known) if known == named => return id,
                Some(_) => offset = offset.wrapping_add(1),
                None => {
                    self.known.insert(id, named.clone());
                    if let Named::Directory(beginning) = named.clone() {
                        self.handover.put(
                            Topic::Organisation,
                            &id.0.to_be_bytes(),
                            &DirectoryRecord { id, beginning },
                        );
                    }
                    return id;
                }
            }
        }
    }
}

pub(super) const fn has_number(id: InodeId) -> bool {
    id.0 >= FIRST && id.0 < FIRST + NUMBERS
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn separator_in(name: &[u8]) -> Option<usize> {
    name.windows(2).position(|pair| pair == SEPARATOR)
}

/// How the directory with this beginning lists a repository, if it has it: the name, and what that is.
fn child(beginning: &[u8], repo: &[u8]) -> Option<(Vec<u8>, Named)> {
    let is_other_kind = beginning == TOP && OTHER_KINDS.iter().any(|kind| repo.starts_with(kind));
    let beginning = if is_other_kind { &[] } else { beginning };
    let rest = repo.strip_prefix(beginning)?;
    Some(match separator_in(rest) {
        Some(end) => (rest[..end].to_vec(), Named::Directory([beginning, &rest[..end], SEPARATOR].concat())),
        None => (rest.to_vec(), link(beginning, rest)),
    })
}

fn link(beginning: &[u8], name: &[u8]) -> Named {
    let below_top = beginning.strip_prefix(TOP).unwrap_or(beginning);
    let depth = below_top.windows(2).filter(|pair| *pair == SEPARATOR).count();
    Named::Link([&b"../".repeat(depth), beginning, name, b"/", MAIN.as_bytes()].concat())
}

/// Serves the directories and links.
pub(super) struct ByName {
    tree: Arc<StoredTree>,
    options: Arc<ViewsOptions>,
    repos: RepoFilter,
    names: Mutex<NameNumbers>,
    /// Gives the links their owner and times. One of them is looked up for each use of a path.
    first_hub: OnceCell<Attr>,
}

impl ByName {
    pub(super) fn new(repos: RepoFilter) -> Result<Self> {
        let names = Mutex::new(NameNumbers::new(Arc::clone(&repos.options.handover))?);
        let (tree, options) = (Arc::clone(&repos.tree), Arc::clone(&repos.options));
        Ok(Self { tree, options, repos, names, first_hub: OnceCell::new() })
    }

    pub(super) async fn serve(&self, caller: Caller, id: InodeId, call: Call) -> Result<Reply> {
        let named = self.names.lock().known.get(&id).cloned().ok_or(Kind::Stale)?;
        match (call, &named) {
            (Call::Lookup { name }, Named::Directory(beginning)) => {
                self.find(caller, beginning, &name).await.map(Reply::Entry)
            }
            (Call::Readdir { cookie, .. }, Named::Directory(beginning)) => {
                self.list(caller, id, beginning, cookie).await.map(Reply::Rows)
            }
            (Call::Readlink, Named::Link(target)) => Ok(Reply::Value(target.clone())),
            (Call::Getattr, _) => self.named_entry(caller, &named).await.map(Reply::Attr),
            (Call::Opendir { .. }, _) => Ok(Reply::Opened(Opened::default())),
            (Call::Access { .. } | Call::Releasedir | Call::Fsyncdir, _) => Ok(Reply::Done),
            (Call::Getxattr { .. }, _) => Err(Kind::NoData.into()),
            (Call::Listxattr { .. }, _) => Ok(Reply::Names(Vec::new())),
            (Call::Statfs, _) => self.tree.ask(caller, InodeId::ROOT, Call::Statfs).await,
            _ => Err(Kind::ReadOnly.into()),
        }
    }

    pub(super) async fn link_to(&self, caller: Caller, target: Vec<u8>) -> Result<Entry> {
        self.named_entry(caller, &Named::Link(target)).await
    }

    pub(super) async fn hub(&self, caller: Caller) -> Result<Attr> {
        Ok(self.tree.find(caller, InodeId::ROOT, HUB.as_bytes()).await?.ok_or(Kind::NotFound)?.attr)
    }

    async fn named_entry(&self, caller: Caller, named: &Named) -> Result<Entry> {
        let (kind, mode, size, hub) = match named {
            Named::Directory(_) => (FileKind::Directory, 0o555, 0, self.hub(caller).await?),
            Named::Link(target) => {
                let hub = self.first_hub.get_or_try_init(|| self.hub(caller)).await?;
                (FileKind::Symlink, 0o777, target.len() as u64, hub.clone())
            }
        };
        let ino = self.names.lock().number(named);
        let attr = Attr { ino, kind, mode, size, nlink: 1, allocated: 0, ..hub };
        Ok(Entry { attr, attr_ttl: NAME_TTL, name_ttl: NAME_TTL })
    }

    /// Lists the names in the cache that begin with `prefix`. In an outage, reads the last known state.
    async fn names_in_hub(
        &self,
        hub: InodeId,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Vec<u8>>> {
        let meta = &self.options.meta;
        let read = |state: &dyn MetaView| state.names_like(hub, prefix, after, limit);
        if let Some(names) = meta.read_now(|state, _| read(state)) {
            return names;
        }
        tokio::select! {
            biased;
            () = self.options.files.outage() => meta.read_known(&read).await,
            names = meta.read(OPERATION_TIMEOUT, &read) => names,
        }
    }

    /// Calls `visit` with the names in `hub` that have this prefix in any letter case, until it returns true.
    /// It reads `limit` names at first. Returns whether it was stopped.
    async fn search_hub(
        &self,
        hub: InodeId,
        prefix: &[u8],
        mut limit: usize,
        mut visit: impl FnMut(&[u8]) -> bool + Send,
    ) -> Result<bool> {
        let mut after = None;
        loop {
            let mut names = self.names_in_hub(hub, prefix, after.as_deref(), limit).await?;
            let is_stopped = names.iter().any(|name| visit(name));
            if is_stopped || names.len() < limit {
                return Ok(is_stopped);
            }
            after = names.pop();
            limit = HUB_PAGE;
            tokio::task::yield_now().await;
        }
    }

    /// The directory with this name, if a repository is in it.
    async fn find_directory(&self, hub: InodeId, beginning: &[u8], name: &[u8]) -> Result<Option<Named>> {
        let kind = [name, SEPARATOR].concat();
        let is_kind = beginning == TOP && OTHER_KINDS.contains(&kind.as_slice());
        let prefix = if is_kind { kind } else { [beginning, &kind].concat() };
        let named = Named::Directory(prefix.clone());
        // A light member may have nobody to ask.
        if self.options.files.is_in_outage() && self.names.lock().known.values().any(|known| *known == named)
        {
            return Ok(Some(named));
        }
        let is_in_it = |repo: &[u8]| child(beginning, repo).is_some_and(|(_, of_repo)| of_repo == named);
        let is_found = self.search_hub(hub, &prefix, FIRST_PAGE, is_in_it).await?;
        Ok(is_found.then_some(named))
    }

    /// An organisation wins against a repository of the same name that has none.
    pub(super) async fn find(&self, caller: Caller, beginning: &[u8], name: &[u8]) -> Result<Entry> {
        if separator_in(name).is_some() {
            return Err(Kind::NotFound.into());
        }
        let hub = self.hub(caller).await?.ino;
        let mut found = None;
        if beginning == TOP || OTHER_KINDS.contains(&beginning) {
            found = self.find_directory(hub, beginning, name).await?;
        }
        let repo = [beginning, name].concat();
        if found.is_none() && self.tree.find(caller, hub, &repo).await?.is_some() {
            found = Some(link(beginning, name));
        }
        self.named_entry(caller, &found.ok_or(Kind::NotFound)?).await
    }

    /// Lists the entries that lead to a repository which the caller may read, whether its files are here or
    /// absent.
    pub(super) async fn list(
        &self,
        caller: Caller,
        id: InodeId,
        beginning: &[u8],
        after: u64,
    ) -> Result<Vec<Row>> {
        let row = |name, ino, kind, cookie| Row { name, ino, kind, cookie, entry: None };
        let dots = [(&b"."[..], 1), (b"..", 2)].into_iter().filter(|(_, cookie)| *cookie > after);
        let mut rows: Vec<_> =
            dots.map(|(name, at)| row(name.to_vec(), id, FileKind::Directory, at)).collect();
        let hub = self.hub(caller).await?.ino;
        let mut children = BTreeMap::<(u64, Vec<u8>), Vec<(Named, Vec<u8>)>>::new();
        let mut visit = |repo: &[u8]| {
            if let Some((name, named)) = child(beginning, repo).filter(|(name, _)| !name.is_empty()) {
                let cookie = (hash(&name) >> 2) + 3;
                if cookie > after {
                    children.entry((cookie, name)).or_default().push((named, repo.to_vec()));
                }
            }
            false
        };
        self.search_hub(hub, beginning, HUB_PAGE, &mut visit).await?;
        if beginning == TOP {
            for kind in OTHER_KINDS {
                self.search_hub(hub, kind, HUB_PAGE, &mut visit).await?;
            }
        }
        for ((cookie, name), mut repos) in children {
            repos.sort_by_key(|(named, _)| matches!(named, Named::Link(_)));
            for (named, repo) in repos {
                if self.has_main(caller, hub, &repo).await? {
                    let Attr { ino, kind, .. } = self.named_entry(caller, &named).await?.attr;
                    rows.push(row(name, ino, kind, cookie));
                    break;
                }
            }
            if rows.len() >= PAGE {
                break;
            }
        }
        Ok(rows)
    }

    async fn has_main(&self, caller: Caller, hub: InodeId, repo: &[u8]) -> Result<bool> {
        if !self.repos.is_listed(caller, &OnceCell::new(), caller.uid, hub, repo).await? {
            return Ok(false);
        }
        let repo = String::from_utf8_lossy(repo);
        let Some(commit) = self.options.published.commit_by_name(&repo).await? else { return Ok(false) };
        self.has_snapshot(caller, &repo, &commit).await
    }

    pub(super) async fn has_snapshot(&self, caller: Caller, repo: &str, commit: &str) -> Result<bool> {
        // This is asked for each use of a path, and one look at the state costs less than four requests.
        let is_there = |state: &dyn MetaView, _| {
            let find = |dir, name: &str| state.lookup(dir, name.as_bytes()).map(|found| found.ino);
            let snapshots = [HUB, repo, SNAPSHOTS].into_iter().try_fold(self.options.export.root, find);
            let snapshot = snapshots.and_then(|dir| state.lookup(dir, commit.as_bytes()));
            snapshot.is_ok_and(|found| found.kind == FileKind::Directory)
        };
        if self.options.meta.read_now(is_there) == Some(true) {
            return Ok(true);
        }
        let mut dir = self.hub(caller).await?.ino;
        for name in [repo, SNAPSHOTS, commit] {
            match self.tree.find(caller, dir, name.as_bytes()).await? {
                Some(next) if next.attr.kind == FileKind::Directory => dir = next.attr.ino,
                _ => return Ok(false),
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_repository_is_where_its_address_on_the_hub_says() {
        for (repo, path, target) in [
            ("models--gpt2", "gpt2", "models--gpt2/main"),
            ("models--org--name", "org/name", "../models--org--name/main"),
            ("datasets--squad", "datasets/squad", "../datasets--squad/main"),
            ("spaces--org--name", "spaces/org/name", "../../spaces--org--name/main"),
        ] {
            let mut at = Named::Directory(TOP.to_vec());
            for name in path.split('/') {
                let Named::Directory(beginning) = at else { panic!("{path} ends early") };
                let (listed, next) = child(&beginning, repo.as_bytes()).unwrap();
                assert_eq!(listed, name.as_bytes());
                at = next;
            }
            assert_eq!(at, Named::Link(target.into()));
        }
        assert_eq!(child(TOP, b".locks"), None);
    }
}
