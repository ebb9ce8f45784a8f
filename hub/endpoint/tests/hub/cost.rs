//! A small question has a small cost. Each test counts what a node reads of the metadata for a partly stored dataset
//! with several commits, and for one with more files.

use async_trait::async_trait;
use hfcache_base::access::User;
use hfcache_base::limits::MIB;
use hfcache_base::meta::{Limit, Op, SetAttr, SetTime, Subject, Timestamp};
use hfcache_base::seam::{Clock, MonotonicTime};
use hfcache_base::{InodeId, Kind, NodeId, Result};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::CacheIo;
use hfcache_cache::{AccountNames, CacheSpace, CatalogueReader, ClusterCache, SpaceHost, SpaceOptions};
use hfcache_files::{Caller, OpenMode};
use hfcache_gateway::{DOWNLOAD_TIMEOUT, FileLoader, ManagedWriter};
use hfcache_layout::in_place::InPlace;
use hfcache_layout::origin::{CommitSource, Origin};
use hfcache_layout::paths::{HUB, MANAGED};
use hfcache_layout::tree::{RepoFile, Tree};
use hfcache_layout::{ManagedSettings, Offer, Replacement, RepoId, RepoKind, git_oid};
use hfcache_sim::mini::{FastClock, Node, ROOT, World};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const SIZES: [usize; 2] = [1_040, 1_700];
const NIGHTS: usize = 3;
const LONG_AGO: SetTime = SetTime::To(Timestamp(1));

struct NoAccounts;

impl AccountNames for NoAccounts {
    fn user_name(&self, _: u32) -> Option<String> {
        None
    }

    fn group(&self, _: &str) -> Option<u32> {
        None
    }
}

/// Every source has everything.
struct Host(ManagedWriter);

#[async_trait]
impl SpaceHost for Host {
    fn may_change(&self) -> bool {
        true
    }

    fn is_storage_away(&self) -> bool {
        false
    }

    async fn record_use_elsewhere(&self, _: &RepoId, _: &str) -> Result<()> {
        Err(Kind::NotSupported.into())
    }

    async fn ordered(&self) -> Result<BTreeSet<InodeId>> {
        Ok(BTreeSet::new())
    }

    async fn has_gateway(&self) -> bool {
        true
    }

    async fn offer(&self, _: &RepoId, _: &str) -> Result<Offer> {
        Ok(Offer::Site)
    }

    async fn remove(&self, id: &RepoId, victims: &BTreeMap<String, Replacement>) -> Result<BTreeSet<String>> {
        self.0.evict(id, victims).await
    }
}

/// A clock that can skip the time after a start in which a node evicts nothing.
#[derive(Default)]
struct SkippingClock {
    real: FastClock,
    skipped_seconds: AtomicU64,
}

#[async_trait]
impl Clock for SkippingClock {
    fn now(&self) -> MonotonicTime {
        self.real.now().after(Duration::from_secs(self.skipped_seconds.load(Ordering::Relaxed)))
    }

    fn wall(&self) -> Timestamp {
        self.real.wall()
    }

    async fn sleep(&self, time: Duration) {
        self.real.sleep(time).await;
    }
}

fn dataset(name: &str) -> RepoId {
    RepoId::new(RepoKind::Dataset, name).expect("a name")
}

fn commit(night: usize) -> String {
    format!("{night:040}")
}

fn picture(number: usize) -> (RepoFile, Vec<u8>) {
    file(format!("train/{number:05}.jpg"), format!("picture {number:05}").into_bytes())
}

fn file(path: String, content: Vec<u8>) -> (RepoFile, Vec<u8>) {
    (RepoFile::of_blob(path, git_oid(&content), content.len() as u64), content)
}

/// A node that has just started.
struct Member {
    node: Node,
    cache: ClusterCache,
    store: Store,
}

impl Member {
    fn of(world: &World) -> Self {
        let node = world.node();
        node.meta.reports_lease.store(true, Ordering::SeqCst);
        let cache = ClusterCache::new(&node.files, ROOT);
        Self { node, store: cache.requests.clone(), cache }
    }

    fn writer(&self) -> ManagedWriter {
        ManagedWriter::new(&self.cache, Arc::new(NoAccounts))
    }

    fn space(&self) -> Arc<CacheSpace> {
        let clock = Arc::new(SkippingClock::default());
        let options = SpaceOptions {
            node: NodeId(1),
            meta: self.node.meta.clone(),
            chunks: self.node.chunks.clone(),
            clock: clock.clone(),
            host: Arc::new(Host(self.writer())),
            timeout: DOWNLOAD_TIMEOUT,
        };
        let space = CacheSpace::new(&self.cache, options);
        clock.skipped_seconds.store(60, Ordering::Relaxed);
        space
    }

