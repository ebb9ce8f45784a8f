//! Everything that goes wrong while clients work.

use crate::seeded_rng::SeededRng;
use crate::world::{DATA, Machine, Running, World};
use hfcache_base::ChunkId;
use hfcache_base::limits::MIB;
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::Meta;
use hfcache_storage::{CompressOrder, ScrubOrder, ShardKey};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Breaks things for this long, and ends with the last of them still broken. `pause`: most milliseconds
/// between two faults.
pub async fn inject(world: &Arc<World>, rng: &SeededRng, time: Duration, pause: u64) -> usize {
    let end = world.elapsed() + time;
    let mut count = 0;
    // Only the disk of this one damages data or fails, so that enough shards of each chunk remain.
    let unlucky = rng.pick(world.replicas()).clone();
    let alone = world.replicas().len() == 1;
    while world.elapsed() < end {
        tokio::time::sleep(rng.millis(100..pause)).await;
        count += 1;
        let machine = rng.pick(&world.machines).clone();
        if rng.happens(400) {
            start_maintenance(world);
        }
        if rng.happens(200) {
            world.machines.iter().for_each(|machine| damage_staging_files(machine, rng));
        }
        match rng.below(15) {
            0 | 1 => isolate(world, rng, &machine),
            2 => {
                let other = rng.pick(&world.machines);
                note(&machine, "its messages to one other node are lost");
                world.wires.cut(machine.id, other.id);
                [&machine, other].into_iter().for_each(|machine| machine.is_connected(false));
            }
            3 => split(world, rng),
            4 | 5 => repair_network(world),
            6 => {
                world.wires.set_slowness(rng.within(10..400));
                world.machines.iter().for_each(|machine| machine.is_connected(false));
            }
            7 => crash(world, &machine, rng, false),
            8 => crash(world, &machine, rng, true),
            9 => {
                tracing::info!("everything loses power");
                world.machines.iter().for_each(|machine| crash(world, machine, rng, true));
            }
            10 => {
                note(&machine, "its wall clock is wrong");
                machine.clock.set_ahead(rng.within(0..200_000) as i64 - 100_000);
            }
            11 if others_have_all(world, &unlucky) => damage(&unlucky, rng),
            12 if alone || others_have_all(world, &unlucky) => fail_the_disk(&unlucky, rng),
            13 => {
                let most = if rng.happens(200) { 30_000 } else { 5_000 };
                freeze(&machine, rng.millis(100..most));
            }
            _ => fill_the_disk(&machine, rng),
        }
    }
    count
}

/// Makes all nodes scrub, and compress what is stored plain, so that faults hit that work, too.
pub fn start_maintenance(world: &World) {
    tracing::info!("scrubbing and compression begin");
    for node in world.running().values() {
        node.store.scrub(ScrubOrder::Start);
        let _without_storage = node.store.compress(CompressOrder::Start);
    }
}

/// Kills one program after the other, and starts it again at once.
pub async fn kill(world: &Arc<World>, rng: &SeededRng, time: Duration, loses_journals: bool) -> usize {
    let end = world.elapsed() + time;
    let mut count = 0;
    while world.elapsed() < end {
        tokio::time::sleep(rng.millis(100..3_000)).await;
        if world.running().len() == world.machines.len() {
            let machine = rng.pick(&world.machines);
            note(machine, "its program is killed");
            if loses_journals && rng.happens(500) {
                lose_journal(machine);
            }
            world.restart(machine, false);
            count += 1;
        }
    }
    count
}

/// Ends all faults that don't end by themselves.
pub fn repair(world: &Arc<World>) {
    world.repaired.store(true, Ordering::Relaxed);
    repair_network(world);
    for machine in &world.machines {
        machine.clock.set_ahead(0);
        machine.disk().repair();
        if !machine.is_on() {
            world.restart(machine, false);
        }
    }
}

fn repair_network(world: &World) {
    tracing::info!("the network works again");
    world.wires.heal();
    world.wires.set_slowness(3);
    world.machines.iter().for_each(|machine| machine.is_connected(true));
}

fn note(machine: &Machine, what: &str) {
    tracing::info!(node = %machine.id, "{what}");
}

fn isolate(world: &World, rng: &SeededRng, machine: &Machine) {
    // The leader is the most interesting one.
    let status = world.states().values().next().map(|state| state.status()).unwrap_or_default();
    let lonely = status.leader.filter(|_| rng.happens(500)).unwrap_or(machine.id);
    tracing::info!(node = %lonely, "it is cut off");
    // Others cannot replace the only voter.
    let alone = status.voters.len() < 3;
    for other in &world.machines {
        if other.id == lonely || alone {
            other.is_connected(false);
        }
    }
    world.wires.isolate(lonely, world.machines.iter().map(|other| other.id));
}

