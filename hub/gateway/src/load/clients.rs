//! Tells the programs that download from those that only look (docs/adr/0034-a-commit-is-its-list.md). The Python
//! client reports a file as downloaded once `stat` finds it, so for that client, `stat` has to bring the bytes.

use super::FileLoader;
use super::remembered::Remembered;
use hfcache_base::seam::views::Opener;
use hfcache_cache::{ClientProcess, Process, ProgramKind};
use hfcache_layout::repo_id::RepoId;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long the requests of a user count for all their programs that the node cannot see.
const UNSEEN_AGE_MAX: Duration = Duration::from_secs(60);
/// How long the description of a process is used, unless a new connection has asked meanwhile.
const PROCESS_AGE_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Who {
    Socket(u64),
    /// With the time of its start.
    Process(u32, u64),
    User(u32),
}

/// When a program has last done each of these for a repository, as a number that grows; 0 for never.
#[derive(Clone, Copy, Default)]
struct Deeds {
    asked: u64,
    read_list: u64,
    listed: u64,
    /// Whether it has listed the directory of the repository, or is making that as a copy.
    walked: bool,
    /// The thread that has read the list.
    reader: u32,
}

#[derive(Default)]
pub(super) struct Clients {
    deeds: Remembered<(Who, RepoId), Deeds>,
    /// By thread, with the number of `connections` at that time.
    processes: Remembered<u32, (u64, Option<Arc<Process>>)>,
    steps: AtomicU64,
    connections: AtomicU64,
}

/// What a program is doing with a repository. Listing a snapshot ends a download: whoever does that may `stat` all files.
pub(super) struct Standing {
    /// It asks the endpoint for each file that it does not find, and has never seen a listing.
    pub(super) asks_for_itself: bool,
    pub(super) downloads: bool,
    /// It may be checking that a snapshot is complete, or else be a loader that asks no Hub.
    pub(super) has_read_list: bool,
    /// It fails if a file changes between its `stat` and its end.
    pub(super) copies: bool,
    /// It goes through the whole directory of the repository, and may copy or remove it.
    pub(super) walks: bool,
    /// It copies that directory. In the copy, a link to a file that is not stored would lead nowhere.
    pub(super) copies_cache: bool,
    /// It is a command of hfcache, which needs no list to look at what is stored.
    pub(super) is_own: bool,
    /// It cannot ask the endpoint for the files that it does not find.
    pub(super) is_offline: bool,
}

const fn makes_copies(kind: ProgramKind) -> bool {
    matches!(kind, ProgramKind::Copy | ProgramKind::Rsync)
}

impl FileLoader {
    fn deeds(&self, who: Who, id: &RepoId) -> Option<Deeds> {
        let age_max = if matches!(who, Who::User(_)) { UNSEEN_AGE_MAX } else { Duration::MAX };
        self.clients.deeds.get(&(who, id.clone()), self.store.files.clock().now(), age_max)
    }

    fn note_deed(&self, who: Who, id: &RepoId, change: impl FnOnce(&mut Deeds, u64)) {
        let mut deeds = self.deeds(who, id).unwrap_or_default();
        change(&mut deeds, self.clients.steps.fetch_add(1, Ordering::Relaxed) + 1);
        self.clients.deeds.put((who, id.clone()), self.store.files.clock().now(), deeds);
    }

    async fn process_of(&self, thread: u32) -> Option<Arc<Process>> {
        let (files, connections) = (&self.store.files, self.clients.connections.load(Ordering::Relaxed));
        let known = self.clients.processes.get(&thread, files.clock().now(), PROCESS_AGE_MAX);
        if let Some((_, process)) = known.filter(|(seen, _)| *seen == connections) {
            return process;
        }
        let process = files.memory.open.programs.process_of(thread).await.map(Arc::new);
        self.clients.processes.put(thread, files.clock().now(), (connections, process.clone()));
        process
    }

    fn who(opener: Opener, process: Option<&Process>) -> Who {
        process.map_or(Who::User(opener.uid), |process| Who::Process(process.id, process.start))
    }

