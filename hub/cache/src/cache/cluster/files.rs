//! The files of the cache of a cluster.

use super::content::FileReader;
use super::entries::if_found;
use super::store::{CONCURRENCY, FILE_MODE, Store};
use crate::budget::current_user;
use crate::budget::slots::Slots;
use crate::cache::io::{CacheIndex, CacheIo, Locked, Stat};
use crate::cache::policy::CachePolicy;
use crate::cache::repo::Repo;
use crate::threads::{LONG_INPUT, compute};
use async_trait::async_trait;
use futures::future::{BoxFuture, try_join_all};
use hfcache_base::access::{READ, WRITE};
use hfcache_base::acl::ACCESS;
use hfcache_base::meta::{Attr, FileKind, NewNode, Presence, RenameMode, SetAttr, SetTime, Timestamp};
use hfcache_base::{Kind, Result};
use hfcache_layout::managed::is_managed;
use hfcache_layout::paths::{
    BLOBS, LINKS_MAX, MANAGED, NOTES, RECORD_MAX, REFS, SHARED_BLOBS, TREE_MAX, follow, split_last,
};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::{Tree, parse_tree};
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// Whoever can open a file can lock it. In a shared directory, its policy lets everybody do so.
const LOCK_MODE: u32 = 0o600;
const RELEASE_WAIT: Duration = Duration::from_secs(1);
/// The size above which only a few lists of files are read at a time. Each needs several times its size in
/// memory.
const TREE_LARGE: u64 = 1 << 20;
static LARGE_TREES: LazyLock<Slots> = LazyLock::new(|| Slots::new(8));

/// The mark on a directory does not hide what is in it.
fn is_stored(attr: &Attr) -> bool {
    attr.kind == FileKind::Directory || !attr.is_absent()
}

fn stat(attr: &Attr) -> Stat {
    let Attr { kind, size, uid, gid, mode, atime, mtime, ctime, .. } = *attr;
    Stat {
        kind,
        size,
        uid,
        gid,
        mode,
        inode: (0, attr.ino.0),
        accessed: atime,
        modified: mtime,
        changed: ctime,
    }
}

impl Store {
    /// A repository, whether it exists or not.
    pub fn repo(&self, id: &RepoId) -> Repo {
        Repo { id: id.clone(), io: Arc::new(self.clone()) }
    }

    pub async fn policy(&self) -> Result<CachePolicy> {
        let root = self.as_root();
        let Some(dir) = root.find("").await? else { return Ok(CachePolicy::Shared) };
        let file = root.find_in(&dir, MANAGED).await?.filter(|file| is_managed(dir.uid, dir.mode, file.uid));
        let Some(file) = file else { return Ok(CachePolicy::Shared) };
        if let Some(settings) = self.files.memory.settings.get(&file) {
            return Ok(CachePolicy::Managed(settings));
        }
        let policy = CachePolicy::read(&root).await?;
        if let Some(settings) = policy.settings() {
            self.files.memory.settings.put(&file, settings);
        }
        Ok(policy)
    }

    /// Creates the directory in which only root keeps notes.
    pub async fn make_notes(&self) -> Result<()> {
        let root = self.as_root();
        if root.find(NOTES).await?.is_none() {
            root.make(&root.dir("").await?, NOTES, NewNode::Directory, 0o700).await?;
        }
        Ok(())
    }

    /// Clears the recorded use of a commit that was used elsewhere before, so that the access times of its
    /// files say when.
    pub async fn forget_use(&self, id: &RepoId, commit: &str) -> Result<()> {
        let Some(origin) = self.find(&id.origin_path(commit)).await? else { return Ok(()) };
        let never = SetAttr { mtime: Some(SetTime::To(Timestamp(0))), ..SetAttr::default() };
        self.files.set_attr(origin.ino, never).await.map(drop)
    }

    /// Replaces the content of a small JSON file without taking space for another one. Pads it with spaces.
    pub async fn overwrite(&self, path: &str, json: &[u8]) -> Result<()> {
        let old = self.regular(path).await?.filter(|old| old.size <= RECORD_MAX).ok_or(Kind::NotFound)?;
        let mut padded = json.to_vec();
        padded.resize(json.len().max(old.size as usize), b' ');
        let file = self.create(path, FILE_MODE).await?;
        file.write(0, padded.into()).await?;
        file.save().await
    }

