//! Decides which files of its list a snapshot shows in the mount (docs/adr/0034-a-commit-is-its-list.md).

use super::FileLoader;
use super::clients::Standing;
use super::sight::{Extent, Sight, files_below, name_in, prefix_of};
use async_trait::async_trait;
use hfcache_base::access::User;
use hfcache_base::limits::BoundedMap;
use hfcache_base::meta::{FileKind, Timestamp, name_cookie};
use hfcache_base::seam::MetaView;
use hfcache_base::seam::lists::{CommitLists, Face, OnStat, PageChanges, Shown, Spot, Unstored, Viewer};
use hfcache_base::seam::views::Opener;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::absence::names_below;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_layout::card::README;
use hfcache_layout::etag::is_etag;
use hfcache_layout::paths::{BLOBS, HUB, NO_EXIST, SNAPSHOTS, TREES, split_last};
use hfcache_layout::repo_id::{RepoId, RepoKind, is_commit};
use hfcache_layout::tree::Tree;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// Most names to add to one page.
const PAGE: usize = 256;
/// Most directories whose place is remembered, and most whose listing is.
const PLACES_MAX: usize = 65_536;
const LISTINGS_MAX: usize = 16;
/// How long a node without a majority tries to read a list. The files that are here must load meanwhile.
const OUTAGE_WAIT: Duration = Duration::from_secs(2);

/// The cookie of each name in a directory of a list, and the position of its first file there. Sorted.
type Listing = Arc<Vec<(u64, usize)>>;

pub struct ShownFiles {
    loader: Arc<FileLoader>,
    /// The paths of directories in the cache. They are slow to find, but quick to confirm.
    places: Mutex<BoundedMap<InodeId, String, PLACES_MAX>>,
    listings: Mutex<BoundedMap<Spot, (Arc<Tree>, Listing), LISTINGS_MAX>>,
}

/// A path in the directory of a repository.
struct Place {
    repo: ExistingRepo,
    path: String,
}

impl Place {
    /// The commit, and the path in it, if this is below `part`.
    fn commit_in(&self, part: &str) -> Option<(&str, &str)> {
        let rest = self.path.strip_prefix(part)?.strip_prefix('/')?;
        Some(rest.split_once('/').unwrap_or((rest, ""))).filter(|(commit, _)| is_commit(commit))
    }

    fn blob(&self) -> Option<&str> {
        self.path.strip_prefix(BLOBS)?.strip_prefix('/').filter(|name| is_etag(name))
    }
}

impl ShownFiles {
    pub fn new(loader: &Arc<FileLoader>) -> Self {
        Self { loader: Arc::clone(loader), places: Mutex::default(), listings: Mutex::default() }
    }

    async fn path_of(&self, dir: InodeId) -> Result<Option<String>> {
        let store = &self.loader.store;
        let known = self.places.lock().get(&dir).cloned();
        if let Some(path) = known
            && store.find(&path).await?.is_some_and(|found| found.ino == dir)
        {
            return Ok(Some(path));
        }
        let root = store.root;
        let find = move |view: &dyn MetaView| names_below(view, view.lookup(root, HUB.as_bytes())?.ino, dir);
        let Some(names) = if_found(store.files.view(find).await)?.flatten() else { return Ok(None) };
        self.places.lock().insert(dir, names.join("/"));
        Ok(Some(names.join("/")))
    }

    async fn place(&self, spot: &Spot) -> Result<Option<Place>> {
        let Some(dir) = self.path_of(spot.dir).await? else { return Ok(None) };
        let (top, below) = dir.split_once('/').unwrap_or((&dir, ""));
        let Some(id) = RepoId::from_directory(top.as_bytes()) else { return Ok(None) };
        let path = if spot.path.is_empty() { below.to_owned() } else { prefix_of(below) + &spot.path };
        Ok(self.loader.store.existing(&id).await?.map(|repo| Place { repo, path }))
    }

