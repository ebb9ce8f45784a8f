//! The machines of a cluster, and the real program on each: consensus, chunk store and files.

use crate::clock::{MachineClock, SimClock};
use crate::disk::SimDisk;
use crate::kernel::Kernel;
use crate::net::Wires;
use crate::power::Power;
use crate::seeded_rng::SeededRng;
use futures::future::try_join_all;
use hfcache_base::limits::{GIB, MIB};
use hfcache_base::meta::{Applied, Change, Op, Reply, Timestamp, Token, TokenUse};
use hfcache_base::seam::{ChangeSink, Chunks, Clock, Disk, Meta, Net};
use hfcache_base::{Error, HandoverLog, Kind, NodeId, Result, SessionId};
use hfcache_files::{Files, FilesOptions, Handle};
use hfcache_raft::consensus::{Consensus, LogRetention, OpenOptions};
use hfcache_raft::light::{Light, LightOptions};
use hfcache_raft::member::{Failure, Participant};
use hfcache_storage::{ShardFiles, ShardKey, Store, StoreOptions, UpkeepThrottle};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Where each machine keeps everything.
pub const DATA: &str = "/data";
/// A service manager starts a program again after this long.
const RESTART_AFTER: Duration = Duration::from_secs(1);
/// A session that ends this long after its node was away has another reason.
const LATE: Duration = Duration::from_secs(20);

/// The program on a machine, once it is ready.
#[derive(Clone)]
pub struct Running {
    pub power: Power,
    pub net: Arc<dyn Net>,
    pub meta: Arc<dyn Meta>,
    /// One of these two is set.
    pub consensus: Option<Arc<Consensus>>,
    pub light: Option<Arc<Light>>,
    pub store: Arc<Store>,
    pub files: Arc<Files>,
    pub kernel: Arc<Kernel>,
    /// The handles that it has taken over from the last process.
    pub reopened: Arc<[Arc<Handle>]>,
}

/// Why a node may lose its session.
#[derive(Debug, Default)]
struct Excuse {
    /// The network does not work well for it.
    cut_off: bool,
    until: Duration,
}

pub struct Machine {
    pub id: NodeId,
    pub clock: Arc<MachineClock>,
    pub rng: SeededRng,
    disk: Mutex<SimDisk>,
    /// The current run of the program, from its start on.
    power: Mutex<Option<Power>>,
    running: Mutex<Option<Running>>,
    /// How often somebody has started the program.
    starts: AtomicU64,
    start: Instant,
    excuse: Mutex<Excuse>,
    /// The session of the current run.
    session: Mutex<Option<SessionId>>,
    /// When it lost power last.
    lost_power: Mutex<Option<Duration>>,
    /// A process has left a mount for the next one.
    has_mount: AtomicBool,
    /// The next process finds no journal.
    pub loses_journal: AtomicBool,
}

impl Machine {
    fn new(id: NodeId, seed: u64, start: Instant, drift: i64) -> Arc<Self> {
        Arc::new(Self {
            id,
            clock: MachineClock::new(start, drift),
            rng: SeededRng::new(seed, &format!("machine {}", id.0)),
            disk: Mutex::default(),
            power: Mutex::default(),
            running: Mutex::default(),
            starts: AtomicU64::new(0),
            start,
            excuse: Mutex::default(),
            session: Mutex::default(),
            lost_power: Mutex::default(),
            has_mount: AtomicBool::new(false),
            loses_journal: AtomicBool::new(false),
        })
    }

    /// The program, if it is ready.
    pub fn running(&self) -> Option<Running> {
        self.running.lock().clone().filter(|running| running.power.is_on())
    }

    pub fn disk(&self) -> SimDisk {
        self.disk.lock().clone()
    }

    /// Empties the disk, as when a diskless machine loses power.
    pub fn forget_disk(&self) {
        *self.disk.lock() = SimDisk::default();
    }

    /// Cuts the power. Returns the disk, on which an administrator can work before the next start.
    pub fn power_off(&self) -> SimDisk {
        self.kill();
        let disk = self.disk().restarted(Power::default(), Some(&self.rng));
        *self.disk.lock() = disk.clone();
        disk
    }

