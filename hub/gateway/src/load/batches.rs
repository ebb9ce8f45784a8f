//! Asks for [batches](crate::gateway::batch) of small files ahead of a job that misses many of them, and copies them to
//! this node. The job waits for the batch that has its file. If that has not brought it, the job asks for it alone.

use super::remembered::Remembered;
use super::sight::files_below;
use super::{Consumer, FileLoader};
use crate::ahead::pattern::{Ahead, Miss, Pattern, SLACK};
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::message::{HubRequester, InPlaceRequest, WantedBatch};
use crate::gateway::{Asker, GatewayClient};
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_base::access::User;
use hfcache_base::meta::{Attr, FileKind, Presence};
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_cache::budget::slots::Uid;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::blobs::batch::{BATCHED_MIN, divide, is_small};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_layout::paths::split_last;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::{RepoFile, Tree};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OnceCell, Semaphore, watch};

/// How long the misses of a user count together after the last one.
const RUN_AGE_MAX: Duration = Duration::from_secs(600);
/// Most runs of all users. A new one replaces the one that has been quiet for longest.
const RUNS_MAX: usize = 4_096;
const CONCURRENT_BATCHES: usize = 4;
/// How many files a job may find fetched beyond the last one that it has read in order.
const PROGRAM_WINDOW: usize = 512;
const CLIENT_WINDOW: usize = 64;
/// How long files come one by one after a batch has failed. Eviction soon makes room.
const FAULT_PAUSE: Duration = Duration::from_secs(10);
const FULL_PAUSE: Duration = Duration::from_secs(2);
/// A directory of the mirror is listed once that costs at most so many entries for each miss.
const ENTRIES_PER_MISS: u64 = 1_024;

/// The misses of one user in one commit, or in one directory of the mirror.
struct Run {
    state: Mutex<RunState>,
    turns: Semaphore,
    listing: OnceCell<Arc<Listing>>,
}

#[derive(Default)]
struct RunState {
    pattern: Pattern,
    /// The batch of each file that is on its way. A channel closes when its batch ends.
    coming: HashMap<usize, watch::Receiver<()>>,
    paused_until: MonotonicTime,
    /// For each file of the commit, whether the user's last pull wants it.
    pulled: Vec<bool>,
    /// The misses before the directory was listed.
    unlisted: u64,
}

/// The small files in a directory of the mirror, sorted by name.
struct Listing {
    files: Vec<(InodeId, u64)>,
    places: HashMap<InodeId, usize>,
}

/// A user, and the commit or directory in which they miss files.
type Scope = (Uid, String);

#[derive(Default)]
pub(super) struct Runs {
    /// Each with the time of its last miss.
    runs: Mutex<HashMap<Scope, (MonotonicTime, Arc<Run>)>>,
    /// How many files each user has missed in a commit, or in all of the mirror.
    counts: Remembered<Scope, usize>,
}

/// The files among which a job has missed one.
#[derive(Clone)]
enum List {
    Commit { id: RepoId, commit: String, tree: Arc<Tree>, consumer: Consumer },
    Directory { dir: InodeId, listing: Arc<Listing> },
}

/// Gets batches from one list for one user.
#[derive(Clone)]
struct BatchSource {
    store: Store,
    client: Arc<GatewayClient>,
    asker: Asker,
    list: List,
}

/// Files to fetch, by their places. The other fields are those of [`WantedBatch`].
#[derive(Clone)]
struct Wish {
    places: Vec<usize>,
    has_links: bool,
    extent: u64,
}

fn extension(path: &str) -> &str {
    split_last(path).1.rsplit_once('.').map_or("", |(_, extension)| extension)
}

/// The innermost directory that has all of these files, with its slash.
fn common_directory<'a>(paths: impl Iterator<Item = &'a str> + Clone) -> &'a str {
    let (first, last) = paths.clone().min().zip(paths.max()).unwrap_or_default();
    let ends = first.match_indices('/').map(|(at, _)| &first[..=at]);
    ends.take_while(|dir| last.starts_with(dir)).last().unwrap_or_default()
}

impl List {
    fn len(&self) -> usize {
        match self {
            Self::Commit { tree, .. } => tree.files.len(),
            Self::Directory { listing, .. } => listing.files.len(),
        }
    }

    fn size(&self, at: usize) -> u64 {
        match self {
            Self::Commit { tree, .. } => tree.files[at].size,
            Self::Directory { listing, .. } => listing.files[at].1,
        }
    }

