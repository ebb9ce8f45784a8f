//! The life of a cluster over the years: disks of unequal sizes fill up, links become slow, and nodes join and
//! leave, while a program stores and reads large files.

use crate::clients::{read_file, write_file};
use crate::net::Fault;
use crate::seeded_rng::SeededRng;
use crate::world::{Machine, Running, World};
use hfcache_base::limits::MIB;
use hfcache_base::meta::{ChunkRef, Op};
use hfcache_base::placement::mix;
use hfcache_base::seam::Chunks;
use hfcache_base::{ChunkId, InodeId, Kind, NodeId, NodeState, Result, Scheme};
use hfcache_files::Caller;
use hfcache_storage::SHARING;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

pub const MACHINES: u64 = 6;
pub const FIRST_MEMBERS: u64 = 3;
const SIZES: [usize; 4] = [20_000, 1_200_000, 3_100_000, 5_300_000];
/// How long a read may fail, and how long a node may try to leave.
const PATIENCE: Duration = Duration::from_secs(90);

pub struct Growth {
    world: Arc<World>,
    seed: u64,
    /// The only node with a small disk, which must stop no write. Without one, all disks are small.
    small: Option<NodeId>,
}

fn content(number: u64, size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    for (at, word) in (number << 32..).zip(bytes.as_chunks_mut().0) {
        *word = mix(at).to_le_bytes();
    }
    bytes
}

fn chunks(node: &Running) -> Vec<ChunkRef> {
    node.meta.read_stale().chunks(ChunkId(0), usize::MAX).unwrap_or_default()
}

impl Growth {
    pub fn new(world: &Arc<World>, seed: u64) -> Self {
        let rng = SeededRng::new(seed, "disks");
        let small = rng.happens(500).then(|| NodeId(rng.within(1..FIRST_MEMBERS + 1)));
        let growth = Self { world: world.clone(), seed, small };
        world.replicas()[..FIRST_MEMBERS as usize].iter().for_each(|machine| growth.shrink_disk(machine));
        growth
    }

    /// Staging files leave 128 MiB free.
    fn shrink_disk(&self, machine: &Machine) {
        if self.small.is_none_or(|small| small == machine.id) {
            machine.disk().leave_free(machine.rng.within(140..200) * MIB);
        }
    }

