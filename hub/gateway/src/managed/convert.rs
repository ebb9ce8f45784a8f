//! Turns a shared directory into a managed cache, and back. All steps can be repeated.

use super::ManagedWriter;
use futures::future::try_join_all;
use futures::{StreamExt, stream};
use hfcache_base::access::is_private;
use hfcache_base::acl::{ACCESS, Tag};
use hfcache_base::limits::SHARES_MAX;
use hfcache_base::meta::{Attr, FileKind, SetAttr, Share};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_cache::access::OWN_WORK;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::store::{CONCURRENCY, Store};
use hfcache_cache::cache::cluster::stored::hash_shards;
use hfcache_cache::cache::inspect::{ContentToHash, Defect, DefectiveFile};
use hfcache_cache::cache::io::CacheIo;
use hfcache_cache::cache::repo::Repo;
use hfcache_layout::etag::{Deserved, HashKind, is_etag};
use hfcache_layout::origin::{CommitSource, Origin};
use hfcache_layout::paths::{
    BLOBS, INBOXES, LOCKS, MANAGED, NOTES, PINS, SHARED_BLOBS, SNAPSHOTS, UPSTREAM, USAGE, follow, split_last,
};
use hfcache_layout::pins::Pin;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::tree_file;
use hfcache_layout::withdrawal::Withdrawal;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};

/// Set-id, sticky, and writing for all but the owner.
const UNSEALED: u32 = 0o7022;
const CONCURRENT_HASHES: usize = 4;

/// What is in a cache that becomes managed.
#[derive(Debug, Default)]
pub struct Examination {
    pub repos: u64,
    pub files: u64,
    pub bytes: u64,
    pub defective: Vec<DefectiveFile>,
    /// Commits of which nobody knows all files.
    pub unlisted: Vec<(RepoId, String)>,
    /// Files whose hash nobody knows.
    pub unknown: u64,
    /// Names in the cache that are no repositories.
    pub foreign: Vec<String>,
}

/// One conversion. It hashes each version of a file once, however often it looks.
pub struct Conversion<'a> {
    store: &'a Store,
    hashes: Mutex<HashMap<(InodeId, u64, HashKind), Deserved>>,
    /// Gets the size of each file that was hashed.
    progress: &'a (dyn Fn(u64) + Sync),
}

/// Moves the files that clients have shared between repositories into each of them, so that a managed cache has
/// one layout. Does nothing if there are none.
pub async fn unshare_blobs(store: &Store) -> Result<()> {
    if store.find(SHARED_BLOBS).await?.is_none() {
        return Ok(());
    }
    // By the shared file: the repositories that link to it, with their names for it.
    let mut links: BTreeMap<String, Vec<(RepoId, String)>> = BTreeMap::new();
    for (id, _) in store.repo_dirs(None).await? {
        for (etag, _) in
            store.list(&id.path(BLOBS)).await?.into_iter().filter(|(_, kind)| *kind == FileKind::Symlink)
        {
            let path = id.blob_path(&etag);
            let target = store.read_link(&path).await?.and_then(|target| follow(&path, &target));
            if let Some(shared) = target.filter(|target| target.split('/').next() == Some(SHARED_BLOBS)) {
                links.entry(shared).or_default().push((id.clone(), etag));
            }
        }
    }
    for (shared, mut links) in links {
        let file = store.find(&shared).await?.filter(|file| file.kind == FileKind::File);
        let Some((file, (last, name))) = file.zip(links.pop()) else { continue };
        for (id, etag) in links {
            store.copy(&store.open(&file, OWN_WORK).await?, file.size, &id, &etag).await?.publish().await?;
        }
        // The last one gets the file itself, which needs no space, and keeps its local copies.
        store.rename(&shared, &last.blob_path(&name)).await?;
    }
    store.remove_all(SHARED_BLOBS).await
}

impl ManagedWriter {
    pub fn conversion<'a>(&'a self, progress: &'a (dyn Fn(u64) + Sync)) -> Conversion<'a> {
        Conversion { store: &self.store, hashes: Mutex::default(), progress }
    }