    async fn place_of(&self, file: &Unstored) -> Result<Option<Place>> {
        let store = &self.loader.store;
        match file {
            Unstored::Listed(spot) => self.place(spot).await,
            Unstored::Absent(ino) => {
                let found = store.place_of(&store.files.attr(*ino).await?.attr).await?;
                let Some((id, path)) = found else { return Ok(None) };
                Ok(store.existing(&id).await?.map(|repo| Place { repo, path }))
            }
        }
    }

    /// A view is its user's cache. So it shows a dataset as it is once that user has downloaded from it, and leaves a
    /// client to ask the endpoint for what is missing.
    async fn extent(&self, viewer: Viewer, id: &RepoId, commit: &str) -> Result<Extent> {
        if viewer.face == Face::ByName {
            return Ok(Extent::All);
        }
        let standing = self.loader.standing(viewer.opener, id).await;
        if standing.copies_cache {
            return Ok(Extent::Nothing);
        }
        let Face::View(owner) = viewer.face else { return Ok(Extent::All) };
        let askers = self.loader.store.snapshot_askers();
        Ok(match id.kind {
            RepoKind::Model if standing.is_offline && !standing.asks_for_itself => Extent::All,
            RepoKind::Model if askers.is_shown(id, Some(commit), owner).await? => Extent::Companions,
            // Others have fetched no weights, and only a program that asks no Hub gets here.
            RepoKind::Model => Extent::All,
            _ if askers.is_left_by_others(id, owner).await? => Extent::All,
            _ => Extent::Nothing,
        })
    }