    /// Removes a file, a link or an empty directory that nobody would want back, without the trash. Returns
    /// whether it has.
    pub async fn discard(&self, path: &str) -> Result<bool> {
        let Some(found) = self.find(path).await? else { return Ok(false) };
        let is_removed = match found.kind {
            // The size of a directory is the number of its entries.
            FileKind::Directory => found.size == 0 && self.remove_dir(path).await?,
            _ => self.remove(path).await?,
        };
        if is_removed {
            self.trash().purge_removed([found.ino], found.uid).await?;
        }
        Ok(is_removed)
    }

    /// Takes a lock, or returns `None` if somebody keeps it. Waits a moment, because even this task's own
    /// last lock is only released in the background.
    pub async fn lock_if_free(&self, path: &str) -> Result<Option<Locked>> {
        match self.lock(path, false).await {
            Err(e) if e.kind() == Kind::WouldBlock => {
                self.files.clock().within(RELEASE_WAIT, self.lock(path, true)).await.transpose()
            }
            lock => lock.map(Some),
        }
    }

    async fn regular(&self, path: &str) -> Result<Option<Attr>> {
        Ok(self.find(path).await?.filter(|attr| attr.kind == FileKind::File && is_stored(attr)))
    }

    /// Opens a file for writing. Creates it if it does not exist.
    async fn create(&self, path: &str, mode: u32) -> Result<FileReader> {
        let (dir, name) = split_last(path);
        let dir = self.dir(dir).await?;
        if self.find_in(&dir, name).await?.is_none() {
            self.require_write(&dir).await?;
        }
        let (attr, file) = self.files.create(self.caller(), dir.ino, name.as_bytes(), mode, false).await?;
        let content = FileReader::new(&self.files, file);
        self.require(&attr, WRITE).await.map(|()| content)
    }
}

#[async_trait]
impl CacheIo for Store {
    /// The index, except in an outage. Without a majority, only the files know which parts of the metadata
    /// may be served.
    fn index(&self) -> Option<&dyn CacheIndex> {
        if self.files.is_in_outage() { None } else { Some(self) }
    }

    async fn stat(&self, path: &str) -> Result<Option<Stat>> {
        Ok(self.find(path).await?.filter(is_stored).as_ref().map(stat))
    }

    async fn presence(&self, path: &str) -> Result<Presence> {
        Ok(self.find(path).await?.map_or(Presence::Present, |found| found.presence()))
    }

    /// Links must stay in their repository, or lead to the shared blobs.
    async fn file_behind(&self, path: &str) -> Result<Option<(PathBuf, Stat)>> {
        let top = |path: &str| path.split('/').next().unwrap_or_default().to_owned();
        let own = top(path);
        let mut path = path.to_owned();
        for _ in 0..=LINKS_MAX {
            let Some(attr) = self.find(&path).await?.filter(is_stored) else { break };
            if attr.kind != FileKind::Symlink {
                return Ok((attr.kind == FileKind::File).then(|| (path.into(), stat(&attr))));
            }
            match follow(&path, &String::from_utf8_lossy(&self.files.readlink(attr.ino).await?)) {
                Some(next) if top(&next) == own || top(&next) == SHARED_BLOBS => path = next,
                _ => break,
            }
        }
        Ok(None)
    }

    async fn list(&self, dir: &str) -> Result<Vec<(String, FileKind)>> {
        let Some(dir) = self.find(dir).await?.filter(|dir| dir.kind == FileKind::Directory) else {
            return Ok(Vec::new());
        };
        let entries = self.entries(&dir).await?.into_iter().filter(|(_, attr)| is_stored(attr));
        let mut found: Vec<_> =
            entries.filter_map(|(name, attr)| Some((String::from_utf8(name).ok()?, attr.kind))).collect();
        found.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(found)
    }

    async fn read(&self, path: &str, max: u64) -> Result<Option<Vec<u8>>> {
        // Branches are replaced while they are read, so the name may have another file by then.
        for _ in 0..3 {
            let Some(file) = self.regular(path).await? else { break };
            if let Some(content) = if_found(self.open_readable(&file).await)? {
                return content.read_all(max).await.map(Some);
            }
        }
        Ok(None)
    }

