//! Work in delegated directories. Writers change small files in bursts, in new and in existing directories.
//! Other nodes look at them from time to time, also through the kernel's caches. They must see nothing old.
//! If the machine of a writer fails, only its last steps may be lost, and none that was synced or seen.
//! Holders keep a file open through all faults, and rely on `fsync`.

mod history;
mod holder;
mod quota;
mod tree;
mod writer;

use crate::seeded_rng::SeededRng;
use crate::world::{Machine, Running, World};
use hfcache_base::meta::{NewNode, Op};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::Caller;
use history::Fact;
use holder::{Holder, Synced};
use parking_lot::Mutex;
use quota::FilledQuota;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tree::{NAMES, Tree};
use writer::Writer;

const WRITERS: usize = 2;
const HOLDERS: usize = 2;

pub struct Trees {
    world: Arc<World>,
    all: Mutex<Vec<Arc<Tree>>>,
    synced: Mutex<Vec<Synced>>,
    quotas: Mutex<Vec<FilledQuota>>,
    next: AtomicUsize,
    stop: AtomicBool,
}

impl Trees {
    /// Starts writers and readers, which end after [`Trees::stop`].
    pub fn start(world: &Arc<World>, seed: u64) -> (Arc<Self>, JoinSet<()>) {
        let trees = Arc::new(Self {
            world: world.clone(),
            all: Mutex::default(),
            synced: Mutex::default(),
            quotas: Mutex::default(),
            next: AtomicUsize::new(1),
            stop: AtomicBool::new(false),
        });
        let mut clients = JoinSet::new();
        for writer in 0..WRITERS {
            clients.spawn(trees.clone().write(SeededRng::new(seed, &format!("writer {writer}"))));
        }
        for holder in (0..HOLDERS).filter(|_| world.keeps_mounts) {
            clients.spawn(trees.clone().hold(SeededRng::new(seed, &format!("holder {holder}"))));
        }
        let rng = SeededRng::new(seed, "quotas");
        if rng.happens(400) {
            clients.spawn(trees.clone().fill_quotas(rng));
        }
        let rng = SeededRng::new(seed, "moves");
        if !world.light_members().is_empty() && rng.happens(500) {
            clients.spawn(trees.clone().detach_writers(rng));
        }
        for machine in &world.machines {
            clients.spawn(
                trees.clone().look(machine.clone(), SeededRng::new(seed, &format!("reader {}", machine.id))),
            );
        }
        (trees, clients)
    }

    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    fn goes_on(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    pub fn steps(&self) -> usize {
        self.all.lock().iter().map(|tree| tree.history.lock().answered()).sum()
    }

    fn recent(&self, rng: &SeededRng) -> Option<Arc<Tree>> {
        self.all.lock().iter().rev().nth(rng.below(WRITERS + 1)).cloned()
    }

    async fn write(self: Arc<Self>, rng: SeededRng) {
        while self.goes_on() {
            let machine = rng.pick(&self.world.machines);
            if let Some(node) = machine.running()
                && let Some(Err(e)) = node.power.run(self.write_tree(machine, &node, &rng)).await
            {
                tracing::debug!(node = %machine.id, error = %e, "a writer gives up");
                if matches!(
                    e.kind(),
                    Kind::NotFound | Kind::Exists | Kind::Invalid | Kind::Internal | Kind::Delegated
                ) {
                    self.world
                        .wrong(|| format!("a writer on {} has lost track of its files: {e}", machine.id));
                }
            }
            sleep(rng.millis(0..500)).await;
        }
    }

    async fn write_tree(&self, machine: &Machine, node: &Running, rng: &SeededRng) -> Result<()> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let dirs = match self.recent(rng).filter(|_| rng.happens(300)) {
            Some(other) => other.dirs,
            None => {
                let name = number.to_string();
                let make = |parent| {
                    node.files.make(Caller::default(), parent, name.as_bytes(), NewNode::Directory, 0o755)
                };
                let top = make(InodeId::ROOT).await?.attr.ino;
                let below = make(top).await?.attr.ino;
                node.files.fsync_names(top).await?;
                [top, below]
            }
        };
        tracing::debug!(tree = number, node = %machine.id, ?dirs, "a writer starts");
        let tree = Arc::new(Tree {
            number,
            dirs,
            node: machine.id,
            power: node.power.clone(),
            history: Mutex::default(),
        });
        self.all.lock().push(tree.clone());
        let mut writer = Writer::new(&self.world, node, rng, &tree);
        let pause = *rng.pick(&[3, 20, 80]);
        while self.goes_on() && !rng.happens(10) {
            writer.act().await?;
            sleep(rng.millis(0..if rng.happens(30) { 2_000 } else { pause })).await;
        }
        Ok(())
    }