    const fn is_for_client(&self) -> bool {
        matches!(self, Self::Commit { consumer: Consumer::Client, .. })
    }

    /// The small files in a range that are like the recent misses: below the same directory, and of the same types. So
    /// a job gets nothing of another split. Also returns how many files that directory has.
    fn like_recent(&self, range: Range<usize>, pattern: &Pattern) -> (Vec<usize>, usize) {
        let Self::Commit { tree, .. } = self else { return (range.collect(), self.len()) };
        let recent = pattern.recent().filter_map(|at| Some(tree.files.get(at)?.path.as_str()));
        let dir = common_directory(recent.clone());
        let types: BTreeSet<_> = recent.map(extension).collect();
        let is_like = |RepoFile { path, size, .. }: &RepoFile| {
            is_small(*size) && path.starts_with(dir) && types.contains(extension(path))
        };
        (range.filter(|at| is_like(&tree.files[*at])).collect(), files_below(tree, dir).1.len())
    }

    /// Turns a guess after the miss at `at` into files, beginning with those around that one.
    fn wish(&self, ahead: Ahead, at: usize, pattern: &Pattern) -> Option<Wish> {
        let (range, is_next) = match ahead {
            Ahead::Nothing => return None,
            Ahead::Next(range) => (range, true),
            Ahead::Around(range) => (range, false),
        };
        let (mut places, all) = self.like_recent(range, pattern);
        places.sort_by_key(|other| *other + SLACK < at);
        let is_bounded = is_next || places.len() <= 1;
        let bytes: u64 = places.iter().map(|at| self.size(*at)).sum();
        let extent = if is_bounded { 0 } else { bytes / places.len() as u64 * all as u64 };
        Some(Wish { places, has_links: is_bounded || !self.is_for_client(), extent })
    }
}

impl RunState {
    /// The next small files that a pull wants, unless the one at `at` is on its way.
    fn pulled_from(&self, at: usize, list: &List) -> Option<Wish> {
        let is_pulled = |at: &usize| self.pulled.get(*at) == Some(&true) && is_small(list.size(*at));
        let next = (at.saturating_sub(SLACK)..list.len()).filter(is_pulled).take(PROGRAM_WINDOW);
        let is_due = is_pulled(&at) && !self.coming.contains_key(&at);
        is_due.then(|| Wish { places: next.collect(), has_links: true, extent: 0 })
    }
}

impl BatchSource {
    /// Gets one batch into the cluster. Returns the inodes of its files.
    async fn get(&self, Wish { places, has_links, extent }: Wish) -> Result<Vec<InodeId>, DownloadError> {
        let (client, requester) = (&self.client, self.asker.requester);
        let gone = || DownloadError::new(Cause::NoFile, "no source has the files");
        let (id, commit, tree) = match &self.list {
            List::Commit { id, commit, tree, .. } => (id, commit, tree),
            List::Directory { dir, listing } => {
                let files: Vec<_> = places.iter().map(|at| listing.files[*at].0).collect();
                let request = InPlaceRequest::BringBatch { dir: *dir, files: files.clone(), extent };
                let is_brought = client.bring_batch(requester, &dir.to_string(), request).await?;
                self.store.files.catch_up().await?;
                return is_brought.then_some(files).ok_or_else(gone);
            }
        };
        let paths: Vec<_> = places.iter().map(|at| tree.files[*at].path.clone()).collect();
        let etags: Vec<_> = places.iter().map(|at| tree.files[*at].etag()).collect();
        let batch = WantedBatch {
            repo: id.directory(),
            commit: commit.clone(),
            paths: paths.clone(),
            has_links,
            extent,
        };
        let repo = self.store.existing(id).await?.ok_or_else(gone)?;
        let is_brought = !self.store.sources().of_blob(id, etags.first().ok_or_else(gone)?).await?.is_empty()
            && client.bring_batch(requester, commit, InPlaceRequest::FetchBatch(batch.clone())).await?;
        if !is_brought {
            if repo.records().of(commit).await?.is_upload() || !client.exist().await {
                return Err(gone());
            }
            client.download_batch(&self.asker, batch).await?;
        }
        // Otherwise, a light member would ask a replica for each link when the job gets there.
        repo.paths_among(commit, paths).await?;
        Ok(repo.blobs_among(&etags).await?.into_values().map(|blob| blob.ino).collect())
    }