    async fn inode(&self, path: &str) -> Result<InodeId> {
        Ok(self.store.find(path).await?.ok_or(Kind::NotFound)?.ino)
    }

    async fn make_old(&self, path: &str) -> Result<()> {
        let old = SetAttr { atime: Some(LONG_AGO), mtime: Some(LONG_AGO), ..SetAttr::default() };
        self.store.files.set_attr(self.inode(path).await?, old).await.map(drop)
    }

    async fn put_blob(&self, id: &RepoId, (file, content): &(RepoFile, Vec<u8>)) -> Result<()> {
        self.store.ensure_repo(id).await?;
        self.store.put(&id.blob_path(file.etag()), content).await?;
        self.make_old(&id.blob_path(file.etag())).await
    }

    /// Adds a commit in place as `main`, which nobody has used yet.
    async fn import(&self, id: &RepoId, night: usize, files: Vec<RepoFile>) -> Result<()> {
        let (repo, commit, tree) = (self.store.repo(id), commit(night), Tree::of(files));
        let in_place = Some(InPlace { tree: "/tree".into(), path: String::new() });
        let source = CommitSource::Import { path: "/tree".into() };
        repo.writer()
            .record_origin(&commit, &Origin { in_place, ..Origin::new(source, Some(0), Timestamp(1)) })
            .await?;
        repo.writer().put_tree(&commit, &tree).await?;
        repo.records().make(&commit).await?;
        self.store.absence().add(id, &commit, &tree.files.iter().collect::<Vec<_>>()).await?;
        self.store.put(&id.ref_path("main"), commit.as_bytes()).await?;
        self.make_old(&id.origin_path(&commit)).await
    }

    async fn reads<T>(&self, work: impl Future<Output = Result<T>>) -> Result<(usize, T)> {
        let before = self.node.meta.reads.load(Ordering::Relaxed);
        let result = work.await?;
        Ok((self.node.meta.reads.load(Ordering::Relaxed) - before, result))
    }

    /// Leaves the cache no room.
    async fn fill(&self) -> Result<()> {
        let subject = Subject::Tree(self.inode("").await?);
        let bytes = Some(self.store.files.quota(subject).await?.used.bytes);
        self.node.meta.apply(Op::SetQuota { subject, limit: Limit { bytes, inodes: None } }).map(drop)
    }

    async fn is_stored(&self, id: &RepoId, file: &RepoFile) -> Result<bool> {
        Ok(self.store.repo(id).blob(file.etag()).await?.is_some())
    }
}

/// Only the first commit has it.
fn early_archive() -> (RepoFile, Vec<u8>) {
    file("archive".into(), vec![7; 2 * MIB as usize])
}

/// A managed cache with a dataset that was imported on several nights. Every tenth picture is stored, and the largest
/// file is not.
async fn world_with(id: &RepoId, pictures: usize) -> Result<World> {
    let world = World::empty();
    world.cluster.run(Op::BuildIndex);
    let member = Member::of(&world);
    member.node.mkdir(ROOT, HUB).await.expect("make the cache");
    let of_root = SetAttr { uid: Some(0), mode: Some(0o755), ..SetAttr::default() };
    member.store.files.set_attr(member.inode("").await?, of_root).await?;
    member.writer().put_settings(&ManagedSettings::default()).await?;
    member.make_old(MANAGED).await?;
    for stored in (0..pictures).step_by(10).map(picture).chain([early_archive()]) {
        member.put_blob(id, &stored).await?;
    }
    for night in 0..NIGHTS {
        let mut files: Vec<_> = (0..pictures + night).map(|number| picture(number).0).collect();
        files.push(RepoFile::of_blob("video".into(), "f".repeat(40), 9 * MIB));
        files.splice(..0, (night == 0).then(|| early_archive().0));
        member.import(id, night, files).await?;
    }
    Ok(world)
}

async fn summary(member: Member, id: &RepoId) -> Result<usize> {
    let reader = CatalogueReader::new(&member.cache, Some(&User::SUPERUSER));
    let repos = reader.repos(None).await?;
    let (reads, summary) = member.reads(async { reader.summaries(&repos).await.remove(0) }).await?;
    assert_eq!(repos[0].id, *id);
    assert!(summary.part.is_some() && summary.counts_absent_files && !summary.is_damaged, "{summary:?}");
    assert_eq!(summary.revisions, NIGHTS as u64);
    Ok(reads)
}

async fn page(member: Member, id: &RepoId) -> Result<usize> {
    let reader = CatalogueReader::new(&member.cache, Some(&User::SUPERUSER));
    let (reads, entry) = member.reads(reader.entry(id)).await?;
    let revisions = entry.expect("it exists").repo.revisions;
    assert!(revisions.iter().all(|of| of.is_sample && of.complete().is_none() && !of.files.is_empty()));
    Ok(reads)
}