    /// Ends the management. Repositories that only a group may read get a policy for that group. Returns the
    /// directory of the cache, with the policy that the caller then applies to all of it. `shares` is how
    /// many policies the cluster has.
    pub async fn release(&self, shares: usize) -> Result<(Attr, Share)> {
        let policy = |dir: &Attr| Share { group: is_private(dir).then_some(dir.gid) };
        let hub = self.store.dir("").await?;
        let mut private = self.store.repo_dirs(None).await?;
        private.retain(|(_, dir)| is_private(dir));
        if shares + private.len() + 4 > SHARES_MAX {
            let reason = format!(
                "a shared directory can have about {SHARES_MAX} private repositories, not {}",
                private.len()
            );
            return Err(Error::new(Kind::NoSpace, reason));
        }
        if let Some(Withdrawal { repo, .. }) = self.store.withdrawals().all().await?.all().next() {
            let reason = format!(
                "a shared directory could not keep {repo} withdrawn; see `hfcache withdraw`, and undo what it lists"
            );
            return Err(Error::new(Kind::NotPermitted, reason));
        }
        self.store.remove_all(INBOXES).await?;
        if let Some(record) = self.store.find(&format!("{NOTES}/{USAGE}")).await? {
            self.store.files.set_share(record.ino, Some(Share { group: Some(0) })).await?;
            self.store
                .files
                .set_attr(record.ino, SetAttr { mode: Some(0o700), gid: Some(0), ..SetAttr::default() })
                .await?;
        }
        for (_, dir) in private {
            // From now on, the policy closes each file to everybody whom its own list does not name.
            for named in
                self.store.permissions().gate(&dir).await?.map(|gate| gate.entries()).unwrap_or_default()
            {
                self.store.permissions().add_everywhere(&dir, named).await?;
            }
            self.store.files.set_share(dir.ino, Some(policy(&dir))).await?;
        }
        self.store.remove(MANAGED).await?;
        Ok((hub.clone(), policy(&hub)))
    }
}

