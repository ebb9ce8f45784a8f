//! While a node holds the cluster version, an upgrade can be taken back. After that, data is compressed.

use hfcache_tests::pattern::Float;
use hfcache_tests::{Cluster, binary, day, eventually};
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

#[test]
#[ignore = "daily upgrades: needs the released program"]
fn a_held_upgrade_is_taken_back() {
    let Some(release) = binary::previous() else { return };
    let mut cluster = Cluster::start_older("going-back", 3, Some(release.clone()));
    // A release with this cluster version leaves nothing to hold, but must still open what this program writes.
    let is_older = cluster.status(0)["cluster_version"] != hfcache_base::wire::VERSION;
    let raised = format!("cluster_version={}", hfcache_base::wire::VERSION);
    let has_risen =
        |cluster: &Cluster| is_older && (0..3).any(|node| cluster.node(node).log_text().contains(&raised));
    // In the metadata, as copies and erasure-coded.
    let files = |age: u64| {
        [100_u64, 100_000, 3 << 20]
            .map(|len| (format!("{age}-{len}"), Float::Bf16.weights(len + age, len as usize)))
    };
    let write = |cluster: &Cluster, age| {
        for (name, content) in files(age) {
            fs::write(cluster.path(0, &name), content).expect("write");
        }
    };
    write(&cluster, 0);

    cluster.node_mut(1).install(None);
    assert_eq!(cluster.node(1).json(&["node", "hold"])["held"], true);
    cluster.node_mut(0).switch_to(None);
    // These nodes still run the release.
    cluster.node(0).json(&["warm", cluster.path(0, "0-100000").to_str().expect("UTF-8"), "--nodes", "n2,n3"]);
    (1..3).for_each(|node| cluster.node_mut(node).switch_to(None));
    let is_recorded = |node| cluster.node(node).log_text().contains("members were upgraded");
    if is_older {
        eventually("the leader knows of upgraded members", || (0..3).any(is_recorded));
    }
    write(&cluster, 1);
    cluster.wait_healthy();
    assert!(!has_risen(&cluster));
    assert!(cluster.node(1).tell(&["doctor"]).1.contains("hfcache node hold --release"));

    (0..3).for_each(|node| cluster.node_mut(node).switch_to(Some(release.clone())));
    for (name, content) in [files(0), files(1)].concat() {
        assert!(fs::read(cluster.path(2, &name)).expect("read with the release") == content, "{name}");
    }

    (0..3).for_each(|node| cluster.node_mut(node).switch_to(None));
    assert!(!has_risen(&cluster));
    let advice = cluster.node(1).tell(&["doctor"]).1;
    let line = advice.split('`').find(|part| part.starts_with("hfcache node hold")).expect("a line");
    cluster.node(1).json(&Vec::from_iter(line.split(' ').skip(1)));
    if is_older {
        eventually("the cluster version rises", || has_risen(&cluster));
    }
    day::in_cluster(&mut cluster, 0);
}

/// Compares a file with its original, through an old and a new descriptor, until its input ends.
const READER: &str = "
import os, select, sys
wanted = open(sys.argv[1], 'rb').read()
kept = os.open(sys.argv[2], os.O_RDONLY)
ended = False
while not ended:
    ended = select.select([sys.stdin], [], [], 0.2)[0]
    os.posix_fadvise(kept, 0, 0, os.POSIX_FADV_DONTNEED)
    assert os.pread(kept, len(wanted), 0) == wanted
    assert open(sys.argv[2], 'rb').read() == wanted
";

fn shard_bytes(cluster: &Cluster) -> usize {
    let list = |dir: PathBuf| fs::read_dir(dir).expect("list shards").flatten();
    let partitions = (0..3).flat_map(|node| list(cluster.node(node).data().join("shards")));
    let files = partitions.flat_map(|partition| list(partition.path()));
    files.flat_map(|file| file.metadata()).map(|file| file.len() as usize).sum()
}

#[test]
#[ignore = "daily upgrades: needs a release without compression"]
fn weights_of_the_release_are_compressed_under_running_readers() {
    let Some(release) = binary::older("HFCACHE_VERSION_9") else { return };
    let mut cluster = Cluster::start_older("compress-later", 3, Some(release));
    let weights = Float::Bf16.weights(1, 20 << 20);
    let original = cluster.lab().dir("original").join("weights");
    fs::write(&original, &weights).expect("write");
    fs::write(cluster.path(0, "old"), &weights).expect("write");
    let plain = shard_bytes(&cluster);
    assert!(plain >= weights.len() * 3 / 2);
    let mut python = Command::new("python3");
    python.args(["-c", READER]).arg(&original).arg(cluster.path(1, "old"));
    let mut reader = python.stdin(Stdio::piped()).spawn().expect("start a reader");

    cluster.node_mut(0).switch_to(None);
    let (status, _, output) = cluster.node(0).tell(&["compress", "start"]);
    assert!(status == Some(1) && output.contains("upgrade it there first"), "{output}");
    (1..3).for_each(|node| cluster.node_mut(node).switch_to(None));
    let has_risen = |node| cluster.status(node)["cluster_version"] == hfcache_base::wire::VERSION;
    eventually("the cluster version rises", || (0..3).all(has_risen));
    cluster.wait_healthy();

    let most = weights.len() * 105 / 100;
    fs::write(cluster.path(0, "new"), &weights).expect("write");
    assert!(shard_bytes(&cluster) <= plain + most);
    cluster.node(2).json(&["compress", "start"]);
    eventually("all nodes finish", || {
        cluster
            .node(0)
            .tell(&["compress", "status"])
            .1
            .lines()
            .filter(|row| row.ends_with("finished"))
            .count()
            == 3
    });
    eventually("the plain shards are gone", || shard_bytes(&cluster) <= 2 * most);
    assert!(reader.wait().expect("end the reader").success());

    cluster.node_mut(0).stop();
    for name in ["old", "new"] {
        assert!(fs::read(cluster.path(2, name)).expect("read without a holder") == weights, "{name}");
    }
    cluster.start_all();
    day::in_cluster(&mut cluster, 0);
}
