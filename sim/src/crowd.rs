//! What a crowd of light members costs, in messages, bytes and simulated time. They run the real code.

use crate::clients::{read_file, write_file};
use crate::faults::freeze;
use crate::world::{Running, World};
use futures::future::try_join_all;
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
/// Until members are idle, and the voters are chosen.
const CALM: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
pub struct Costs {
    pub members: u64,
    /// Of a light member, beyond those of the idle cluster.
    pub messages_per_write: f64,
    pub idle_messages_per_second: f64,
    /// Sent and received by a new member until it has read a small file.
    pub bytes_per_boot: usize,
    /// A quarter of the members boot at once.
    pub boots: u64,
    pub seconds_to_last_first_byte: f64,
    pub changes_of_the_map: u64,
    /// While a member is frozen: a write in a directory that it has cached, and the slowest of those elsewhere.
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
    sleep(CALM).await;
    write(writer, output, "first").await?;
    sleep(CALM).await;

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