impl Conversion<'_> {
    /// Compares all content with its hash. Changes nothing.
    pub async fn verify(&self) -> Result<Examination> {
        let mut found = Examination::default();
        let is_foreign =
            |name: &String| RepoId::from_directory(name.as_bytes()).is_none() && !name.starts_with('.');
        let names = self.store.list("").await?.into_iter().map(|(name, _)| name).filter(is_foreign);
        found.foreign = names
            .filter(|name| name != SHARED_BLOBS && name != "CACHEDIR.TAG" && name != "version.txt")
            .collect();
        for (id, _) in self.store.repos(None).await? {
            let repo = self.store.repo(&id);
            let inspection = repo.inspector().inspect(None).await?;
            found.repos += 1;
            found.unknown += inspection.unknown;
            found
                .defective
                .extend(inspection.defective.into_iter().filter(|file| file.defect != Defect::Missing));
            found.defective.extend(inspection.extra);
            let checks =
                stream::iter(inspection.checks).map(|check| async { (self.is_right(&check).await, check) });
            let mut checks = checks.buffer_unordered(CONCURRENT_HASHES);
            while let Some((is_right, check)) = checks.next().await {
                found.files += 1;
                found.bytes += check.stat.size;
                match if_found(is_right) {
                    Ok(None | Some(true)) => {}
                    Ok(Some(false)) => found.defective.extend(check.files(&Defect::Damaged)),
                    Err(e) => found.defective.extend(check.files(&Defect::Unreadable(e.to_string()))),
                }
            }
            for commit in repo.commits().await? {
                if repo.tree(&commit).await?.is_none() {
                    found.unlisted.push((id.clone(), commit));
                }
            }
        }
        found.defective.sort_by(|a, b| (&a.repo, &a.commit, &a.path).cmp(&(&b.repo, &b.commit, &b.path)));
        Ok(found)
    }

    async fn is_right(&self, check: &ContentToHash) -> Result<bool> {
        for kind in check.hash.kinds_to_try(check.stat.size) {
            if self.hash(check, kind).await?.has(&check.hash.name) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Hashes a file from its shards, because the copy on this node may be damaged.
    async fn hash(&self, check: &ContentToHash, kind: HashKind) -> Result<Deserved> {
        let files = &self.store.files;
        let file = files.attr(InodeId(check.stat.inode.1)).await?.attr;
        let key = (file.ino, file.data_version, kind);
        if let Some(known) = self.hashes.lock().get(&key) {
            return Ok(known.clone());
        }
        let (hash, _) = hash_shards(files, &file, kind).await?;
        if kind == check.hash.kind {
            (self.progress)(file.size);
        }
        self.hashes.lock().insert(key, hash.clone());
        Ok(hash)
    }

    /// Gives everything to root and lets nobody else write, a directory before what is in it. Everybody can
    /// read what they could read before. `shared` are the directories with a policy. Returns the links that
    /// were removed because they lead elsewhere.
    pub async fn make_read_only(&self, shared: &HashSet<InodeId>) -> Result<Vec<String>> {
        // The files will not tell any more who has written them.
        for (id, _) in self.store.repos(None).await? {
            self.record_owners(&self.store.repo(&id)).await?;
        }
        let mut todo = vec![(String::new(), self.store.dir("").await?)];
        let mut removed = Vec::new();
        while let Some((path, dir)) = todo.pop() {
            if shared.contains(&dir.ino) {
                self.store.files.set_share(dir.ino, None).await?;
            }
            self.make_inode_read_only(&path, &dir).await?;
            let below = |name: &[u8]| {
                format!("{path}/{}", String::from_utf8_lossy(name)).trim_start_matches('/').to_owned()
            };
            let entries = self.store.entries(&dir).await?;
            let mut files = Vec::new();
            for (name, attr) in entries {
                match attr.kind {
                    FileKind::Directory => todo.push((below(&name), attr)),
                    FileKind::Symlink => {
                        removed.extend(self.confine(below(&name)).await?);
                        files.push((below(&name), attr));
                    }
                    _ => files.push((below(&name), attr)),
                }
            }
            for some in files.chunks(CONCURRENCY) {
                try_join_all(some.iter().map(|(path, file)| self.make_inode_read_only(path, file))).await?;
            }
        }
        self.store.remove_all(INBOXES).await?;
        Ok(removed)
    }

    async fn record_owners(&self, repo: &Repo) -> Result<()> {
        for commit in repo.commits().await? {
            let paths = [repo.id.snapshot_path(&commit), repo.id.tree_path(&commit)];
            let Some(first) = self.store.stat(&paths[0]).await?.or(self.store.stat(&paths[1]).await?) else {
                continue;
            };
            if repo.origin(&commit).await?.is_some() {
                continue;
            }
            repo.writer()
                .record_origin(
                    &commit,
                    &Origin::new(CommitSource::Unmanaged, Some(first.uid), first.modified),
                )
                .await?;
            self.store.forget_use(&repo.id, &commit).await?;
        }
        for pin in repo.pins().await?.iter().filter(|pin| pin.owner.is_none() && pin.pod.is_none()) {
            let path = |pin: &Pin| repo.id.path(&format!("{PINS}/{}", pin.file_name()));
            let owner = self.store.stat(&path(pin)).await?.map(|file| file.uid);
            self.store.rename(&path(pin), &path(&Pin { owner, ..pin.clone() })).await?;
        }
        Ok(())
    }

    async fn make_inode_read_only(&self, path: &str, inode: &Attr) -> Result<()> {
        if inode.kind == FileKind::Symlink {
            let set = SetAttr { uid: Some(0), ..SetAttr::default() };
            return if_found(self.store.files.set_attr(inode.ino, set).await).map(drop);
        }
        // Whoever can open a lock can hold up the cluster.
        let is_lock = inode.kind != FileKind::Directory && path.starts_with(&format!("{LOCKS}/"));
        let mode = if is_lock { 0o600 } else { inode.mode & 0o7777 & !UNSEALED };
        let set = SetAttr { mode: Some(mode), uid: Some(0), ..SetAttr::default() };
        let Some(sealed) = if_found(self.store.files.set_attr(inode.ino, set).await)? else { return Ok(()) };
        if inode.uid != 0 && !is_lock && mode & 0o044 == 0 {
            let readable = SetAttr { mode: Some(mode | mode >> 3 & 0o050), ..SetAttr::default() };
            self.store
                .permissions()
                .change_acl(&sealed.attr, ACCESS, Tag::User(inode.uid), Some(7), true)
                .await?;
            self.store.files.set_attr(inode.ino, readable).await?;
        }
        Ok(())
    }

    /// Removes a link that leads out of the cache, where somebody could change its target. Returns its path
    /// if it was removed.
    async fn confine(&self, path: String) -> Result<Option<String>> {
        let Some(target) = self.store.read_link(&path).await? else { return Ok(None) };
        if follow(&path, &target).is_some() {
            return Ok(None);
        }
        self.store.remove(&path).await?;
        // Old clients write absolute links.
        if let [dir, SNAPSHOTS, commit, file] = path.splitn(4, '/').collect::<Vec<_>>()[..]
            && let Some(id) = RepoId::from_directory(dir.as_bytes())
            && let etag = split_last(&target).1
            && is_etag(etag)
        {
            return self.store.repo(&id).writer().link(commit, file, etag).await.map(|()| None);
        }
        Ok(Some(path))
    }

    /// Moves what is wrong in a read-only cache out of the way, and brings the records of clients into the
    /// form that all clients accept without writing.
    pub async fn clean(&self, found: &Examination) -> Result<()> {
        for file in &found.defective {
            self.store.repo(&file.repo).inspector().take_away(file).await?;
        }
        for (id, _) in self.store.repos(None).await? {
            let repo = self.store.repo(&id);
            self.store.make_dir(&id.locks_path()).await?;
            self.store.remove_all(&id.path(UPSTREAM)).await?;
            for (name, commit) in repo.all_refs().await? {
                if repo.record(&id.ref_path(&name)).await?.is_some_and(|text| text != commit.as_bytes()) {
                    repo.branches().set_ref(&name, &commit).await?;
                }
            }
            for commit in repo.commits().await? {
                let Some(tree) = repo.tree(&commit).await? else { continue };
                // With the Xet hashes in a client's list, clients would not ask for a file, but try to
                // download it.
                if self
                    .store
                    .stat(&id.tree_path(&commit))
                    .await?
                    .is_some_and(|file| file.size != tree_file(&tree).len() as u64)
                {
                    repo.writer().put_tree(&commit, &tree).await?;
                }
                for path in repo.nonexistent(&commit).await?.iter().filter(|path| tree.file(path).is_some()) {
                    self.store.remove(&format!("{}/{path}", id.no_exist_path(&commit))).await?;
                }
            }
        }
        Ok(())
    }
}