/// The samples of two datasets differ by more than their blobs, so this compares one with itself.
async fn further_blobs_cost_a_page_nothing(world: &World, id: &RepoId, before: usize) -> Result<()> {
    let (member, further) = (Member::of(world), Vec::from_iter((9_000..9_050).map(picture)));
    for blob in &further {
        member.put_blob(id, blob).await?;
    }
    let after = Box::pin(page(Member::of(world), id)).await?;
    assert!(after < before + further.len() / 2, "{before} reads became {after}");
    for (file, _) in further {
        member.store.remove(&id.blob_path(file.etag())).await?;
    }
    Ok(())
}

/// A job reads pictures of the last commit, which the others have, too.
async fn record_of_use(member: Member, id: &RepoId) -> Result<usize> {
    let (space, last) = (member.space(), commit(NIGHTS - 1));
    assert!(space.uses.protect(id, &last).await?);
    for (file, _) in (0..1_000).step_by(10).map(picture) {
        let blob = member.inode(&id.blob_path(file.etag())).await?;
        let opened = member.node.files.open(Caller::default(), blob, OpenMode::default()).await?;
        member.node.files.close(&opened.handle, false).await?;
    }
    let (reads, ()) = member.reads(space.uses.renew_uses()).await?;
    let repo = member.store.repo(id);
    assert_eq!(repo.records().last_use(&commit(0)).await?, Some(Timestamp(1)), "it has a larger file");
    assert!(repo.records().last_use(&commit(1)).await? > Some(Timestamp(1)), "it has none");
    Ok(reads)
}

/// The picture comes from another repository, which is then the oldest one.
async fn open_of_absent_file(member: Member, id: &RepoId) -> Result<usize> {
    let (other, wanted, archive) =
        (dataset("other"), picture(1), file("z".into(), vec![8; 2 * MIB as usize]));
    member.put_blob(&other, &wanted).await?;
    member.put_blob(&other, &archive).await?;
    member.import(&other, 0, vec![wanted.0.clone(), archive.0]).await?;
    let loader = FileLoader::new(member.store.clone(), None, None, Arc::new(NoAccounts), DOWNLOAD_TIMEOUT);
    let blob = member.inode(&id.blob_path(wanted.0.etag())).await?;
    let (reads, ()) = member.reads(loader.get_inodes(&User::SUPERUSER, vec![blob])).await?;
    assert!(member.is_stored(id, &wanted.0).await?);
    let chunks: BTreeSet<_> = member.node.chunks.cells.lock().keys().map(|(chunk, _)| *chunk).collect();
    assert_eq!(chunks.len(), 1, "one list is enough");
    Ok(reads)
}

async fn turn_of_eviction(member: Member, id: &RepoId) -> Result<usize> {
    member.fill().await?;
    let (space, new) = (member.space(), dataset("new"));
    let (reads, _) = member.reads(Box::pin(space.reserve_import(0, &new, MIB))).await?;
    space.finish_import(0, &new).await;
    assert!(!member.is_stored(&dataset("other"), &picture(1).0).await?);
    assert!(member.is_stored(id, &early_archive().0).await?);

    // Only a scan shows that the first commit has bytes of its own.
    member.fill().await?;
    Box::pin(space.reserve_import(0, &new, MIB)).await?;
    assert!(!member.is_stored(id, &early_archive().0).await? && member.is_stored(id, &picture(0).0).await?);
    Ok(reads)
}

#[tokio::test(flavor = "multi_thread")]
async fn small_questions_cost_the_same_however_many_files_a_commit_has() -> Result<()> {
    let (id, mut costs) = (dataset("pictures"), Vec::new());
    for size in SIZES {
        let world = Box::pin(world_with(&id, size)).await?;
        let member = || Member::of(&world);
        let page = Box::pin(page(member(), &id)).await?;
        if size == SIZES[0] {
            Box::pin(further_blobs_cost_a_page_nothing(&world, &id, page)).await?;
        }
        costs.push([
            ("summary", Box::pin(summary(member(), &id)).await?),
            ("page", page),
            ("record of use", Box::pin(record_of_use(member(), &id)).await?),
            ("open", Box::pin(open_of_absent_file(member(), &id)).await?),
            ("eviction", Box::pin(turn_of_eviction(member(), &id)).await?),
        ]);
    }
    println!("{costs:?}");
    for ((question, few), (_, many)) in costs[0].into_iter().zip(costs[1]) {
        // The samples differ. But one read for each further file would be too much.
        assert!(many < few + (SIZES[1] - SIZES[0]) / 2, "{question}: {few} reads became {many}");
    }
    Ok(())
}