    /// Notes that the Python client asks the endpoint about a repository, and has the mount as its cache. The mount
    /// later looks for that connection among the descriptors of a process, so nobody has to search for it here.
    pub fn note_client(&self, uid: u32, process: Option<ClientProcess>, id: &RepoId) {
        let asked = |deeds: &mut Deeds, step| deeds.asked = step;
        if let Some(ClientProcess::Socket { inode, .. }) = process {
            if self.deeds(Who::Socket(inode), id).is_none() {
                self.clients.connections.fetch_add(1, Ordering::Relaxed);
            }
            self.note_deed(Who::Socket(inode), id, asked);
        }
        self.note_deed(Who::User(uid), id, asked);
    }

    pub(super) async fn note_list_read(&self, opener: Opener, id: &RepoId) {
        let process = self.process_of(opener.thread).await;
        if process.as_ref().is_some_and(|process| process.kind == ProgramKind::Python) {
            self.note_deed(Self::who(opener, process.as_deref()), id, |deeds, step| {
                (deeds.read_list, deeds.reader) = (step, opener.thread)
            });
            self.store.snapshot_askers().record_download(id, opener.uid).await;
        }
    }

    pub(super) async fn note_listing(&self, opener: Opener, id: &RepoId) {
        let who = Self::who(opener, self.process_of(opener.thread).await.as_deref());
        self.note_deed(who, id, |deeds, step| deeds.listed = step);
    }

    /// Notes that a program lists the directory of a repository.
    pub(super) async fn note_walk(&self, opener: Opener, id: &RepoId) {
        self.note_walk_if(opener, id, |kind| opener.uid == 0 || makes_copies(kind)).await;
    }

    /// Notes that a program finds a name missing in that directory. `cp` is then about to fill it.
    pub(super) async fn note_missing_part(&self, opener: Opener, id: &RepoId) {
        self.note_walk_if(opener, id, makes_copies).await;
    }

    async fn note_walk_if(&self, opener: Opener, id: &RepoId, counts: impl Fn(ProgramKind) -> bool) {
        if let Some(process) = self.process_of(opener.thread).await.filter(|process| counts(process.kind)) {
            self.note_deed(Self::who(opener, Some(&process)), id, |deeds, _| deeds.walked = true);
        }
    }

    /// See [`Standing::copies`].
    pub(super) async fn copies(&self, opener: Opener) -> bool {
        self.process_of(opener.thread).await.is_some_and(|process| process.kind == ProgramKind::Copy)
    }

    pub(super) async fn standing(&self, opener: Opener, id: &RepoId) -> Standing {
        let process = self.process_of(opener.thread).await;
        let who = Self::who(opener, process.as_deref());
        let mut deeds = self.deeds(who, id).unwrap_or_default();
        let sockets = process.iter().flat_map(|process| &process.sockets);
        let asked = sockets.filter_map(|socket| Some(self.deeds(Who::Socket(*socket), id)?.asked)).max();
        if let Some(asked) = asked.filter(|asked| *asked > deeds.asked) {
            // It may close the connection before its next `stat`.
            deeds.asked = asked;
            self.note_deed(who, id, |deeds, _| deeds.asked = asked);
        }
        let is_offline = process.as_ref().is_some_and(|process| process.is_offline);
        let kind = process.map_or(ProgramKind::Other, |process| process.kind);
        let is_command = matches!(kind, ProgramKind::Download | ProgramKind::DryRun);
        let has_read_list = deeds.read_list > deeds.listed;
        // `snapshot_download` leaves the files to other threads, unless it may not ask the Hub.
        let works_for_list = has_read_list && deeds.reader != opener.thread;
        Standing {
            asks_for_itself: deeds.listed == 0 && (is_command || deeds.asked > 0),
            downloads: kind != ProgramKind::DryRun
                && (is_command || works_for_list || deeds.asked > deeds.listed),
            has_read_list,
            copies: kind == ProgramKind::Copy,
            is_own: kind == ProgramKind::Own,
            is_offline,
            walks: deeds.walked,
            copies_cache: deeds.walked && makes_copies(kind),
        }
    }
}