    async fn hold(self: Arc<Self>, rng: SeededRng) {
        while self.goes_on() {
            let machine = rng.pick(&self.world.machines);
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            if let Some(node) = machine.running()
                && let Some(Ok(holder)) = node.power.run(Holder::open(machine, &node, &rng, number)).await
            {
                let synced = holder.work(|| self.goes_on()).await;
                self.synced.lock().push(synced);
            }
            sleep(rng.millis(0..500)).await;
        }
    }

    async fn fill_quotas(self: Arc<Self>, rng: SeededRng) {
        while self.goes_on() {
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            let filled = FilledQuota::fill(&self.world, &rng, number).await;
            self.quotas.lock().extend(filled);
            sleep(rng.millis(0..6_000)).await;
        }
    }

    /// Makes light members attach again while they have unrecorded decisions, which faults rarely do.
    async fn detach_writers(self: Arc<Self>, rng: SeededRng) {
        while self.goes_on() {
            sleep(rng.millis(0..3_000)).await;
            let Some(tree) = self.recent(&rng).filter(|tree| tree.node.is_light()) else { continue };
            let Some(admin) = rng.pick(self.world.replicas()).running() else { continue };
            // Any change of its record does that.
            let change = Op::SetDomain { node: tree.node, domain: String::new() };
            let outcome = admin.power.run(admin.meta.commit(change)).await;
            tracing::debug!(node = %tree.node, ?outcome, "detached");
        }
    }

    async fn look(self: Arc<Self>, machine: Arc<Machine>, rng: SeededRng) {
        // Each look ends a delegation, so some readers are rarely there.
        let eagerness = *rng.pick(&[30, 100, 500]);
        while self.goes_on() {
            sleep(rng.millis(0..1_000)).await;
            let tree = self.recent(&rng).filter(|tree| tree.node != machine.id && rng.happens(eagerness));
            let Some(tree) = tree else { continue };
            let Some(node) = machine.running() else { continue };
            let looks = *rng.pick(&[1, 5, 100]);
            let reads = *rng.pick(&[0, 300]);
            let mut name = rng.below(NAMES);
            for _ in (0..looks).take_while(|_| self.goes_on()) {
                let from = tree.history.lock().answered();
                let look = async {
                    if rng.happens(reads) {
                        tree.read(&node, name).await
                    } else {
                        tree.stat(&node, name).await
                    }
                };
                let Some(Ok(facts)) = node.power.run(look).await else { break };
                tracing::debug!(tree = tree.number, node = %machine.id, from, ?facts, "seen");
                // Watches a name while it exists: only then is it cached.
                if facts.contains(&(Fact::Name(name), 0)) {
                    name = rng.below(NAMES);
                }
                tree.history.lock().observe(facts, from);
                sleep(rng.millis(0..80)).await;
            }
        }
    }

    /// Reads all trees on all nodes. `may_lose`: there were worse faults than programs that were killed and
    /// started again at once.
    pub async fn evaluate(&self, may_lose: bool) -> Option<String> {
        let all = self.all.lock().clone();
        for tree in all {
            let mut end = Vec::new();
            for (id, node) in self.world.running() {
                for name in 0..NAMES {
                    match tree.read(&node, name).await {
                        Ok(facts) => end.extend(facts),
                        Err(e) => return Some(format!("{id} cannot read tree {}: {e}", tree.number)),
                    }
                }
            }
            if let Some(wrong) = tree.history.lock().evaluate(&end, may_lose && !tree.power.is_on()) {
                return Some(format!("tree {} of {}: {wrong}", tree.number, tree.node));
            }
        }
        let all = self.synced.lock().clone();
        let quotas = self.quotas.lock().clone();
        for (id, node) in self.world.running() {
            for quota in &quotas {
                let unreadable = |e| Some(format!("{id} cannot read a quota: {e}"));
                if let Some(wrong) = quota.violation(&node).await.unwrap_or_else(unreadable) {
                    return Some(wrong);
                }
            }
            for synced in &all {
                let unreadable = |e| Some(format!("{id} cannot read what was synced: {e}"));
                if let Some(wrong) = synced.missing(&node).await.unwrap_or_else(unreadable) {
                    return Some(wrong);
                }
            }
        }
        None
    }
}
