//! What a crowd of light members costs, in messages, bytes and simulated time. They run the real code.

use crate::clients::{read_file, write_file};
use crate::faults::freeze;
use crate::net::Fault;
use crate::world::{Running, World};
use futures::future::{join_all, try_join_all};
use hfcache_base::meta::NewNode;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::Caller;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const REPLICAS: u64 = 5;
const WRITES: u32 = 200;
const WINDOW: Duration = Duration::from_secs(20);
/// The time until members are idle, and the voters are chosen.
const SETTLE_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
pub struct Costs {
    pub members: u64,
    /// The messages of a light member for each write, beyond those of the idle cluster.
    pub messages_per_write: f64,
    pub idle_messages_per_second: f64,
    /// Sent and received by a new member until it has read a small file.
    pub bytes_per_boot: usize,
    /// A quarter of the members boot at once.
    pub boots: u64,
    pub seconds_to_last_first_byte: f64,
    pub changes_of_the_map: u64,
    /// While a member is frozen: a write in a directory that it has cached, and the slowest of those
    /// elsewhere.
    pub seconds_of_concerned_write: f64,
    pub seconds_of_other_writes: f64,
}

async fn make_directory(node: &Running, name: &str) -> Result<InodeId> {
    Ok(node
        .files
        .make(Caller::default(), InodeId::ROOT, name.as_bytes(), NewNode::Directory, 0o755)
        .await?
        .attr
        .ino)
}

/// One change of the namespace. Returns how many seconds it took.
async fn write(node: &Running, dir: InodeId, name: &str) -> Result<f64> {
    let began = Instant::now();
    node.files.make(Caller::default(), dir, name.as_bytes(), NewNode::File, 0o644).await?;
    Ok(began.elapsed().as_secs_f64())
}

async fn load(node: &Running) -> Result<Vec<u8>> {
    let model = node.files.lookup(InodeId::ROOT, b"model").await?.attr.ino;
    read_file(node, model, "weights").await
}

async fn messages_in_window(world: &World, work: impl Future<Output = Result<()>>) -> Result<f64> {
    let before = world.wires.messages();
    let end = Instant::now() + WINDOW;
    work.await?;
    sleep_until(end).await;
    Ok((world.wires.messages() - before) as f64)
}

pub async fn measure(members: u64) -> Result<Costs> {
    let world: Arc<World> = World::found(1, (REPLICAS, members.max(3)), false).await?;
    world.wires.stop_losing_messages();
    let all: Vec<Running> = world.light_members().iter().filter_map(|machine| machine.running()).collect();
    let [writer, other_writer, frozen, ..] = all.as_slice() else { return Err(Kind::Unavailable.into()) };
    let model = make_directory(writer, "model").await?;
    write_file(writer, model, "weights", &[7; 20_000]).await?;
    let output = make_directory(writer, "output").await?;
    try_join_all(all.iter().map(load)).await?;
    // The members have fetched this directory along with its neighbour. They drop it at its first change.
    sleep(SETTLE_TIME).await;
    write(writer, output, "first").await?;
    sleep(SETTLE_TIME).await;

    let idle = messages_in_window(&world, async { Ok(()) }).await?;
    let writes = async {
        for number in 0..WRITES {
            write(writer, output, &number.to_string()).await?;
        }
        Ok(())
    };
    let busy = messages_in_window(&world, writes).await?;

    load(frozen).await?;
    sleep(Duration::from_millis(300)).await;
    freeze(&world.light_members()[2], Duration::from_secs(3));
    let elsewhere = async {
        let mut slowest = 0f64;
        for number in 0..10 {
            slowest = slowest.max(write(writer, output, &format!("meanwhile {number}")).await?);
        }
        Ok(slowest)
    };
    let (concerned, elsewhere) = tokio::try_join!(write(other_writer, model, "new"), elsewhere)?;

    let boot = async |number| {
        let (id, node) = world.boot(number).await?;
        load(&node).await.map(|_| world.wires.bytes_of(id))
    };
    let epoch = writer.meta.map().epoch;
    let boots = members / 4;
    let bytes_per_boot = boot(0).await?;
    let began = Instant::now();
    try_join_all((1..=boots).map(boot)).await?;
    Ok(Costs {
        members,
        messages_per_write: (busy - idle) / f64::from(WRITES),
        idle_messages_per_second: idle / WINDOW.as_secs_f64(),
        bytes_per_boot,
        boots,
        seconds_to_last_first_byte: began.elapsed().as_secs_f64(),
        changes_of_the_map: world
            .running()
            .values()
            .map(|node| node.meta.map().epoch.0 - epoch.0)
            .max()
            .unwrap_or(0),
        seconds_of_concerned_write: concerned,
        seconds_of_other_writes: elsewhere,
    })
}