    /// Gets a batch for a run as soon as it is its turn, and copies it to this node.
    async fn get_in_turn(&self, run: &Run, wish: Wish) {
        let (_turn, clock) = (run.turns.acquire().await, &self.client.clock);
        if clock.now() < run.state.lock().paused_until {
            return;
        }
        match self.get(wish).await {
            Ok(mut files) => {
                // In this order, those that share a cell are fetched together.
                files.sort_unstable();
                let _may_have_no_room = self.store.files.keep_small(files).await;
            }
            Err(error) => {
                tracing::debug!(reason = error.message, "fetch a batch of small files");
                let pause = if error.cause == Cause::CacheFull { FULL_PAUSE } else { FAULT_PAUSE };
                run.state.lock().paused_until = clock.now().after(pause);
            }
        }
    }

    /// Starts the batches for those files of a wish that are not on their way.
    fn start(&self, run: &Arc<Run>, state: &mut RunState, mut wish: Wish) {
        let places = std::mem::take(&mut wish.places).into_iter().filter(|at| !state.coming.contains_key(at));
        for places in divide(places, |at| self.list.size(*at)) {
            let (alive, running) = watch::channel(());
            state.coming.extend(places.iter().map(|at| (*at, running.clone())));
            let (me, run, wish) = (self.clone(), Arc::clone(run), Wish { places: places.clone(), ..wish });
            tokio::spawn(self.client.pending.track(async move {
                me.get_in_turn(&run, wish).await;
                run.state.lock().coming.retain(|_, other| !other.same_channel(&running));
                drop(alive);
            }));
        }
    }
}

impl Runs {
    fn run(&self, key: Scope, now: MonotonicTime) -> Arc<Run> {
        let mut runs = self.runs.lock();
        let is_current = |last: &MonotonicTime| now.since(*last) < RUN_AGE_MAX;
        if let Some((last, run)) = runs.get_mut(&key).filter(|(last, _)| is_current(last)) {
            *last = now;
            return Arc::clone(run);
        }
        let oldest = if runs.len() >= RUNS_MAX { runs.values().map(|(last, _)| *last).min() } else { None };
        runs.retain(|_, (last, _)| is_current(last) && Some(*last) != oldest);
        let turns = Semaphore::new(CONCURRENT_BATCHES);
        let run = Arc::new(Run { state: Mutex::default(), turns, listing: OnceCell::new() });
        runs.insert(key, (now, Arc::clone(&run)));
        run
    }

    /// Notes a miss that counts for a `scope`, starts the batches that are due, and waits for the one with that file.
    async fn missed(&self, run: &Arc<Run>, scope: Scope, source: &BatchSource, at: usize) {
        let (now, list) = (source.client.clock.now(), &source.list);
        let batch = {
            let mut state = run.state.lock();
            let wish = if let List::Commit { consumer: Consumer::Pull, .. } = list {
                state.pulled_from(at, list)
            } else if state.pattern.is_new(at) {
                let count = self.counts.get(&scope, now, RUN_AGE_MAX).unwrap_or(0) + 1;
                self.counts.put(scope, now, count);
                let window_max = if list.is_for_client() { CLIENT_WINDOW } else { PROGRAM_WINDOW };
                let is_coming = state.coming.contains_key(&at);
                let ahead = state.pattern.missed(Miss { at, len: list.len(), is_coming, count, window_max });
                list.wish(ahead, at, &state.pattern)
            } else {
                None
            };
            if let Some(wish) = wish
                && now >= state.paused_until
            {
                source.start(run, &mut state, wish);
            }
            state.coming.get(&at).cloned()
        };
        if let Some(mut batch) = batch {
            source.store.files.unless_outage(batch.changed()).await;
        }
    }
}

impl FileLoader {
    /// `None` if there are no batches. Without a managed cache, nothing would evict what nobody needed after all.
    async fn batch_client(&self) -> Result<Option<&Arc<GatewayClient>>> {
        let Some(client) = &self.client else { return Ok(None) };
        Ok((!self.store.files.is_in_outage() && self.store.policy().await?.reserves_space())
            .then_some(client))
    }

    fn batch_source(&self, client: &Arc<GatewayClient>, asker: Asker, list: List) -> BatchSource {
        BatchSource { store: self.store.clone(), client: Arc::clone(client), asker, list }
    }

    /// Notes for each file of a commit whether a user is about to pull it. A few files need no batches.
    pub fn note_pull(&self, uid: Uid, id: &RepoId, commit: &str, tree: &Tree, pulled: Vec<bool>) {
        let small =
            tree.files.iter().zip(&pulled).filter(|(file, is_pulled)| **is_pulled && is_small(file.size));
        let pulled = if small.count() >= BATCHED_MIN { pulled } else { Vec::new() };
        self.runs.run((uid, id.snapshot_path(commit)), self.store.files.clock().now()).state.lock().pulled =
            pulled;
    }