    async fn any_node(&self, rng: &SeededRng) -> Running {
        loop {
            let nodes = Vec::from_iter(self.world.running().into_values());
            if !nodes.is_empty() {
                return rng.pick(&nodes).clone();
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Returns the sizes of the files that were stored and not removed, by their numbers, and how many calls succeeded.
    pub async fn work(&self, steps: u64) -> (BTreeMap<u64, usize>, usize) {
        let rng = SeededRng::new(self.seed, "files");
        let mut files = BTreeMap::new();
        let mut done = 0;
        for number in 0..steps {
            sleep(rng.millis(100..4_000)).await;
            // As eviction and `df` do.
            for node in self.world.running().into_values() {
                node.power.run(node.store.refresh_space()).await;
            }
            let (node, size) = (self.any_node(&rng).await, *rng.pick(&SIZES));
            match node
                .power
                .run(write_file(&node, InodeId::ROOT, &number.to_string(), &content(number, size)))
                .await
            {
                Some(Ok(())) => drop(files.insert(number, size)),
                Some(Err(e)) if e.kind().is_full() && self.small.is_some() => {
                    self.world
                        .wrong(|| format!("one small disk has stopped a write on {}: {e}", node.net.me()));
                }
                _ => {}
            }
            let Some((&other, &size)) = files.iter().nth(rng.below(files.len().max(1))) else { continue };
            self.check(&rng, other, size).await;
            done += 1 + usize::from(files.contains_key(&number));
            if rng.happens(150) {
                files.remove(&other);
                let name = other.to_string();
                node.power.run(node.files.unlink(Caller::default(), InodeId::ROOT, name.as_bytes())).await;
            }
        }
        (files, done)
    }

    /// Reads a file on any node.
    pub async fn check(&self, rng: &SeededRng, number: u64, size: usize) {
        let end = self.world.elapsed() + PATIENCE;
        loop {
            let node = self.any_node(rng).await;
            match node.power.run(read_file(&node, InodeId::ROOT, &number.to_string())).await {
                Some(Ok(bytes)) if bytes == content(number, size) => return,
                Some(Ok(_)) => return self.world.wrong(|| format!("file {number} has other bytes")),
                Some(Err(e)) if e.kind() == Kind::Corrupt || self.world.elapsed() > end => {
                    return self.world.wrong(|| format!("file {number} cannot be read: {e}"));
                }
                _ => sleep(Duration::from_secs(1)).await,
            }
        }
    }

    /// Returns the number of changes.
    pub async fn change(&self, time: Duration) -> usize {
        let rng = SeededRng::new(self.seed, "changes");
        let end = self.world.elapsed() + time;
        let mut waiting = self.world.replicas()[FIRST_MEMBERS as usize..].iter();
        let mut count = 0;
        while self.world.elapsed() < end {
            sleep(rng.millis(2_000..20_000)).await;
            count += 1;
            let node = self.any_node(&rng).await;
            let changed = match rng.below(4) {
                0 => {
                    self.slow_down(node.net.me(), rng.millis(300..3_000), sleep(rng.millis(2_000..20_000)))
                        .await;
                    Ok(())
                }
                1 if node.meta.map().nodes.len() > FIRST_MEMBERS as usize => {
                    self.leave(&rng, node.net.me()).await
                }
                _ => match waiting.next().zip(node.consensus.as_ref()) {
                    Some((machine, through)) => {
                        self.world.join(through, machine).await.map(|()| self.shrink_disk(machine))
                    }
                    None => Ok(()),
                },
            };
            if let Err(e) = changed {
                self.world.wrong(|| format!("the members cannot be changed: {e}"));
            }
        }
        count
    }

    async fn slow_down<T>(&self, node: NodeId, delay: Duration, meanwhile: impl Future<Output = T>) -> T {
        tracing::info!(%node, ?delay, "its link is slow");
        self.world.machines.iter().for_each(|machine| machine.is_connected(false));
        self.world.wires.script.inject(node.0, Fault::Slow(delay));
        let result = meanwhile.await;
        self.world.wires.script.repair(node.0);
        self.world.machines.iter().for_each(|machine| machine.is_connected(true));
        result
    }

    /// Lets any other node commit a change, also while some restart.
    async fn commit(&self, rng: &SeededRng, without: NodeId, op: &Op) -> Result<()> {
        let end = self.world.elapsed() + PATIENCE;
        while self.world.elapsed() < end {
            let node = self.any_node(rng).await;
            if node.net.me() != without
                && matches!(node.power.run(node.meta.commit(op.clone())).await, Some(Ok(_)))
            {
                return Ok(());
            }
            sleep(Duration::from_millis(200)).await;
        }
        Err(Kind::TimedOut.into())
    }

    /// A node leaves, or stays after all if the others cannot take its data.
    async fn leave(&self, rng: &SeededRng, id: NodeId) -> Result<()> {
        tracing::info!(node = %id, "it leaves");
        let set = |state| Op::UpdateNode { id, addr: None, capacity: None, state: Some(state) };
        self.commit(rng, id, &set(NodeState::Leaving)).await?;
        let end = self.world.elapsed() + PATIENCE / 3;
        while self.world.elapsed() < end {
            sleep(Duration::from_secs(2)).await;
            if self.is_unneeded(id).await {
                self.world.machines[id.0 as usize - 1].kill();
                return self.commit(rng, id, &Op::RemoveNode(id)).await;
            }
        }
        self.commit(rng, id, &set(NodeState::Active)).await
    }

    async fn is_unneeded(&self, leaving: NodeId) -> bool {
        let running = self.world.running();
        for (_, node) in running.iter().filter(|(id, _)| **id != leaving) {
            let (map, redundancy) = (node.meta.map(), node.store.redundancy());
            let is_done = running.len() == map.nodes.len()
                && !map.nodes[&leaving].takes_shards()
                && (redundancy.idle, redundancy.missing, redundancy.epoch) == (true, 0, map.epoch.0)
                && !node.meta.status().voters.contains(&leaving)
                && node
                    .store
                    .schemes(node.meta.as_ref())
                    .await
                    .is_ok_and(|schemes| schemes.older_scheme == 0);
            if !is_done {
                return false;
            }
        }
        true
    }

    /// Checks that in a settled cluster, most reads do not wait for a node whose link is slow.
    pub async fn check_slow_node(&self) {
        // While other nodes read along, no holder counts as slow.
        sleep(SHARING).await;
        let running = self.world.running();
        let leader = running.values().find_map(|node| node.meta.status().leader);
        let mut others = running.iter().filter(|(id, _)| Some(**id) != leader);
        let (Some((slow, _)), Some((_, reader))) = (others.next(), others.next()) else { return };
        let all = chunks(reader);
        let read = async {
            let mut times = Vec::new();
            for chunk in all.iter().cycle().take(30) {
                let began = self.world.elapsed();
                reader.power.run(reader.store.get(*chunk, 0..chunk.len)).await;
                times.push(self.world.elapsed() - began);
            }
            times
        };
        let times = self.slow_down(*slow, Duration::from_secs(2), read).await;
        if times.iter().filter(|time| time.as_millis() >= 400).count() > 7 {
            self.world.wrong(|| format!("reads wait for the slow node {slow}: {times:?}"));
        }
    }
}

/// A member that does not run, a shard of no chunk, or a chunk that takes more space than a new one would.
pub fn waste(world: &World) -> Option<String> {
    let running = world.running();
    let node = running.values().next()?;
    let (members, all) = (node.meta.map().nodes.len(), chunks(node));
    if running.len() != members {
        return Some(format!("only {} of {members} members run", running.len()));
    }
    if let Some(chunk) = all.iter().find(|chunk| chunk.scheme.data != Scheme::choose(members, chunk.len).data)
    {
        return Some(format!("{chunk:?} has an old scheme on {members} nodes"));
    }
    world.replicas().iter().filter(|machine| running.contains_key(&machine.id)).find_map(|machine| {
        let shards = machine.shards().unwrap_or_default();
        let garbage = shards.iter().find(|key| all.iter().all(|chunk| chunk.id != key.chunk))?;
        Some(format!("{} keeps shard {garbage}, which belongs to no file", machine.id))
    })
}