    /// What is on its disk.
    pub fn shards(&self) -> Result<Vec<ShardKey>> {
        let disk = Arc::new(self.disk());
        let nobody = std::sync::Weak::new();
        let files = ShardFiles::open(disk, vec![DATA.into()], Vec::new(), 0, nobody)?;
        Ok(files.scan_one(0)?.shards.into_iter().map(|(key, _)| key).collect())
    }

    pub fn is_on(&self) -> bool {
        self.power.lock().as_ref().is_some_and(Power::is_on)
    }

    /// Records that the machine is away for this long.
    pub fn is_away(&self, time: Duration) {
        let mut excuse = self.excuse.lock();
        excuse.until = excuse.until.max(self.start.elapsed() + time + LATE);
    }

    /// Whether the network works well for it.
    pub fn is_connected(&self, connected: bool) {
        let was_cut_off = std::mem::replace(&mut self.excuse.lock().cut_off, !connected);
        if connected && was_cut_off {
            self.is_away(Duration::ZERO);
        }
    }

    fn has_excuse(&self) -> bool {
        let is_between_processes = self.has_mount.load(Ordering::Relaxed) && self.running().is_none();
        let excuse = self.excuse.lock();
        is_between_processes || excuse.cut_off || self.start.elapsed() < excuse.until
    }

    /// Whether it lost power after this moment.
    pub fn lost_power_after(&self, moment: Duration) -> bool {
        self.lost_power.lock().is_some_and(|lost| lost > moment)
    }

    /// Kills the program.
    pub fn kill(&self) {
        if let Some(power) = self.power.lock().take() {
            power.cut();
        }
        if let Some(Running { consensus, light, store, .. }) = self.running.lock().take() {
            // Nothing that it does matters any more. This only frees memory.
            tokio::spawn(async move {
                if let Some(consensus) = consensus {
                    consensus.stop().await;
                }
                if let Some(light) = light {
                    light.stop().await;
                }
                store.shutdown().await;
            });
        }
    }
}

pub struct World {
    seed: u64,
    start: Instant,
    pub wires: Arc<Wires>,
    /// The replicas first.
    pub machines: Vec<Arc<Machine>>,
    /// A new process continues with the session and the open files of the last one, unless the machine has
    /// lost power.
    pub keeps_mounts: bool,
    log_keep: LogRetention,
    down_out: Duration,
    /// No more faults: what was planned does not happen any more.
    pub repaired: AtomicBool,
    /// What went wrong first.
    wrong: Mutex<Option<String>>,
    /// For each closed session: the nodes that had an excuse when it was closed.
    excused: Mutex<BTreeMap<SessionId, BTreeSet<NodeId>>>,
}

/// Records when a session is closed. Its node may learn of that much later, when its excuse has expired.
struct ClosedSessions(Weak<World>);

impl ChangeSink for ClosedSessions {
    fn applied(&self, batch: &[Applied]) {
        let Some(world) = self.0.upgrade() else { return };
        let excused = || world.machines.iter().filter(|m| m.has_excuse()).map(|m| m.id).collect();
        for change in batch.iter().flat_map(|applied| &applied.changes) {
            if let Change::SessionClosed(session) = change {
                world.excused.lock().entry(*session).or_insert_with(excused);
            }
        }
    }

    fn replaced(&self) {}
}

/// Tells a replica the cluster time, as a node asks its leader for it.
async fn follow_time(world: Weak<World>, replica: Weak<Consensus>) -> Option<()> {
    loop {
        tokio::time::sleep(Duration::from_secs(5)).await;
        let leader = replica.upgrade()?.status().leader;
        let time = world
            .upgrade()?
            .states()
            .into_iter()
            .find(|(id, _)| Some(*id) == leader)
            .and_then(|(_, leader)| leader.time());
        time.into_iter().zip(replica.upgrade()).for_each(|(time, replica)| replica.hear_time(time));
    }
}

/// The join token of all nodes but the first.
pub(crate) fn token() -> Token {
    Token {
        id: "t".into(),
        secret_hash: [9; 32],
        expires: Timestamp(i64::MAX),
        uses: u32::MAX,
        revoked: false,
    }
}

pub(crate) fn add_node(id: NodeId, storage: bool) -> Op {
    Op::AddNode {
        name: format!("node{}", id.0),
        addr: ([10, 0, 0, id.0 as u8], 7946).into(),
        domain: format!("rack{}", id.0),
        storage,
        key: [id.0 as u8; 32],
        token: (id.0 > 1).then(|| TokenUse { id: "t".into(), secret_hash: [9; 32] }),
    }
}

