//! Damaged disks, full disks, and SIGTERM during a write.

use hfcache_tests::conformance::seed;
use hfcache_tests::hf::Hub;
use hfcache_tests::pattern::{Pattern, STEP, sha256_file};
use hfcache_tests::{Cluster, Lab, SeededRng, eventually, http, measure, mounts, require, sys, wait};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

/// All shard files of a node, recognised by their header, largest first.
fn shards(data: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut todo = vec![data.join("shards")];
    while let Some(dir) = todo.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().map(|e| e.expect("list")) {
            let path = entry.path();
            if path.is_dir() {
                todo.push(path);
            } else {
                let mut magic = [0; 8];
                let read = File::open(&path).and_then(|f| f.read_exact_at(&mut magic, 0));
                if read.is_ok() && &magic == b"hfshard\n" {
                    found.push((entry.metadata().expect("stat").len(), path));
                }
            }
        }
    }
    found.sort();
    found.into_iter().rev().map(|(_, path)| path).collect()
}

/// Whether reading the whole file uses this shard, so that damage to it is found. Shards are named
/// `CHUNK.K.I`: shard I of a code with K data shards. Parity is read only if something else is missing.
fn is_read(shard: &Path) -> bool {
    let name = shard.file_name().and_then(|n| n.to_str()).expect("a UTF-8 name");
    let numbers: Vec<u64> = name
        .split('.')
        .map(|n| u64::from_str_radix(n, 16).unwrap_or_else(|_| panic!("not the name of a shard: {name}")))
        .collect();
    let [_chunk, data, index] = numbers[..] else { panic!("not the name of a shard: {name}") };
    data == 1 || index < data
}

#[test]
fn damaged_shards_are_never_returned_and_are_rebuilt() {
    let mut cluster = Cluster::start("damage", 3);
    let files: Vec<Pattern> = (0..6)
        .map(|i| Pattern::new(i, [40 << 20, 6 << 20, 200_000, 20 << 20, 300_000, 1 << 20][i as usize]))
        .collect();
    for (i, pattern) in files.iter().enumerate() {
        pattern.write(&cluster.path(0, &format!("f{i}"))).expect("write");
    }
    cluster.wait_healthy();
    let mut hurt = shards(cluster.node(1).data());
    assert!(hurt.len() >= 6, "too few shards on node 2: {hurt:?}");
    hurt.retain(|shard| is_read(shard));
    for (i, path) in hurt.iter().enumerate() {
        let file = File::options().read(true).write(true).open(path).expect("open a shard");
        let len = file.metadata().expect("stat").len();
        match i % 3 {
            0 => {
                let at = len - 1 - (len / 3);
                let mut byte = [0];
                file.read_exact_at(&mut byte, at).expect("read");
                file.write_all_at(&[byte[0] ^ 0x10], at).expect("flip a bit");
            }
            1 => file.set_len(len / 2).expect("truncate"),
            _ => file.write_all_at(&[0; 64], 0).expect("wipe the header"),
        }
    }
    cluster.make_cold(2);
    for (i, pattern) in files.iter().enumerate() {
        pattern.check(&cluster.path(2, &format!("f{i}"))).expect("correct data despite the damage");
    }
    // The damaged node itself must read correct data, too.
    cluster.make_cold(1);
    for (i, pattern) in files.iter().enumerate() {
        pattern.check(&cluster.path(1, &format!("f{i}"))).expect("correct data on the damaged node");
    }
    let damaged = (0..3).map(|n| cluster.status(n)["redundancy"]["damaged"].as_u64().unwrap_or(0)).max();
    assert!(damaged.unwrap_or(0) > 0, "status must count the damage: {}", cluster.status(0)["redundancy"]);
    cluster.wait_healthy();
    a_scrub_finds_what_nobody_reads(&cluster);
    // The shards are really rebuilt: another node may fail now, and the rest is enough.
    cluster.make_cold(2);
    cluster.wait_healthy();
    cluster.node_mut(0).kill();
    for (i, pattern) in files.iter().enumerate() {
        pattern.check(&cluster.path(2, &format!("f{i}"))).expect("read from rebuilt shards");
    }
}

