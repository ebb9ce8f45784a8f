//! No way back destroys a last copy, and nothing lies in wait for the next restart.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Lab, eventually, measure, require, sys, wait};
use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

#[test]
fn a_node_with_newer_files_asks_before_it_rejoins() {
    let mut cluster = Cluster::start("rejoin-newer", 3);
    let cache = cluster.path(0, "hub").display().to_string();
    let backup = cluster.lab().dir("disk").join("backup").display().to_string();
    cluster.node_mut(2).stop();
    Pattern::new(1, 3 << 20).write(&cluster.path(0, "newer")).expect("write");
    cluster.node(0).call_ok(&["bundle", "create", "--backup", "--cache", &cache, "-o", &backup]);
    cluster.kill_all();
    let (_, report, errors) = cluster.node(2).tell(&["recover", "--yes"]);
    assert!(report.contains("revoked after that time is back"), "{report}{errors}");
    cluster.node_mut(2).start();
    cluster.node_mut(0).spawn();
    assert!(!cluster.node_mut(0).wait_end().success());

    let (code, _, question) = cluster.node(0).tell(&["node", "rejoin"]);
    assert!(code == Some(1) && question.contains("ahead of the recovered cluster"), "{question}");
    assert!(cluster.node(0).data().join("raft/state.redb").exists());
    assert_eq!(cluster.node(0).tell(&["node", "rejoin", "--yes"]).0, Some(0));
    assert!(cluster.node(0).data().join("raft.before-generation-2/state.redb").exists());
    cluster.node_mut(0).start();
    let refusal = cluster.node(0).call(&["bundle", "create", "--backup", "--cache", &cache, "-o", &backup]);
    assert!(
        String::from_utf8_lossy(&refusal.stderr).contains("before the cluster was recovered"),
        "{refusal:?}"
    );
}