impl World {
    /// Founds a cluster of so many replicas and light members, and waits until all are ready.
    pub async fn found(seed: u64, (nodes, light): (u64, u64), keeps_mounts: bool) -> Result<Arc<Self>> {
        Self::found_with(seed, (nodes, light), keeps_mounts, nodes).await
    }

    /// Founds a cluster of the first `members` replicas. The others can [`World::join`] it.
    pub async fn found_with(
        seed: u64,
        (nodes, light): (u64, u64),
        keeps_mounts: bool,
        members: u64,
    ) -> Result<Arc<Self>> {
        let start = Instant::now();
        let rng = SeededRng::new(seed, "world");
        let machine = |id| Machine::new(id, seed, start, rng.within(0..2_001) as i64 - 1_000);
        // Light members get the next numbers.
        let light = (nodes + 1..=nodes + light).map(|n| NodeId::FIRST_LIGHT.0 + n);
        let world = Arc::new(Self {
            seed,
            start,
            wires: Wires::new(seed),
            machines: (1..=nodes).chain(light).map(NodeId).map(machine).collect(),
            keeps_mounts,
            // With a short log, nodes that were away need a snapshot.
            log_keep: if rng.happens(500) {
                LogRetention { entries: 200, bytes: MIB }
            } else {
                LogRetention::default()
            },
            down_out: Duration::from_secs(if rng.happens(300) { 20 } else { 600 }),
            repaired: AtomicBool::new(false),
            wrong: Mutex::default(),
            excused: Mutex::default(),
        });
        let first = &world.machines[0];
        world.start_program(first, None).await?;
        let consensus = first.running().and_then(|first| first.consensus).ok_or(Kind::Unavailable)?;
        consensus.commit_for_cluster(Op::CreateToken(token())).await?;
        for machine in &world.replicas()[1..members as usize] {
            world.join(&consensus, machine).await?;
        }
        for machine in world.light_members() {
            world.admit(machine.id.0).await?;
        }
        try_join_all(world.light_members().iter().map(|machine| world.start_program(machine, None))).await?;
        Ok(world)
    }

    /// Admits the next replica, and waits until it is ready.
    pub async fn join(self: &Arc<Self>, through: &Consensus, machine: &Arc<Machine>) -> Result<()> {
        match through.commit_for_cluster(add_node(machine.id, true)).await? {
            Reply::Node(node) if node.id == machine.id => self.start_program(machine, None).await,
            other => Err(Error::new(Kind::Internal, format!("joined as {other:?}"))),
        }
    }

    pub fn replicas(&self) -> &[Arc<Machine>] {
        &self.machines[..self.machines.partition_point(|machine| !machine.id.is_light())]
    }

    pub fn light_members(&self) -> &[Arc<Machine>] {
        &self.machines[self.replicas().len()..]
    }

    /// Admits the light member with this number through one of the replicas.
    async fn admit(&self, number: u64) -> Result<NodeId> {
        let mut key = [0xff; 32];
        key[..8].copy_from_slice(&number.to_le_bytes());
        let name = format!("light{number}");
        let addr = (std::net::Ipv4Addr::from(number as u32), 7946).into();
        let token = TokenUse { id: token().id, secret_hash: token().secret_hash };
        let through =
            self.replicas()[number as usize % self.replicas().len()].running().ok_or(Kind::Unavailable)?;
        match through.meta.commit(Op::AddLight { name, addr, domain: String::new(), key, token }).await? {
            Reply::Count(id) => Ok(NodeId(id)),
            other => Err(Error::new(Kind::Internal, format!("joined as {other:?}"))),
        }
    }

    /// Boots another light member from an image. It does not become one of the machines.
    pub async fn boot(self: &Arc<Self>, number: u64) -> Result<(NodeId, Running)> {
        let machine = Machine::new(self.admit(number).await?, self.seed, self.start, 0);
        self.start_program(&machine, None).await?;
        Ok((machine.id, machine.running().ok_or(Kind::Unavailable)?))
    }

    pub fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// Records a violation. Only the first one counts, because others may follow from it.
    pub fn wrong(&self, what: impl FnOnce() -> String) {
        let mut wrong = self.wrong.lock();
        if wrong.is_none() {
            *wrong = Some(format!("after {:.3} s: {}", self.elapsed().as_secs_f64(), what()));
        }
    }