    /// Waits for the batch that brings a file of a commit, if the file is missing and there is one.
    pub async fn await_batch(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        asker: &Asker,
        consumer: Consumer,
    ) -> Result<()> {
        let Some(client) = self.batch_client().await? else { return Ok(()) };
        let Some(tree) = repo.tree(commit).await?.filter(|tree| tree.files.len() > BATCHED_MIN) else {
            return Ok(());
        };
        let Ok(at) = tree.files.binary_search_by(|file| file.path.as_str().cmp(path)) else { return Ok(()) };
        let file = &tree.files[at];
        if !is_small(file.size)
            || self
                .store
                .find(&repo.id.blob_path(file.etag()))
                .await?
                .is_some_and(|blob| blob.presence() != Presence::Dropped)
        {
            return Ok(());
        }
        let key = (asker.requester.uid, repo.id.snapshot_path(commit));
        let run = self.runs.run(key.clone(), client.clock.now());
        let list = List::Commit { id: repo.id.clone(), commit: commit.to_owned(), tree, consumer };
        self.runs.missed(&run, key, &self.batch_source(client, asker.clone(), list), at).await;
        Ok(())
    }

    /// Like [`Self::await_batch`], for a file of the mirror.
    pub(super) async fn await_mirrored_batch(&self, user: &User, file: InodeId) -> Result<()> {
        let (files, uid) = (&self.store.files, Some(user.uid));
        let Some(client) = self.batch_client().await? else { return Ok(()) };
        if !is_small(files.attr(file).await?.attr.size) {
            return Ok(());
        }
        let dir = files.view(move |view| view.attr(view.directory_of(file)?)).await?;
        let run = self.runs.run((uid, dir.ino.to_string()), client.clock.now());
        if !run.listing.initialized() {
            let mut state = run.state.lock();
            state.unlisted += 1;
            // The size of a directory is the number of its entries.
            if dir.size > state.unlisted * ENTRIES_PER_MISS {
                return Ok(());
            }
        }
        let listing = Arc::clone(run.listing.get_or_try_init(|| self.list_small(&dir)).await?);
        let Some(&at) = listing.places.get(&file) else { return Ok(()) };
        let asker = Asker { requester: HubRequester::of(Some(user)), token: None };
        let source = self.batch_source(client, asker, List::Directory { dir: dir.ino, listing });
        self.runs.missed(&run, (uid, String::new()), &source, at).await;
        Ok(())
    }

    async fn list_small(&self, dir: &Attr) -> Result<Arc<Listing>> {
        let mut entries = match self.store.entries(dir).await {
            Err(error) if error.kind() == Kind::TooLarge => Vec::new(),
            entries => entries?,
        };
        entries.retain(|(_, attr)| attr.kind == FileKind::File && is_small(attr.size));
        entries.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        let files: Vec<_> = entries.iter().map(|(_, attr)| (attr.ino, attr.size)).collect();
        Ok(Arc::new(Listing { places: files.iter().map(|(ino, _)| *ino).zip(0..).collect(), files }))
    }

    /// Gets the small ones among these files of a commit as far as batches can, and no others.
    pub(super) async fn get_in_batches(
        &self,
        asker: Asker,
        repo: &ExistingRepo,
        commit: &str,
        paths: &BTreeSet<String>,
    ) -> Result<()> {
        if paths.len() < BATCHED_MIN {
            return Ok(());
        }
        let Some(client) = self.batch_client().await? else { return Ok(()) };
        let Some(tree) = repo.tree(commit).await? else { return Ok(()) };
        let is_wanted = |at: &usize| is_small(tree.files[*at].size) && paths.contains(&tree.files[*at].path);
        let batches = divide((0..tree.files.len()).filter(is_wanted), |at| tree.files[*at].size);
        let list = List::Commit {
            id: repo.id.clone(),
            commit: commit.to_owned(),
            tree,
            consumer: Consumer::Program,
        };
        let source = self.batch_source(client, asker, list);
        let get = |places| source.get(Wish { places, has_links: true, extent: 0 });
        let _others_come_alone: Result<Vec<_>, _> =
            stream::iter(batches).map(get).buffer_unordered(CONCURRENT_BATCHES).try_collect().await;
        Ok(())
    }
}