#[test]
fn a_node_outlasts_damage_to_its_small_files_and_names_tokens_that_end() {
    let mut cluster = Cluster::start("small-files", 1);
    cluster.node_mut(0).stop();
    for name in ["disks.json", "disk-mounts.json"] {
        fs::write(cluster.node(0).data().join(name), "[\"&]").expect("damage a file");
    }
    cluster.node_mut(0).start();
    cluster.wait_healthy();

    let says = |cluster: &Cluster, text: &str| cluster.node(0).tell(&["status"]).1.contains(text);
    // A token is watched if it has more than 30 days left at its first use, and is reported once it has less.
    let image = cluster.node(0).token(&["--uses", "100", "--ttl", "2592040s"]);
    let short = cluster.node(0).token(&["--ttl", "1s"]);
    assert!(cluster.new_node(None).join(&image, &["--light"]).status.success());
    eventually("its end is near", || says(&cluster, "machines join with the token"));
    assert_ne!(cluster.node(0).metric("hfcache_token_expiry_timestamp_seconds"), 0.0);
    assert!(!cluster.new_named_node("late", None).join(&short, &["--light"]).status.success());
    assert!(says(&cluster, "because the token expired"));
    assert_eq!(cluster.node(0).tell(&["token", "revoke", &image]).0, Some(0));
    assert!(!says(&cluster, "machines join with the token"));

    cluster.node(0).pause();
    let mount = cluster.node(0).mount().display().to_string();
    let mut env = cluster.node(0).command(&["env", "--mount", &mount]);
    let env = std::thread::spawn(move || env.output().expect("run env"));
    let status = cluster.node(0).tell(&["status"]).2;
    let env = env.join().expect("wait for env");
    let [printed, env] = [env.stdout, env.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    cluster.node(0).resume();
    assert!(status.contains("has not answered") && env.contains("has not answered"), "{status}{env}");
    assert!(
        printed.contains("HF_ENDPOINT='hfcache-env-failed.") && printed.ends_with("false;\n"),
        "{printed}"
    );
}

#[test]
fn a_member_without_a_network_takes_no_jobs() {
    require!(Namespaces);
    let mut cluster = Cluster::start_in_namespaces("no-network", 1);
    let light = cluster.add_node(&["--light"]);
    assert_eq!(cluster.node(light).tell(&["managed", "status"]).0, Some(0));
    let check = || cluster.node(light).tell(&["status", "--nhc"]);
    eventually("it takes jobs", || check().0 == Some(0));
    cluster.cut(light);
    wait::until("it says why not", || match check() {
        (Some(1), line, _) if line.contains("check its network") => Ok(()),
        (_, line, _) => Err(line),
    });
    cluster.heal(light);
    eventually("it takes jobs again", || check().0 == Some(0));
}

/// Nodes whose data directories are on disks of so many MiB.
fn on_disks(lab: &Arc<Lab>, sizes: &[u64]) -> Cluster {
    let mut cluster = Cluster::empty(lab, "", None);
    for (number, size) in sizes.iter().enumerate() {
        let disk = lab.dir(&format!("disk{number}"));
        sys::mount_tmpfs(&disk, size << 20).expect("mount a disk");
        cluster.add_node_at(Some(disk.join("data")), &[]);
    }
    cluster.wait_healthy();
    cluster
}

#[test]
fn a_small_disk_stops_no_write_and_no_node_leaves_without_room() {
    require!(Root);
    let lab = Arc::new(Lab::new("small-disk"));
    let cluster = on_disks(&lab, &[240, 1_024, 1_024]);
    let model = |number| Pattern::new(number, 30 << 20);
    for number in 0..8 {
        // As eviction does.
        cluster.status(0);
        model(number).write(&cluster.path(0, &number.to_string())).expect("write on the small node");
    }
    model(7).check(&cluster.path(1, "7")).expect("read");
    let (code, _, refusal) = cluster.node(2).tell(&["node", "leave", "--force"]);
    assert!(code == Some(1) && refusal.contains("would not fit"), "{refusal}");

    // Other files use up the inodes of a disk that has plenty of space.
    let disk = cluster.node(1).data().parent().expect("a disk").to_owned();
    let (total, free) = sys::inodes(&disk).expect("count the inodes");
    let limit = format!("remount,nr_inodes={}", total - free + 50);
    assert!(Command::new("mount").args(["-o", &limit]).arg(&disk).status().expect("run mount").success());
    let mut others = (0..).map(|number| disk.join(format!("other{number}")));
    let blamed = format!("no files can be created in {}", cluster.node(1).data().display());
    eventually("status and doctor name the inodes", || {
        while others.next().is_some_and(|file| fs::write(file, "").is_ok()) {}
        cluster.status(0)["problems"].to_string().contains(&blamed)
            && cluster.node(1).tell(&["doctor"]).1.contains("no free inodes")
    });
}

#[test]
#[ignore = "measures for a minute or two"]
fn loading_with_a_slow_storage_node_and_without_it() {
    require!(Namespaces);
    let mut cluster = Cluster::start_in_namespaces("slow-node", 3);
    let light = cluster.add_node(&["--light"]);
    let slow = (cluster.leader() + 1) % 3;
    Pattern::new(1, 1 << 30).write(&cluster.path(cluster.leader(), "model")).expect("write");
    cluster.wait_healthy();
    let load = |cluster: &mut Cluster| {
        cluster.make_cold(light);
        let began = Instant::now();
        std::io::copy(&mut fs::File::open(cluster.path(light, "model")).expect("open"), &mut std::io::sink())
            .expect("read");
        began.elapsed().as_secs_f64() // tidy-allow: a measurement
    };
    cluster.network().limit(1_000);
    cluster.network().limit_one(slow, 10);
    let with_slow = load(&mut cluster);
    cluster.node_mut(slow).kill();
    let without = load(&mut cluster);
    measure::record("slow-node", "with a slow node", with_slow, "s");
    measure::record("slow-node", "with that node off", without, "s");
    measure::record("slow-node", "ratio", with_slow / without, "times");
}