    async fn sight<'a>(
        &'a self,
        repo: &'a ExistingRepo,
        commit: &'a str,
        extent: Extent,
    ) -> Result<Option<Sight<'a>>> {
        Ok(repo.tree(commit).await?.map(|tree| Sight::new(repo, commit, tree, extent)))
    }

    /// Gets the list of a download that has so many files that no gateway has stored it. The path of a dataset also needs
    /// that of an import, because nothing tells a job that rows are missing.
    async fn get_list(
        &self,
        Viewer { face, opener }: Viewer,
        repo: &ExistingRepo,
        commit: &str,
    ) -> Result<()> {
        let is_lacking = match (face, repo.id.kind) {
            (Face::ByName, RepoKind::Dataset) => repo.lacks_list(commit).await?,
            _ => repo.is_unlisted_download(commit).await?,
        };
        if !is_lacking {
            return Ok(());
        }
        let standing = self.loader.standing(opener, &repo.id).await;
        if standing.is_own || standing.walks || standing.asks_for_itself && face == Face::Hub {
            return Ok(());
        }
        let user = User { uid: opener.uid, gids: Vec::new() };
        self.loader.get_list(self.loader.job(&user, opener.thread), repo, commit).await
    }

    async fn time_of(&self, repo: &ExistingRepo, commit: &str) -> Result<Timestamp> {
        Ok(repo.store.find(&repo.id.tree_path(commit)).await?.map_or(repo.dir().mtime, |list| list.mtime))
    }

    fn listing(&self, dir: &Spot, tree: &Arc<Tree>, prefix: &str) -> Listing {
        if let Some((_, known)) = self.listings.lock().get(dir).filter(|(of, _)| Arc::ptr_eq(of, tree)) {
            return Arc::clone(known);
        }
        let (first, files) = files_below(tree, prefix);
        let mut names: Vec<_> = files.iter().map(|file| name_in(prefix, file).0).zip(first..).collect();
        names.dedup_by_key(|(name, _)| *name);
        let mut listing: Vec<_> =
            names.into_iter().map(|(name, at)| (name_cookie(name.as_bytes()), at)).collect();
        listing.sort_unstable();
        let listing = Arc::new(listing);
        self.listings.lock().insert(dir.clone(), (Arc::clone(tree), Arc::clone(&listing)));
        listing
    }

    /// Without a majority, a node may be unable to read a list. It then shows what it has.
    async fn in_time<T>(&self, look: impl Future<Output = Result<T>>, otherwise: T) -> Result<T> {
        let files = &self.loader.store.files;
        let gives_up = async {
            files.unless_outage(std::future::pending::<()>()).await;
            files.clock().sleep(OUTAGE_WAIT).await;
        };
        tokio::select! {
            biased;
            found = look => if found.is_err() && files.is_in_outage() { Ok(otherwise) } else { found },
            () = gives_up => Ok(otherwise),
        }
    }

    async fn find_name(&self, viewer: Viewer, spot: &Spot) -> Result<Option<(Shown, Timestamp)>> {
        let Some(place) = self.place(spot).await? else { return Ok(None) };
        let (loader, repo, thread) = (&self.loader, &place.repo, viewer.opener.thread);
        if [BLOBS, SNAPSHOTS, TREES].contains(&place.path.as_str()) {
            loader.note_missing_part(viewer.opener, &repo.id).await;
        }
        // No client downloads by such a path, and a `stat` that fails would tell its loader that the file is missing.
        if viewer.face == Face::ByName {
            loader.note_listing(viewer.opener, &repo.id).await;
        }
        // Clients look here for each file first, also if the kernel still knows its link.
        if let Some((commit, path)) = place.commit_in(NO_EXIST).or(place.commit_in(SNAPSHOTS)) {
            loader.note_weights(thread, repo, commit, path).await?;
        }
        let in_snapshot = place.commit_in(SNAPSHOTS).filter(|(_, path)| !path.is_empty());
        match in_snapshot {
            // A client that wants one file must not pay for the list.
            Some(_) if matches!(viewer.face, Face::View(_)) => {}
            Some((commit, _)) => drop(self.get_list(viewer, repo, commit).await),
            None if place.blob().is_none() => return Ok(None),
            None => {}
        }
        if repo.id.kind != RepoKind::Model && self.extent(viewer, &repo.id, "").await? == Extent::Nothing {
            return Ok(None);
        }
        let mut candidates = loader.files_at(repo, &place.path).await?;
        while let Some((commit, path)) = candidates.next().await? {
            let extent = self.extent(viewer, &repo.id, &commit).await?;
            let Some(sight) = self.sight(repo, &commit, extent).await? else { continue };
            let shown = match (sight.find(&path).await?, sight.tree.file(&path)) {
                (None, _) => continue,
                (Some(Shown::Directory), _) | (_, None) => Shown::Directory,
                _ if matches!(viewer.face, Face::View(_))
                    && loader.standing(viewer.opener, &repo.id).await.asks_for_itself =>
                {
                    return Ok(None);
                }
                (Some(link), _) if in_snapshot.is_some() => link,
                (_, Some(file)) => Shown::Blob(file.size),
            };
            return Ok(Some((shown, self.time_of(repo, &commit).await?)));
        }
        Ok(None)
    }

    async fn change_page(
        &self,
        viewer: Viewer,
        dir: &Spot,
        cookies: RangeInclusive<u64>,
        stored: &BTreeSet<String>,
    ) -> Result<PageChanges> {
        let mut changes = PageChanges::default();
        let Some(place) = self.place(dir).await? else { return Ok(changes) };
        if place.path.is_empty() {
            self.loader.note_walk(viewer.opener, &place.repo.id).await;
        }
        let (repo, Some((commit, path))) = (&place.repo, place.commit_in(SNAPSHOTS)) else {
            return Ok(changes);
        };
        if *cookies.start() <= 1 {
            self.loader.note_listing(viewer.opener, &repo.id).await;
        }
        let extent = self.extent(viewer, &repo.id, commit).await?;
        if extent == Extent::Nothing {
            return Ok(changes);
        }
        // The card is the least that brings the list.
        let want = |_: &_| self.loader.want(viewer.opener.uid, &repo.id, commit, README);
        self.get_list(viewer, repo, commit).await.inspect_err(want)?;
        let Some(sight) = self.sight(repo, commit, extent).await? else { return Ok(changes) };
        let prefix = prefix_of(path);
        let listing = self.listing(dir, &sight.tree, &prefix);
        let first = listing.partition_point(|(cookie, _)| cookie < cookies.start());
        for (cookie, at) in listing[first..].iter().take_while(|(cookie, _)| cookies.contains(cookie)) {
            let (name, is_file) = name_in(&prefix, &sight.tree.files[*at]);
            if !stored.contains(name) && sight.find(&format!("{prefix}{name}")).await?.is_some() {
                let kind = if is_file { FileKind::Symlink } else { FileKind::Directory };
                changes.added.push((*cookie, name.to_owned(), kind));
                if changes.added.len() == PAGE {
                    changes.end = Some(*cookie);
                    break;
                }
            }
        }
        Ok(changes)
    }

    async fn note_found_weights(&self, thread: u32, name: &Spot) -> Result<bool> {
        let Some(place) = self.place(name).await? else {
            return self.loader.note_mirrored_weights(thread, name.dir, &name.path).await;
        };
        let Some((commit, path)) = place.commit_in(SNAPSHOTS) else { return Ok(false) };
        self.loader.note_weights(thread, &place.repo, commit, path).await
    }
}