fn a_scrub_finds_what_nobody_reads(cluster: &Cluster) {
    let mut unread = [1, 2].map(|node| shards(cluster.node(node).data())).concat();
    unread.retain(|shard| !is_read(shard));
    for path in &unread {
        let file = File::options().read(true).write(true).open(path).expect("open a shard");
        file.write_all_at(&[0; 64], file.metadata().expect("stat").len() / 2).expect("damage parity");
    }
    let found = scrub(cluster);
    assert!(found > 0 && found == unread.len() as u64, "{found} of {}", unread.len());
    cluster.wait_healthy();
}

/// Overwrites a few bytes of the staging file that begins like this content.
fn damage_staging_file(data: &Path, content: &[u8]) {
    let file = wait::until("the bytes are staged", || {
        for entry in fs::read_dir(data.join("hot")).expect("list the local files") {
            let path = entry.expect("list the local files").path();
            let Ok(file) = File::options().read(true).write(true).open(&path) else { continue };
            let mut start = [0; 100];
            if path.extension().is_none()
                && file.read_exact_at(&mut start, 0).is_ok()
                && start == content[..100]
            {
                return Ok(file);
            }
        }
        Err("no staging file has them".to_owned())
    });
    file.write_all_at(b"damaged", 10).expect("damage the staging file");
}

