//! Local copies: what a node that only mounts has to fetch again after restarts and damage, and what `warm`
//! brings there.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Checks, Cluster, Node, SeededRng, eventually, require, sys};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const READER: usize = 1;
const FETCHED: &str = "hfcache_fetch_bytes_total";
const MIB: u64 = 1 << 20;
const MODEL: Pattern = Pattern::new(1, 20 * MIB + 5);
/// More than a node could keep if each needed a descriptor.
const SAMPLES: u64 = 4_500;

fn start(name: &str) -> Cluster {
    let mut cluster = Cluster::start(name, 1);
    cluster.add_node(&["--no-storage"]);
    cluster
}

const fn sample(number: u64) -> Pattern {
    Pattern::new(100 + number, 6_000 + number % 1_000)
}

fn place(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{}/{number}.wav", number / 100))
}

/// Returns the size of all.
fn write_samples(dir: &Path, count: u64) -> u64 {
    for number in 0..count {
        fs::create_dir_all(dir.join((number / 100).to_string())).expect("create a directory");
        fs::write(place(dir, number), sample(number).bytes()).expect("write a sample");
    }
    File::open(dir).and_then(|dir| dir.sync_all()).expect("sync");
    (0..count).map(|number| sample(number).len).sum()
}

/// Reads a file without the page cache of the mount.
fn read(path: &Path, content: Pattern) {
    sys::drop_cached(&File::open(path).expect("open a file")).expect("drop cached pages");
    assert!(fs::read(path).expect("read a file") == content.bytes(), "{}", path.display());
}

fn epoch(dir: &Path, count: u64) {
    let mut order = Vec::from_iter(0..count);
    let rng = SeededRng::new(count, "order");
    order.sort_by_cached_key(|_| rng.number());
    order.into_iter().for_each(|number| read(&place(dir, number), sample(number)));
}