    pub fn first_wrong(&self) -> Option<String> {
        self.wrong.lock().clone()
    }

    /// Starts the program on a machine until it is ready, or killed.
    pub fn restart(self: &Arc<Self>, machine: &Arc<Machine>, lost_power: bool) {
        machine.kill();
        if lost_power {
            *machine.lost_power.lock() = Some(self.elapsed());
        }
        let turn = machine.starts.fetch_add(1, Ordering::Relaxed) + 1;
        let world = self.clone();
        let machine = machine.clone();
        tokio::spawn(async move {
            let mut lost_power = lost_power;
            // Unless somebody else has started it meanwhile.
            while machine.starts.load(Ordering::Relaxed) == turn
                && let Err(e) = world.start_program(&machine, Some(lost_power)).await
            {
                if e.kind() == Kind::Corrupt {
                    world.wrong(|| format!("{} cannot start: {e}", machine.id));
                    return;
                }
                tracing::info!(node = %machine.id, error = %e, "cannot start");
                lost_power = false;
                tokio::time::sleep(RESTART_AFTER).await;
            }
        });
    }

    /// `lost_power` is `None` at the first start of a new node. Also succeeds if the program is killed.
    async fn start_program(self: &Arc<Self>, machine: &Arc<Machine>, lost_power: Option<bool>) -> Result<()> {
        let power = Power::default();
        *machine.power.lock() = Some(power.clone());
        let loses = lost_power.unwrap_or(false).then_some(&machine.rng);
        let disk = machine.disk().restarted(power.clone(), loses);
        *machine.disk.lock() = disk.clone();
        machine.has_mount.fetch_and(loses.is_none(), Ordering::Relaxed);
        let found = lost_power.is_none() && machine.id == NodeId(1);
        match power.run(self.start_parts(machine, &power, disk, found)).await {
            Some(Ok(running)) => {
                tracing::info!(node = %machine.id, "ready");
                *machine.running.lock() = Some(running);
                Ok(())
            }
            Some(Err(e)) => {
                power.cut();
                Err(e)
            }
            None => Ok(()),
        }
    }

    async fn start_parts(
        self: &Arc<Self>,
        machine: &Arc<Machine>,
        power: &Power,
        disk: SimDisk,
        found: bool,
    ) -> Result<Running> {
        let disk = Arc::new(disk);
        let net = self.wires.plug(machine.id, power.clone());
        let clock: Arc<dyn Clock> =
            Arc::new(SimClock { machine: machine.clock.clone(), power: power.clone() });
        let rng = Arc::new(SeededRng::new(self.seed ^ machine.rng.within(0..1 << 40), "node"));
        let raft = Path::new(DATA).join("raft");
        if machine.loses_journal.swap(false, Ordering::Relaxed) {
            disk.remove(&raft.join("journal"))?;
        }
        let takes_over = machine.has_mount.load(Ordering::Relaxed);
        let handover = self.handover(disk.clone(), takes_over)?;
        let mut consensus = None;
        let mut light = None;
        let (meta, member): (Arc<dyn Meta>, Participant) = if machine.id.is_light() {
            let seeds = self.replicas().iter().map(|replica| replica.id).collect();
            disk.create_dir(&raft)?;
            let options =
                LightOptions::new(raft, disk.clone(), net.clone(), clock.clone(), rng.clone(), seeds);
            // It keeps only what it has just used.
            let light = light.insert(Light::start(LightOptions {
                handover: handover.clone(),
                cache_bytes: 0,
                ..options
            }));
            (light.clone(), light.member.clone())
        } else {
            let mut options =
                OpenOptions::new(raft, machine.id, disk.clone(), net.clone(), clock.clone(), rng.clone());
            options.log_keep = self.log_keep;
            options.down_out = Some(self.down_out);
            options.handover = handover.clone();
            let consensus = consensus.insert(Consensus::open(options).await?);
            net.set_members(consensus.map().epoch, consensus.map().members());
            (consensus.clone(), consensus.member.clone())
        };
        *machine.session.lock() = None;
        meta.subscribe(Arc::new(ClosedSessions(Arc::downgrade(self))));
        self.watch(machine, power, &member);
        if let Some(consensus) = &consensus {
            let power = power.clone();
            let follow = follow_time(Arc::downgrade(self), Arc::downgrade(consensus));
            tokio::spawn(async move { power.run(follow).await });
        }
        let mut options = StoreOptions::new(DATA.into(), disk, net.clone(), clock.clone(), rng);
        options.reserve = 64 * MIB;
        options.copies_floor = GIB / 4;
        options.throttle = UpkeepThrottle {
            full_pass: Duration::from_secs(30),
            settle: Duration::from_secs(30),
            ..UpkeepThrottle::default()
        };
        options.continues = takes_over;
        options.storage = light.is_none();
        // So that there are chunks of both kinds, and some to compress later.
        options.compression = machine.id.0 % 2 == 1;
        let store = Store::open(options).await?;
        if let Some(consensus) = consensus.as_ref().filter(|_| found) {
            consensus.initialize(add_node(machine.id, true)).await?;
        }
        if let Some(light) = &light {
            light.attached().await;
        }
        let session = member.open_session().await?;
        *machine.session.lock() = Some(session.id);
        store.attach(&meta);
        if let Some(consensus) = &consensus {
            consensus.decide_with(store.clone(), true).await?;
        }
        if let Some(light) = &light {
            light.decide_with(store.clone(), true).await?;
        }
        let options = FilesOptions {
            read_only: false,
            atime: true,
            write_back: Some(Duration::from_secs(5)),
            handover,
            clock: clock.clone(),
            runtime: tokio::runtime::Handle::current(),
        };
        let chunks: Arc<dyn Chunks> = store.clone();
        let files = Files::new(options, meta.clone(), chunks)?;
        let reopened = if takes_over { files.resume(session.is_continued).await? } else { Vec::new() }.into();
        let kernel = Kernel::mount(&files, clock);
        if takes_over {
            files.accept_changes_soon();
            // The leader may be about to close the session that it has continued.
            machine.is_away(Duration::ZERO);
        }
        machine.has_mount.store(self.keeps_mounts, Ordering::Relaxed);
        Ok(Running { power: power.clone(), net, meta, consensus, light, store, files, kernel, reopened })
    }