#[test]
fn a_damaged_staging_file_reaches_no_reader() {
    let lab = Arc::new(Lab::new("staging"));
    let repos = lab.dir("repos");
    let weights = Pattern::new(9, 3 << 20);
    Hub::put(&repos, "acme/tiny", &[("model.bin", weights)]);
    let hub = Hub::start(&repos);
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    // A background save could come before the damage.
    cluster.configure(0, &[("write_back", r#""off""#)]);
    cluster.wait_healthy();
    let node = cluster.node(0);
    let mut stored = Vec::new();
    for (seed, (len, is_stored)) in
        (0..).zip([(300_000, false), (300_000, true), (3 << 20, false), (3 << 20, true)])
    {
        let pattern = Pattern::new(seed, len);
        let content = pattern.bytes();
        let path = node.path(&format!("f{seed}"));
        let mut file = File::create_new(&path).expect("create");
        file.write_all(&content).expect("write");
        if is_stored {
            file.sync_all().expect("sync");
            stored.push((pattern, path));
        }
        damage_staging_file(node.data(), &content);
        let expected = if is_stored { Ok(()) } else { Err(Some(libc::EIO)) };
        assert_eq!(file.sync_all().map_err(|e| e.raw_os_error()), expected, "{len} bytes");
    }

    hub.get("/_stall?on=1&after=500000");
    let address = node.hub();
    let download = move || http::ask(address, "GET", "/acme/tiny/resolve/main/model.bin", "", b"");
    let content = weights.bytes();
    let first = thread::spawn(download);
    damage_staging_file(node.data(), &content);
    hub.get("/_stall?on=0");
    // It is whole if the client had got the first bytes before they were damaged, and an error if it had got none.
    let first = first.join().expect("the download ends");
    let is_right = first.status == 200 && content.starts_with(&first.body);
    assert!(is_right || first.status >= 500, "a client has got wrong bytes with status {}", first.status);
    eventually("the file is downloaded again", || download().body == content);
    let blob = node.path(&format!("hub/models--acme--tiny/blobs/{}", weights.sha256()));
    stored.push((weights, blob));

    // Without the kernel's pages, readers get the local copies.
    cluster.configure(0, &[]);
    for (pattern, path) in stored {
        pattern.check(&path).expect("the right bytes");
    }
}

#[test]
fn a_full_disk_gives_enospc_and_loses_nothing() {
    require!(Root);
    const DISK: u64 = 400 << 20;
    let lab = Arc::new(Lab::new("full"));
    let mut cluster = Cluster::empty(&lab, "", None);
    for i in 0..3 {
        let disk = lab.dir(&format!("disk{i}"));
        sys::mount_tmpfs(&disk, DISK).expect("mount a small disk");
        cluster.add_node_at(Some(disk.join("data")), &[]);
    }
    cluster.wait_healthy();
    let before = Pattern::new(1_000, 5 << 20);
    before.write(&cluster.path(1, "before")).expect("write while there is space");
    let mut whole: Vec<(u64, Pattern)> = Vec::new();
    let mut full = None;
    for i in 0..200u64 {
        let pattern = Pattern::new(i, 8 << 20);
        match pattern.write(&cluster.path(0, &format!("f{i}"))) {
            Ok(_) => whole.push((i, pattern)),
            Err(error) => {
                full = Some(error);
                break;
            }
        }
    }
    let error = full.expect("the disks fill up");
    assert_eq!(error.raw_os_error(), Some(libc::ENOSPC), "{error}");
    let stored = whole.iter().map(|(_, p)| p.len).sum::<u64>();
    measure::record("damage", "stored before ENOSPC, of 3 disks with 400 MiB", stored as f64 / 1e6, "MB");
    assert!(whole.len() >= 10, "only {} files fit", whole.len());
    // Large writes fail, but reading, listing and metadata changes still work.
    before.check(&cluster.path(2, "before")).expect("older files are intact");
    for (i, pattern) in &whole {
        pattern.check(&cluster.path(1, &format!("f{i}"))).expect("acknowledged files are intact");
    }
    let statfs = sys::space(&cluster.path(0, "")).expect("statfs");
    assert!(statfs.available < 64 << 20, "statfs must show full disks: {statfs:?}");
    // Deleting always works and frees space.
    for entry in fs::read_dir(cluster.path(2, "")).expect("list") {
        let path = entry.expect("list").path();
        if path.is_file() && path.file_name().is_some_and(|n| n != "before") {
            fs::remove_file(path).expect("delete while full");
        }
    }
    let again = Pattern::new(77, 30 << 20);
    eventually("there is space again", || {
        let path = cluster.path(0, "again");
        let _ = fs::remove_file(&path);
        match again.write(&path) {
            Ok(_) => true,
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
                thread::sleep(Duration::from_secs(1)); // tidy-allow: a faster writer keeps the disks full
                false
            }
        }
    });
    again.check(&cluster.path(1, "again")).expect("read");
    before.check(&cluster.path(1, "before")).expect("still there");
    // Restarting works with disks that were full.
    cluster.stop_all();
    cluster.start_all();
    again.check(&cluster.path(2, "again")).expect("read after a restart");
}

#[test]
fn sigterm_in_a_write_flushes_or_fails_but_never_tears() {
    let mut cluster = Cluster::start("sigterm", 3);
    for round in 0..3u64 {
        let pattern = Pattern::new(round, 400 << 20);
        let name = format!("big{round}");
        let path = cluster.path(0, &name);
        let written = AtomicU64::new(0);
        let result = thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let mut file = File::create_new(&path)?;
                let mut buf = vec![0; STEP];
                while written.load(Ordering::Relaxed) < pattern.len {
                    let at = written.load(Ordering::Relaxed);
                    pattern.fill(at, &mut buf);
                    file.write_all(&buf)?;
                    written.store(at + STEP as u64, Ordering::Relaxed);
                }
                file.sync_all()
            });
            while written.load(Ordering::Relaxed) < (30 + 40 * round) << 20 && !writer.is_finished() {
                thread::yield_now();
            }
            cluster.node(0).ask_to_stop();
            writer.join().expect("the writer finishes")
        });
        let status = cluster.node_mut(0).wait_end();
        assert!(status.success(), "the exit during a write must be clean: {status}");
        assert!(mounts::at(&cluster.node(0).mount()).is_none(), "the mount must be gone");
        let written = written.load(Ordering::Relaxed);
        let seen = cluster.path(1, &name);
        let len = fs::metadata(&seen).map_or(0, |m| m.len());
        match &result {
            Ok(()) => assert_eq!(len, pattern.len, "synced data is complete"),
            Err(_) => {
                assert!(len == 0 || len >= written, "partial write: {len} of {written} accepted bytes")
            }
        }
        if len > 0 {
            Pattern::new(round, len).check(&seen).expect("the data is correct");
        }
        cluster.node_mut(0).start();
        cluster.wait_healthy();
        let _ = fs::remove_file(cluster.path(0, &name));
    }
}