    async fn read_tree(&self, path: &str) -> Result<Option<Arc<Tree>>> {
        let Some(file) = self.regular(path).await? else { return Ok(None) };
        self.require(&file, READ).await?;
        if let Some(tree) = self.files.memory.trees.get(&file, self.files.clock().now()) {
            return Ok(Some(tree));
        }
        if file.size > TREE_MAX {
            return Err(Kind::TooLarge.into());
        }
        let _place =
            if file.size > TREE_LARGE { Some(LARGE_TREES.acquire(current_user()).await) } else { None };
        // Another request may have parsed it meanwhile.
        if let Some(tree) = self.files.memory.trees.get(&file, self.files.clock().now()) {
            return Ok(Some(tree));
        }
        let Some(json) = self.read(path, TREE_MAX).await? else { return Ok(None) };
        // Parsing a large one takes longer than other tasks should wait.
        let tree = if json.len() > LONG_INPUT {
            compute(move || parse_tree(&json)).await?
        } else {
            parse_tree(&json)
        };
        let tree = tree.map(Arc::new);
        if let Some(tree) = &tree {
            self.files.memory.trees.put(&file, tree, self.files.clock().now());
        }
        Ok(tree)
    }

    async fn read_link(&self, path: &str) -> Result<Option<String>> {
        let Some(link) = self.find(path).await?.filter(|attr| attr.kind == FileKind::Symlink) else {
            return Ok(None);
        };
        let target = if_found(self.files.readlink(link.ino).await)?;
        Ok(target.map(|target| String::from_utf8_lossy(&target).into_owned()))
    }

    async fn acl(&self, path: &str) -> Result<Option<Vec<u8>>> {
        let Some(found) = self.find(path).await? else { return Ok(None) };
        Ok(if_found(self.files.xattr(found.ino, ACCESS).await)?.flatten())
    }

    async fn make_dir(&self, path: &str) -> Result<()> {
        match RepoId::from_directory(path.as_bytes()) {
            Some(id) if !path.contains('/') => self.ensure_repo(&id).await.map(drop),
            _ => self.dir(path).await.map(drop),
        }
    }

    async fn put(&self, path: &str, content: &[u8]) -> Result<()> {
        let (dir, name) = split_last(path);
        let dir = self.dir(dir).await?;
        // A temporary file that a crash leaves among the refs would count as a branch.
        let aside = match path.split_once('/').filter(|(_, rest)| rest.starts_with(&format!("{REFS}/"))) {
            Some((repo, _)) => Some(self.dir(&format!("{repo}/{BLOBS}")).await?),
            None => None,
        };
        let mut draft = self.draft(aside.as_ref().unwrap_or(&dir), name).await?;
        if let Some(blobs) = &aside {
            draft.inherit_from(&dir, blobs).await?;
        }
        draft.append(content).await?;
        draft.save().await?;
        draft.rename(dir.ino, name).await
    }

    async fn mark(&self, path: &str) -> Result<()> {
        if self.find(path).await?.is_some() { Ok(()) } else { self.create(path, FILE_MODE).await.map(drop) }
    }

    async fn touch(&self, path: &str) -> Result<()> {
        let Some(file) = self.find(path).await? else { return Ok(()) };
        self.require(&file, WRITE).await?;
        let set = SetAttr { mtime: Some(SetTime::Now), ..SetAttr::default() };
        if_found(self.files.set_attr(file.ino, set).await).map(drop)
    }

    async fn mark_untouched(&self, path: &str) -> Result<()> {
        // Both times are equal if the clock has not advanced between writing the file and naming it.
        let Some(file) = self.find(path).await?.filter(|file| file.mtime == file.ctime) else {
            return Ok(());
        };
        let set = SetAttr { mtime: Some(SetTime::To(Timestamp(file.mtime.0 - 1))), ..SetAttr::default() };
        if_found(self.files.set_attr(file.ino, set).await).map(drop)
    }