/// What became of a job on members that have just booted.
#[derive(Debug, Serialize, Deserialize)]
pub struct Storm {
    pub seconds_to_boot: f64,
    /// Members that have another replica in the end.
    pub moved: usize,
    pub reads: usize,
    pub failed_reads: Vec<String>,
    /// For the part of the load in which they lose their replicas.
    pub seconds_of_disturbed_load: f64,
}

/// Large enough to be passed on.
fn shard(number: u8) -> Vec<u8> {
    vec![number; 70_000]
}

async fn check_shard(node: &Running, number: u8) -> Result<()> {
    let dir = node.files.lookup(InodeId::ROOT, number.to_string().as_bytes()).await?.attr.ino;
    if read_file(node, dir, "weights").await? == shard(number) { Ok(()) } else { Err(Kind::Corrupt.into()) }
}

/// All members boot at once, and load a model. In the middle, the leader dies, and each member is cut off
/// from its replica. In the end, some have round trips of 1 to 3 s.
pub async fn storm(members: u64) -> Result<Storm> {
    let world: Arc<World> = World::found(1, (REPLICAS, 0), false).await?;
    sleep(SETTLE_TIME).await;
    let writer = world.replicas()[0].running().ok_or(Kind::Unavailable)?;
    for number in 0..4 {
        let dir = make_directory(&writer, &number.to_string()).await?;
        write_file(&writer, dir, "weights", &shard(number)).await?;
    }
    let reader = world.replicas()[1].running().ok_or(Kind::Unavailable)?;
    // This ends the delegations of the writer.
    try_join_all((0..4).map(|number| check_shard(&reader, number))).await?;
    let began = Instant::now();
    let all = try_join_all((0..members).map(|number| world.boot(number))).await?;
    let seconds_to_boot = began.elapsed().as_secs_f64();
    let read_on_all = |number| join_all(all.iter().map(move |(_, node)| check_shard(node, number)));
    let mut reads = read_on_all(0).await;

    let serving_replicas = Vec::from_iter(all.iter().map(|(_, node)| node.meta.status().serving_replica));
    let leader = writer.meta.status().leader;
    let faults = async {
        // The first requests have their replies then.
        sleep(Duration::from_millis(5)).await;
        world.replicas().iter().filter(|replica| Some(replica.id) == leader).for_each(|leader| leader.kill());
        all.iter()
            .zip(&serving_replicas)
            .for_each(|((id, _), serving_replica)| world.wires.isolate(*id, *serving_replica));
    };
    let began = Instant::now();
    reads.extend(tokio::join!(read_on_all(1), faults).0);
    reads.extend(read_on_all(2).await);
    let seconds_of_disturbed_load = began.elapsed().as_secs_f64();
    let moved = all
        .iter()
        .zip(&serving_replicas)
        .filter(|((_, node), serving_replica)| node.meta.status().serving_replica != **serving_replica)
        .count();

    for ((id, _), round_trip) in all.iter().step_by(10).zip((1..=3).cycle()) {
        world.wires.script.inject(id.0, Fault::Distant(Duration::from_secs(round_trip) / 2));
    }
    reads.extend(read_on_all(3).await);
    let failed = reads.iter().filter_map(|read| read.as_ref().err().map(ToString::to_string));
    let failed_reads = failed.chain(world.first_wrong()).collect();
    Ok(Storm { seconds_to_boot, moved, reads: reads.len(), failed_reads, seconds_of_disturbed_load })
}