/// A node's memory usage is limited, no matter how much data passes through it.
#[test]
#[ignore = "daily cluster: writes a gibibyte"]
fn memory_stays_bounded_while_a_large_file_passes() {
    let cluster = Cluster::start("memory", 3);
    let size =
        std::env::var("HFCACHE_LARGE_MIB").ok().and_then(|m| m.parse::<u64>().ok()).unwrap_or(1_024) << 20;
    let pattern = Pattern::new(1, size);
    pattern.write(&cluster.path(0, "large")).expect("write");
    pattern.check(&cluster.path(1, "large")).expect("read");
    for node in 0..3 {
        let rss = cluster.node(node).peak_rss();
        measure::record(
            "damage",
            &format!("peak RSS of node {node} with {} MiB", size >> 20),
            rss as f64 / 1048576.0,
            "MiB",
        );
        assert!(rss < 512 << 20, "node {node} used {rss} bytes of memory");
    }
}

/// Lets all nodes check all their shards. Returns how many were damaged.
fn scrub(cluster: &Cluster) -> u64 {
    cluster.node(0).json(&["scrub", "start"]);
    let mut found = 0;
    eventually("the scrub ends on all nodes", || {
        let nodes = cluster.node(2).json(&["scrub", "status"]);
        let all = nodes.as_array().expect("a list").iter().map(|node| &node["scrub"]);
        found = all.clone().map(|scrub| scrub["damaged"].as_u64().unwrap_or(0)).sum();
        // A node that answers late has no times.
        all.clone().all(|scrub| scrub["ended"].is_i64() && scrub["ended"].as_i64() >= scrub["begun"].as_i64())
    });
    found
}

#[test]
#[ignore = "daily cluster: takes minutes"]
fn one_scrub_repairs_ten_thousand_flipped_bits() {
    let mut cluster = Cluster::start("flipped-bits", 3);
    let random = SeededRng::seeded(seed());
    let files: Vec<Pattern> = (0..300).map(|i| Pattern::new(i, 20_000 + random.under(2 << 20))).collect();
    let path = |cluster: &Cluster, node, i| cluster.path(node, &format!("f{i}"));
    for (i, file) in files.iter().enumerate() {
        file.write(&path(&cluster, i % 3, i)).expect("write");
    }
    cluster.wait_healthy();
    (1..3).for_each(|node| cluster.make_cold(node));
    cluster.wait_healthy();
    let good: Vec<(PathBuf, String)> = shards(cluster.node(1).data())
        .into_iter()
        .map(|shard| (shard.clone(), sha256_file(&shard).expect("read a shard")))
        .collect();
    for _ in 0..10_000 {
        let (shard, _) = &good[random.under(good.len() as u64) as usize];
        let file = File::options().read(true).write(true).open(shard).expect("open a shard");
        let at = random.under(file.metadata().expect("stat").len());
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).expect("read");
        file.write_all_at(&[byte[0] ^ 1 << random.under(8)], at).expect("flip a bit");
    }
    let damaged =
        || good.iter().filter(|(shard, hash)| sha256_file(shard).ok().as_ref() != Some(hash)).count();
    println!("  {} of {} shards are damaged", damaged(), good.len());
    thread::scope(|scope| {
        for node in [1, 2] {
            let cluster = &cluster;
            let files = &files;
            scope.spawn(move || {
                for (i, file) in files.iter().enumerate() {
                    file.check(&path(cluster, node, i)).expect("no wrong byte is ever returned");
                }
            });
        }
        scrub(&cluster);
    });
    cluster.wait_healthy();
    assert_eq!(damaged(), 0, "all shards are as before");
}