    async fn symlink(&self, path: &str, target: &str) -> Result<bool> {
        let (dir, name) = split_last(path);
        let dir = self.dir(dir).await?;
        Ok(self.find_in(&dir, name).await?.is_none()
            && self.make(&dir, name, NewNode::Symlink(target.into()), 0o777).await?.is_some())
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        let Some((old, _)) = self.find_to_change(from).await? else { return Ok(()) };
        let new = self.dir(split_last(to).0).await?;
        self.require_write(&new).await?;
        let [from, to] =
            [(old.ino, from), (new.ino, to)].map(|(dir, path)| (dir, split_last(path).1.as_bytes()));
        self.files.rename(self.caller(), from, to, RenameMode::Replace).await
    }

    async fn remove(&self, path: &str) -> Result<bool> {
        let Some((dir, _)) = self.find_to_change(path).await? else { return Ok(false) };
        Ok(if_found(self.files.unlink(self.caller(), dir.ino, split_last(path).1.as_bytes()).await)?
            .is_some())
    }

    async fn remove_dir(&self, path: &str) -> Result<bool> {
        let Some((dir, _)) = self.find_to_change(path).await? else { return Ok(true) };
        match if_found(self.files.rmdir(self.caller(), dir.ino, split_last(path).1.as_bytes()).await) {
            Err(e) if e.kind() == Kind::NotEmpty => Ok(false),
            removed => removed.map(|_| true),
        }
    }

    async fn remove_all(&self, path: &str) -> Result<()> {
        let Some((parent, top)) = self.find_to_change(path).await? else { return Ok(()) };
        if top.kind != FileKind::Directory {
            return self.remove(path).await.map(drop);
        }
        self.remove_tree(parent.ino, split_last(path).1.as_bytes(), top, false).await
    }

    async fn sync(&self, dirs: &[String]) -> Result<()> {
        // The directory of the cache has the names of other users, too, and a loss is reported only once.
        for dir in dirs.iter().filter(|dir| !dir.is_empty()) {
            if let Some(dir) = self.find(dir).await? {
                self.files.fsync_names(dir.ino).await?;
            }
        }
        Ok(())
    }

    async fn lock(&self, path: &str, wait: bool) -> Result<Locked> {
        let mut losses = 0;
        loop {
            let locked = async {
                let file = self.create(path, LOCK_MODE).await?;
                file.lock(wait).await.map(|()| file)
            };
            match locked.await {
                // The last holder may have removed the file, and then its lock excludes nobody.
                Ok(file) => {
                    if self.find(path).await?.is_some_and(|named| named.ino == file.ino()) {
                        return Ok(Box::new(file));
                    }
                }
                // Its directory may have gone, too.
                Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) && losses < 2 => losses += 1,
                Err(e) => return Err(e),
            }
        }
    }

    async fn is_locked(&self, path: &str) -> bool {
        match self.regular(path).await {
            Ok(Some(file)) => self.files.is_locked(file.ino).await.unwrap_or(true),
            found => found.is_err(),
        }
    }

    async fn all<'a>(&self, changes: Vec<BoxFuture<'a, Result<()>>>) -> Result<()> {
        let mut changes = changes.into_iter();
        while changes.len() > 0 {
            try_join_all(changes.by_ref().take(CONCURRENCY).collect::<Vec<_>>()).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::cluster::node_cache::ClusterCache;
    use hfcache_layout::paths::HUB;
    use hfcache_sim::mini::{ROOT, World};

    #[tokio::test(flavor = "multi_thread")]
    async fn whoever_waits_for_a_lock_file_that_is_removed_locks_a_new_one() {
        let node = World::empty().node();
        node.mkdir(ROOT, HUB).await.unwrap();
        let store = ClusterCache::new(&node.files, ROOT).requests;
        let path = ".locks/models--a/commit.lock";
        let first = store.lock(path, true).await.unwrap();
        let remove = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert!(store.discard(path).await.unwrap() && store.discard(split_last(path).0).await.unwrap());
            drop(first);
        };
        let (second, ()) = tokio::join!(store.lock(path, true), remove);
        let _second = second.unwrap();
        assert_eq!(store.lock(path, false).await.err().map(|e| e.kind()), Some(Kind::WouldBlock));
    }
}