fn fetched_by(node: &Node, work: impl FnOnce()) -> u64 {
    let before = node.metric(FETCHED);
    work();
    (node.metric(FETCHED) - before) as u64
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

#[test]
fn nothing_is_fetched_again_unless_it_is_damaged() {
    let mut cluster = start("copies");
    let size = write_samples(&cluster.path(0, "data"), SAMPLES) + MODEL.len;
    MODEL.write(&cluster.path(0, "model.safetensors")).expect("write the model");
    let model = cluster.path(READER, "model.safetensors");
    let data = cluster.path(READER, "data");
    let job = |cluster: &Cluster| {
        fetched_by(cluster.node(READER), || {
            read(&model, MODEL);
            epoch(&data, SAMPLES);
        })
    };
    assert!(job(&cluster) >= size);
    assert_eq!(job(&cluster), 0);
    cluster.node_mut(READER).stop();
    cluster.node_mut(READER).start();
    assert_eq!(job(&cluster), 0, "after a restart");

    let damage = |node: &Node| {
        for (path, at) in [(&model, 3 * MIB), (&place(&data, 7), 100)] {
            let (copy, start) = node.copy_of(path);
            copy.write_all_at(b"oops", start + at).expect("change a local copy");
        }
    };
    damage(cluster.node(READER));
    cluster.node_mut(READER).kill();
    cluster.node_mut(READER).start();
    assert_eq!(job(&cluster), MIB + sample(7).len, "after a crash");

    let node = cluster.node(READER);
    let damaged = "hfcache_damaged_copies_total";
    assert_eq!(node.metric(damaged) as u64, 2);
    damage(node);
    node.json(&["scrub", "start"]);
    eventually("the scrub finds the damage", || node.metric(damaged) as u64 == 4);
    assert_eq!(job(&cluster), MIB + sample(7).len, "after the scrub");

    // New content must not come from the old copy, whether the node has seen the change or not.
    cluster.node_mut(READER).stop();
    let new_model = Pattern::new(2, MODEL.len);
    let new_sample = Pattern::new(3, sample(7).len);
    for (path, content) in
        [(PathBuf::from("model.safetensors"), new_model), (place(Path::new("data"), 7), new_sample)]
    {
        let file = File::options().write(true).open(cluster.path(0, text(&path))).expect("open a file");
        file.write_all_at(&content.bytes(), 0).and_then(|()| file.sync_all()).expect("write a file");
    }
    cluster.node_mut(READER).start();
    read(&model, new_model);
    read(&place(&data, 7), new_sample);
}

/// Changes a local copy on the disk, and takes the copy out of the page cache. Returns the copy.
fn change_on_disk(node: &Node, path: &Path) -> File {
    let (copy, _) = node.copy_of(path);
    copy.write_all_at(b"oops", 19 * MIB).and_then(|()| copy.sync_all()).expect("change a local copy");
    sys::drop_cached(&copy).expect("drop cached pages");
    copy
}

/// Where the kernel can, it reads the blob by itself. The other file always goes through the node.
#[test]
fn a_copy_that_has_left_the_page_cache_is_checked_when_it_is_opened() {
    let mut cluster = start("changed-copies");
    fs::create_dir(cluster.path(0, "blobs")).expect("create a directory");
    for (seed, name, is_old_kernel) in
        [(1, "blobs/new", false), (2, "writable", false), (3, "blobs/old", true)]
    {
        if is_old_kernel {
            cluster.node_mut(READER).run_as_on_rhel("8.9");
        }
        let node = cluster.node(READER);
        let model = Pattern::new(seed, MODEL.len);
        model.write(&cluster.path(0, name)).expect("write the model");
        let path = node.path(name);
        let load = |case: &str| assert_eq!(fetched_by(node, || read(&path, model)), MIB, "{name}: {case}");

        change_on_disk(node, &path);
        load("no part is in the page cache");

        change_on_disk(node, &path).read_exact_at(&mut [0; 4096], 0).expect("read the beginning");
        load("the beginning is in the page cache");

        let held = File::open(&path).expect("open the model");
        change_on_disk(node, &path);
        load("another program has it open");
        drop(held);
    }
}

#[test]
fn the_neighbours_of_small_files_arrive_ahead() {
    let cluster = start("neighbours");
    let node = cluster.node(READER);
    let size = write_samples(&cluster.path(0, "data"), 100);
    let data = node.path("data");
    for number in [41, 3, 77] {
        read(&place(&data, number), sample(number));
    }
    eventually("all are there", || node.metric("hfcache_hot_bytes") as u64 >= size);
    assert_eq!(fetched_by(node, || epoch(&data, 100)), 0);
}

#[test]
fn administrators_choose_the_disks_and_a_dead_one_only_costs_speed() {
    require!(Root);
    let mut cluster = start("copy-disks");
    let disks = ["a", "b"].map(|name| cluster.lab().dir(name));
    disks.iter().for_each(|disk| sys::mount_ext4(disk, 512 * MIB).expect("mount a disk"));
    let dirs = json!(disks.each_ref().map(|disk| format!("{}:30MiB", disk.display())));
    cluster.node(READER).json(&["config", "set", &format!("copies.dirs={dirs}")]);
    cluster.node_mut(READER).stop();
    cluster.node_mut(READER).start();
    let node = cluster.node(READER);
    let models = (0..12).map(|seed| (format!("{seed}.bin"), Pattern::new(seed, 8 * MIB)));
    for (name, content) in models.clone() {
        content.write(&cluster.path(0, &name)).expect("write a model");
    }
    let job =
        || fetched_by(node, || models.clone().for_each(|(name, content)| read(&node.path(&name), content)));
    let used = |dir: &Path| {
        let files =
            fs::read_dir(dir).expect("list the copies").flatten().filter_map(|file| file.metadata().ok());
        files.map(|file| std::os::unix::fs::MetadataExt::blocks(&file) * 512).sum::<u64>()
    };
    job();
    let again = job();
    assert!(again <= 40 * MIB, "60 of 96 MiB fit, but it fetched {again} bytes");
    for disk in &disks {
        let used = used(&disk.join("hfcache-copies"));
        assert!((20 * MIB..32 * MIB).contains(&used), "{used} bytes in {}", disk.display());
    }
    assert_eq!(used(&node.data().join("hot")), 0);

    sys::shut_down(&disks[0]).expect("let the disk fail");
    eventually("the node reports the disk", || {
        job();
        cluster.status(0)["notes"].to_string().contains("no local copies in")
    });
    assert!(job() < 80 * MIB, "the other disk is still used");
    assert_eq!(cluster.status(0)["healthy"], true);
    cluster.node_mut(READER).stop();
    cluster.node_mut(READER).start();
    read(&cluster.path(READER, "0.bin"), Pattern::new(0, 8 * MIB));
    cluster.node_mut(READER).stop();
    disks.iter().for_each(|disk| sys::umount_lazy(disk).expect("unmount a disk"));
}

/// The shares that the nodes have of the only standing order.
fn shares(node: &Node) -> Vec<Value> {
    let nodes = node.json(&["warm", "--list"])[0]["nodes"].as_array().cloned();
    nodes.into_iter().flatten().map(|node| node["percent"].clone()).collect()
}

#[test]
fn warm_takes_directories_and_standing_orders() {
    let mut cluster = start("warm-orders");
    let mut checks = Checks::default();
    let size = ["once", "kept"].map(|dir| {
        let size = write_samples(&cluster.path(0, dir), 150);
        MODEL.write(&cluster.path(0, &format!("{dir}/model.bin"))).expect("write the model");
        size + MODEL.len
    })[0];
    let has_all = |node: &Node, dir: &str| {
        let fetched = fetched_by(node, || {
            epoch(&node.path(dir), 150);
            read(&node.path(dir).join("model.bin"), MODEL);
        });
        assert_eq!(fetched, 0);
    };
    let once = cluster.path(0, "once");
    let kept = cluster.path(0, "kept");
    checks.run("once", || {
        let warmed = cluster.node(0).json(&["warm", text(&once), "--nodes", cluster.node(READER).name()]);
        assert_eq!((&warmed[0]["bytes"], &warmed[0]["error"]), (&json!(size), &Value::Null));
        has_all(cluster.node(READER), "once");
    });
    checks.run("wrong input", || {
        let absent = once.join("absent");
        let file = once.join("model.bin");
        for args in [&["warm", text(&absent)][..], &["warm", "/etc"], &["warm", text(&file), "--keep"]] {
            let (status, _, reason) = cluster.node(0).tell(args);
            assert!(status == Some(1) && reason.contains(args[1]), "{args:?}: {reason}");
        }
    });
    checks.run("standing", || {
        cluster.node(0).json(&["warm", text(&kept), "--nodes", "all", "--keep"]);
        let new = cluster.add_node(&["--no-storage"]);
        // Without `settle`, to see that the worker `keep-warm` runs by itself.
        eventually("all nodes have it", || shares(cluster.node(0)) == [100; 3]);
        has_all(cluster.node(new), "kept");

        let node = cluster.node(new);
        let later = Pattern::new(5, 3 * MIB);
        let before = node.metric("hfcache_hot_bytes") as u64;
        later.write(&kept.join("later.bin")).expect("write a file");
        cluster.settle();
        assert!(node.metric("hfcache_hot_bytes") as u64 >= before + later.len);
        assert_eq!(fetched_by(node, || read(&node.path("kept/later.bin"), later)), 0);

        cluster.make_cold(new);
        cluster.settle();
        assert_eq!(shares(cluster.node(0)), [100; 3], "lost copies come back");
        has_all(cluster.node(new), "kept");
        cluster.node(0).json(&["warm", text(&kept), "--forget"]);
        assert_eq!(cluster.node(new).json(&["warm", "--list"]), json!([]));
    });
    checks.finish();
}
