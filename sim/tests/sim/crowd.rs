//! What light members may cost, in messages, bytes and simulated time.

use futures::FutureExt;
use hfcache_base::InodeId;
use hfcache_base::limits::READ_LEASE;
use hfcache_sim::clients::{read_file, write_file};
use hfcache_sim::crowd::{Costs, Storm};
use hfcache_sim::world::World;
use std::process::Command;
use std::time::Duration;
use tokio::time::{Instant, sleep};

fn simulate<T: serde::de::DeserializeOwned>(option: &str, members: u64) -> T {
    let run = Command::new(env!("CARGO_BIN_EXE_sim")).args([option, &members.to_string()]).output();
    let run = run.expect("run the simulator");
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
    serde_json::from_slice(&run.stdout).expect("JSON")
}

fn costs_as_much_as_with_20(members: u64) {
    let few: Costs = simulate("--crowd", 20);
    let many: Costs = simulate("--crowd", members);
    println!("{few:#?}\n{many:#?}");
    assert!(many.messages_per_write < few.messages_per_write * 1.1);
    assert!(many.bytes_per_boot < few.bytes_per_boot * 11 / 10);
    for costs in [few, many] {
        assert_eq!(costs.changes_of_the_map, 0);
        assert!(costs.seconds_to_last_first_byte < 10.0);
        assert!(costs.seconds_of_other_writes < 0.1, "a frozen member has delayed others");
        assert!(costs.seconds_of_concerned_write < 1.0);
    }
}

#[test]
fn more_members_do_not_make_writes_and_boots_cost_more() {
    costs_as_much_as_with_20(200);
}

#[test]
#[ignore = "release simulation: simulates 2,000 members"]
fn nor_do_thousands() {
    costs_as_much_as_with_20(2_000);
}

fn no_read_fails(members: usize) {
    let storm: Storm = simulate("--storm", members as u64);
    println!("{storm:#?}");
    assert!(storm.failed_reads.is_empty());
    assert_eq!((storm.moved, storm.reads), (members, members * 4));
}

#[test]
fn members_boot_at_once_and_lose_their_replicas_in_a_load() {
    no_read_fails(30);
}

#[test]
#[ignore = "release simulation: simulates 2,000 members"]
fn so_do_thousands() {
    no_read_fails(2_000);
}

#[tokio::test(start_paused = true)]
async fn immutable_content_opens_without_a_message() -> hfcache_base::Result<()> {
    let root = InodeId::ROOT;
    let world = World::found(1, (3, 1), false).await?;
    sleep(Duration::from_secs(10)).await;
    let writer = world.replicas()[0].running().expect("it runs");
    let machine = &world.light_members()[0];
    let member = machine.running().expect("it runs");
    member.files.serve_in_outages(Box::new(|_, _, _| true), false);
    member.files.cache_immutable(root, |path, _| path != b"/branch")?;
    for name in ["branch", "blob"] {
        write_file(&writer, root, name, b"content").await?;
        read_file(&member, root, name).await?;
    }
    world.wires.isolate(machine.id, world.replicas().iter().map(|replica| replica.id));
    sleep(READ_LEASE).await;
    let began = Instant::now();
    assert_eq!(read_file(&member, root, "blob").await?, b"content");
    assert_eq!(began.elapsed(), Duration::ZERO, "in simulated time");
    assert!(member.files.lookup(root, b"branch").now_or_never().is_none());
    assert!(member.files.lookup(root, b"absent").now_or_never().is_none());
    assert!(member.files.uncached().lookup(root, b"blob").now_or_never().is_none());
    Ok(())
}