fn split(world: &World, rng: &SeededRng) {
    tracing::info!("the network is split");
    world.machines.iter().for_each(|machine| machine.is_connected(false));
    let side: Vec<bool> = world.machines.iter().map(|_| rng.happens(500)).collect();
    for (a, left) in world.machines.iter().zip(&side) {
        for (b, _) in world.machines.iter().zip(&side).filter(|(_, right)| *right != left) {
            world.wires.cut(a.id, b.id);
        }
    }
}

/// Stops the program, now or in the middle of a write, and starts it again later.
fn crash(world: &Arc<World>, machine: &Arc<Machine>, rng: &SeededRng, power: bool) {
    if !machine.is_on() {
        return;
    }
    note(machine, if power { "it loses power" } else { "its program is killed" });
    let back = rng.millis(100..if rng.happens(200) { 30_000 } else { 3_000 });
    let in_the_middle = power && rng.happens(500);
    if in_the_middle {
        machine.disk().fail_after(rng.within(0..50));
    } else {
        machine.kill();
    }
    if !power && world.keeps_mounts && rng.happens(400) {
        lose_journal(machine);
    }
    let world = world.clone();
    let machine = machine.clone();
    tokio::spawn(async move {
        tokio::time::sleep(back).await;
        if !world.repaired.load(Ordering::Relaxed) || !machine.is_on() {
            if power && machine.id.is_light() && machine.id.0.is_multiple_of(2) {
                machine.kill();
                machine.forget_disk();
            }
            world.restart(&machine, power);
        }
    });
}

fn lose_journal(machine: &Machine) {
    note(machine, "its journal is lost");
    machine.loses_journal.store(true, Ordering::Relaxed);
}

/// Whether all data can be read without this machine.
fn others_have_all(world: &World, machine: &Machine) -> bool {
    let others = world.replicas().iter().filter(|other| other.id != machine.id);
    let Some(node) = machine.running() else { return false };
    let Ok(chunks) = node.meta.read_stale().chunks(ChunkId(0), usize::MAX) else { return false };
    let mut found: BTreeMap<(ChunkId, u8), u8> = BTreeMap::new();
    for key in others.flat_map(|other| other.shards().unwrap_or_default()) {
        *found.entry((key.chunk, key.data)).or_default() += 1;
    }
    let has_enough = |chunk, data| found.get(&(chunk, data)).is_some_and(|n| *n >= data);
    let is_there = |chunk: &ChunkRef| has_enough(chunk.id, chunk.scheme.data);
    // A node that is cut off may have the only copy of a chunk that is not in the log yet.
    let is_safe = |key: &ShardKey| {
        has_enough(key.chunk, key.data) || node.meta.read_stale().is_spent(key.chunk).unwrap_or(false)
    };
    chunks.iter().all(is_there) && machine.shards().is_ok_and(|own| own.iter().all(is_safe))
}

pub fn damage(machine: &Machine, rng: &SeededRng) {
    let damaged = machine.disk().rot(&Path::new(DATA).join("shards"), rng);
    tracing::info!(node = %machine.id, damaged, "bits flip in its shards");
}

/// All disks may do this at once, because it harms no stored data. Writers must get an error.
fn damage_staging_files(machine: &Machine, rng: &SeededRng) {
    note(machine, "bits flip in its staging files");
    let disk = machine.disk();
    let time = rng.millis(100..10_000);
    disk.set_staging_damage(Some(SeededRng::new(rng.within(0..1 << 40), "staging files")));
    tokio::spawn(async move {
        tokio::time::sleep(time).await;
        disk.set_staging_damage(None);
    });
}

/// Stops the program for a while, but not its clock, like SIGSTOP or a pause of its virtual machine.
pub fn freeze(machine: &Machine, time: Duration) {
    let Some(Running { power, .. }) = machine.running() else { return };
    tracing::info!(node = %machine.id, ?time, "it is frozen");
    machine.is_away(time);
    power.freeze();
    tokio::spawn(async move {
        tokio::time::sleep(time).await;
        power.thaw();
    });
}

fn fill_the_disk(machine: &Machine, rng: &SeededRng) {
    note(machine, "its disk is full");
    let disk = machine.disk();
    let time = rng.millis(100..10_000);
    disk.leave_free(rng.within(0..100) * MIB);
    tokio::spawn(async move {
        tokio::time::sleep(time).await;
        disk.enlarge();
    });
}

fn fail_the_disk(machine: &Machine, rng: &SeededRng) {
    note(machine, "its disk fails");
    let disk = machine.disk();
    let time = rng.millis(100..10_000);
    disk.set_failing(true);
    tokio::spawn(async move {
        tokio::time::sleep(time).await;
        disk.set_failing(false);
    });
}