    fn handover(&self, disk: Arc<dyn Disk>, takes_over: bool) -> Result<Arc<HandoverLog>> {
        if !self.keeps_mounts {
            return Ok(HandoverLog::unread());
        }
        disk.create_dir(Path::new(DATA))?;
        let path = Path::new(DATA).join("notes");
        if takes_over { HandoverLog::of_last_process(&disk, &path) } else { HandoverLog::new(&disk, &path) }
    }

    /// Restarts the program when it gives up, like a service manager.
    fn watch(self: &Arc<Self>, machine: &Arc<Machine>, power: &Power, member: &Participant) {
        let world = self.clone();
        let machine = machine.clone();
        let power = power.clone();
        let mut failure = member.failure();
        tokio::spawn(async move {
            let failed = async { failure.wait_for(Option::is_some).await.ok()?.clone() };
            let Some(Some(reason)) = power.run(failed).await else { return };
            tracing::info!(node = %machine.id, why = %reason, "failed");
            let expected = match reason {
                Failure::Raft(_) => machine.disk().is_faulty(),
                Failure::SessionLost => world.may_lose_session(&machine),
            };
            if !expected {
                world.wrong(|| format!("{} failed: {reason}", machine.id));
            }
            tokio::time::sleep(RESTART_AFTER).await;
            if power.is_on() {
                world.restart(&machine, false);
            }
        });
    }

    fn may_lose_session(&self, machine: &Machine) -> bool {
        let session = *machine.session.lock();
        let was_excused = session.and_then(|id| Some(self.excused.lock().get(&id)?.contains(&machine.id)));
        // A node also gives up a session that is still open, if it cannot record its changes.
        was_excused.unwrap_or_else(|| machine.has_excuse())
    }

    /// The replicas that are ready, by id.
    pub fn states(&self) -> BTreeMap<NodeId, Arc<Consensus>> {
        self.replicas()
            .iter()
            .filter_map(|machine| Some((machine.id, machine.running()?.consensus?)))
            .collect()
    }

    /// The nodes that are ready, by id.
    pub fn running(&self) -> BTreeMap<NodeId, Running> {
        self.machines.iter().filter_map(|machine| Some((machine.id, machine.running()?))).collect()
    }
}