#[async_trait]
impl CommitLists for ShownFiles {
    async fn find(&self, viewer: Viewer, spot: &Spot) -> Result<Option<(Shown, Timestamp)>> {
        self.in_time(self.find_name(viewer, spot), None).await
    }

    async fn page(
        &self,
        viewer: Viewer,
        dir: &Spot,
        cookies: RangeInclusive<u64>,
        stored: &BTreeSet<String>,
    ) -> Result<PageChanges> {
        self.in_time(self.change_page(viewer, dir, cookies, stored), PageChanges::default()).await
    }

    async fn note_weights(&self, thread: u32, name: &Spot) -> Result<bool> {
        self.in_time(self.note_found_weights(thread, name), true).await
    }

    async fn on_stat(&self, opener: Opener, file: &Unstored) -> Result<OnStat> {
        let Some(place) = self.place_of(file).await? else {
            // It is a file of the mirror.
            let is_copied = matches!(file, Unstored::Absent(_)) && self.loader.copies(opener).await;
            return Ok(if is_copied { OnStat::TryToBring } else { OnStat::Answer });
        };
        // Nothing brings a list back but a client's question.
        if split_last(&place.path).0 == TREES {
            return Ok(OnStat::Miss);
        }
        let Standing { downloads, has_read_list, copies, .. } =
            self.loader.standing(opener, &place.repo.id).await;
        Ok(if downloads || copies {
            OnStat::Bring
        } else if has_read_list {
            OnStat::TryToBring
        } else {
            OnStat::Answer
        })
    }

    async fn fetch(&self, user: &User, thread: u32, file: &Unstored) -> Result<()> {
        let requester = self.loader.job(user, thread);
        match file {
            Unstored::Absent(ino) => self.loader.get_inode(requester, *ino).await,
            Unstored::Listed(spot) => {
                let place = self.place(spot).await?.ok_or(Kind::Stale)?;
                self.loader.get_place(requester, &place.repo.id, &place.path).await
            }
        }
    }

    async fn note_list_read(&self, opener: Opener, lists: InodeId) -> Result<()> {
        let note = async {
            if let Some(place) = self.place(&Spot { dir: lists, path: String::new() }).await? {
                self.loader.note_list_read(opener, &place.repo.id).await;
            }
            Ok(())
        };
        self.in_time(note, ()).await
    }

    fn lacks_settings(&self, thread: u32) -> bool {
        self.loader.noted_weights(thread).is_some()
    }

    async fn require_settings(&self, user: &User, thread: u32, file: InodeId) -> Result<()> {
        self.loader.before_open(self.loader.job(user, thread), file).await
    }
}
