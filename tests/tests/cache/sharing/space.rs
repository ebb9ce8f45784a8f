//! A cache that is always full: room comes before the download, what jobs use stays, and one report says why.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{PROTECTION, Site};
use hfcache_tests::{Checks, Cluster, eventually, http, require, wait, xattr};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Maps a file and closes it. Python's own `mmap` would keep a descriptor. Ends with its input.
const MAP: &str = "
import ctypes, os, sys
fd = os.open(sys.argv[1], os.O_RDONLY)
assert ctypes.CDLL(None).mmap(None, ctypes.c_size_t(4096), 1, 1, fd, ctypes.c_long(0)) != -1
os.close(fd)
print('mapped', flush=True)
sys.stdin.read()";

fn weights(seed: u64, mebibytes: u64) -> [(&'static str, Pattern); 1] {
    [("model.bin", Pattern::new(seed, mebibytes << 20))]
}

#[test]
fn room_comes_first() {
    let site = Site::new("room", 1, |repos| {
        for (seed, name, size) in
            [(1, "busy", 4), (2, "idle", 4), (3, "left", 22), (4, "next", 12), (5, "new", 14)]
        {
            Hub::put(repos, &format!("acme/{name}"), &weights(seed, size));
        }
        for n in 1..=9 {
            Hub::put(
                repos,
                "acme/huge",
                &[(format!("shard-{n}.bin").as_str(), Pattern::new(10 + n, 4 << 20))],
            );
        }
    });
    let Some(site) = site else { return };
    site.start("--upstream $HUB");
    let root = site.login("root", 0);
    let [alice, bob] = ["alice", "bob"].map(|user| site.login(user, 0).job(Pins::Hub2));
    root.ok("hfcache quota set /hf/hub --bytes 32MiB; hfcache managed set --unused-for 1s --evict-above 99");
    root.ok("hfcache pull acme/busy acme/idle");
    let has = |name: &str| root.run(&format!("ls /hf/hub/*--{name}/snapshots/*/model.bin")).status.success();
    let report = || root.json("hfcache space --json");
    let job = alice.start(
        "until test -e end; do head -c 1 $HF_HUB_CACHE/*--busy/snapshots/*/*; sleep 1; done >/dev/null",
    );
    site.settle();
    wait::let_pass(PROTECTION);
    site.settle();
    assert_eq!(report()["next"][0]["repo"], "acme/idle");
    let mut checks = Checks::default();

    checks.run("what cannot fit is refused before its first byte", || {
        bob.ok("mkdir big; echo {} >big/config.json; head -c 36M /dev/urandom >big/model.bin");
        for command in [
            "hf download acme/huge --max-workers 1",
            "hfcache pull acme/huge",
            "hfcache import big --as bob/big",
            "hf upload bob/large big",
        ] {
            bob.refused(command, "needs 36.0 MiB");
        }
        bob.ok(r#"curl -sSf http://127.0.0.1:8610/api/models/bob/large/preupload/main -H 'Content-Type: application/json' \
            -d '{"files": [{"path": "never-sent.bin", "sample": "", "size": 27000000}]}'"#);
        assert!(report()["reasons"]["reserved"].is_null(), "an announcement reserves nothing");
        assert_eq!(site.hub.count("BYTES acme/huge/shard-1.bin"), 0);
        assert!(has("busy") && has("idle"));
        root.ok("hfcache pull acme/huge --include shard-1.bin; hfcache rm acme/huge --yes");
    });
    checks.run("an abandoned download goes before any model", || {
        // As a gateway leaves it when its last client has gone.
        let hash = weights(3, 22)[0].1.sha256();
        root.ok(&format!(
            "curl -sSf http://127.0.0.1:8610/api/models/acme/left; cd /hf/hub/models--acme--left; mkdir -p blobs; \
             head -c 16M /dev/urandom >blobs/{hash}.gateway.incomplete; sync blobs/*"
        ));
        assert_eq!(report()["reasons"]["unfinished"], 16 << 20);
        bob.fetches("acme/next", &weights(4, 12));
        assert!(has("busy") && has("idle") && report()["reasons"]["unfinished"].is_null());
    });
    checks.run("the idle model goes, not the older one that is read", || {
        bob.fetches("acme/new", &weights(5, 14));
        assert!(has("busy") && has("next") && !has("idle"));
    });
    checks.run("users see their share, and what they may read", || {
        alice.ok("head -c 512K /dev/urandom >w.bin; hf upload alice/secret w.bin --private");
        alice.sees("hfcache space", "Your share is 51");
        for command in ["hfcache space", "curl -sSf http://127.0.0.1:8610/space"] {
            alice.sees(command, "is stored once, but the tables and quotas count it for each");
        }
        for command in ["hfcache space --all", "curl -sSf http://127.0.0.1:8610/space.json"] {
            alice.sees(command, "alice/secret");
            let output = bob.ok(command);
            assert!(output.contains("acme/busy") && !output.contains("alice"), "{output}");
        }
    });
    checks.run("status and a metric say what holds the space", || {
        root.ok("hfcache pin acme/next acme/new; hfcache managed set --evict-above 50 --evict-to 40");
        let status = || root.ok("hfcache status || true");
        eventually("status names the pins", || status().contains("26.0 MiB pinned"));
        root.sees("curl -sSf http://127.0.0.1:8610/metrics", "hfcache_eviction_blocked 1");
        root.ok("hfcache unpin acme/next acme/new");
        eventually("it is over", || !has("new") && !status().contains("evicted"));
    });
    alice.ok("touch end");
    assert!(hf::end(job).status.success(), "the job has lost its model");
    checks.finish();
}

#[test]
fn uses_of_all_members_count_and_none_is_asked() {
    require!(Root);
    let repos = tempfile::tempdir().expect("create a directory");
    let published = repos.path().join("repos");
    let names = ["mapped", "ordered", "open", "asked", "idle", "new"];
    for (seed, name) in (1..).zip(names) {
        Hub::put(&published, &format!("acme/{name}"), &weights(seed, 2));
    }
    let hub = Hub::start(&published);
    let mut cluster = Cluster::start_with_gateway("uses", 1, &hub.endpoint());
    let reader = cluster.add_node(&["--light"]);
    cluster.node(reader).json(&["config", "set", "mount.read_only=true"]);
    cluster.configure(reader, &[]);
    let frozen = cluster.add_node(&["--light"]);
    let first = cluster.node(0);
    let ask = |node: usize, name: &str| {
        let path = format!("/-/mounted/acme/{name}/resolve/main/model.bin");
        assert_eq!(http::ask(cluster.node(node).hub(), "HEAD", &path, "", b"").status, 200, "{name}");
    };
    let blob = |name: &str, seed: u64| {
        cluster.path(reader, &format!("hub/models--acme--{name}/blobs/{}", weights(seed, 2)[0].1.sha256()))
    };
    first.json(&["managed", "set", "--unused-for", "1s", "--evict-above", "99"]);
    first.json(&["quota", "set", first.path("hub").to_str().expect("a UTF-8 path"), "--bytes", "11MiB"]);
    names[..4].iter().for_each(|name| ask(0, name));
    first.json(&["warm", "acme/ordered", "--nodes", "all", "--keep"]);
    cluster.node(reader).json(&["warm", "acme/mapped"]);
    let mut mapper = Command::new("python3");
    mapper.args(["-c", MAP]).arg(blob("mapped", 1)).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut mapper = mapper.spawn().expect("start Python");
    let output = BufReader::new(mapper.stdout.take().expect("its output")).lines().next();
    assert_eq!(output.and_then(Result::ok).as_deref(), Some("mapped"));
    let _open = std::fs::File::open(blob("open", 3)).expect("open a blob");
    // So that without renewals, the protection of all others would end before that of the idle model.
    wait::let_pass(Duration::from_secs(3));
    ask(0, "idle");
    // Without `settle`, to see that the workers `keep-warm`, `renew-leases` and `find-mappings` run by themselves.
    eventually("the order is carried out", || {
        first.json(&["warm", "--list"])[0]["nodes"][0]["percent"] == 100
    });
    let next = wait::until("the idle model may go", || {
        ask(reader, "asked");
        let next = first.json(&["space"])["next"].take();
        if next.to_string().contains("acme/idle") { Ok(next) } else { Err(next.to_string()) }
    });
    assert_eq!(next.as_array().map(Vec::len), Some(1), "{next}");

    cluster.node(frozen).pause();
    ask(0, "new");
    cluster.node(frozen).resume();
    for (seed, name) in (1..).zip(names) {
        assert_eq!(xattr::is_stored(&blob(name, seed)), name != "idle", "{name}");
    }
    assert!(mapper.wait().expect("end Python").success());
}

#[test]
fn a_download_that_makes_no_progress_keeps_its_room() {
    let Some(site) = Site::new("reserved", 1, |repos| Hub::put(repos, "acme/slow", &weights(1, 2))) else {
        return;
    };
    site.start("--upstream $HUB");
    let root = site.login("root", 0);
    site.hub.get("/_stall?on=1");
    let pull = root.start("hfcache pull acme/slow");
    eventually("the download has begun", || site.hub.count("STALLED") > 0);
    let ledger = site.machine(0).path("/hf/hub/.locks/eviction.lock");
    let renewals = || -> Vec<serde_json::Value> {
        let names = xattr::list(&ledger).expect("list the records");
        let reservations = names.iter().filter(|name| name.starts_with("trusted.hfcache.claim."));
        let read = |name: &String| {
            serde_json::from_slice::<serde_json::Value>(&xattr::get(&ledger, name).ok()?).ok()
        };
        reservations.filter_map(read).map(|mut record| record["renewed"].take()).collect()
    };
    let first = renewals();
    assert!(!first.is_empty());
    // Without `settle`, to see that the worker `renew-reservations` runs by itself.
    eventually("the reservation is renewed", || renewals().iter().any(|time| !first.contains(time)));
    assert_eq!(
        root.json("hfcache space --json")["reasons"]["reserved"].as_u64().map(|bytes| bytes >> 20),
        Some(2)
    );
    site.hub.get("/_stall?on=0");
    hf::successful_output(&hf::end(pull));
}

#[test]
fn an_upload_that_is_refused_late_says_why_and_leaves_nothing() {
    let Some(site) = Site::new("late-refusal", 1, |_| {}) else { return };
    site.start("");
    let root = site.login("root", 0);
    let alice = site.login("alice", 0).job(Pins::Hub2);
    let random = "cat /dev/urandom";
    let push = |source: &str| format!("{source} | head -c 5M >model.bin; hf upload alice/run model.bin");
    let refused = |source: &str, reason: &str| {
        alice.refused(&format!("export HF_HUB_DISABLE_XET=0; {}", push(source)), reason);
        let parts = || root.json("hfcache space --json")["reasons"]["unfinished"].as_u64();
        eventually("its parts are gone", || parts().unwrap_or(0) == 0);
    };
    root.ok("hfcache quota set /hf/hub --bytes 8MiB");
    refused(random, "HF_HUB_DISABLE_XET=1 avoids that");
    alice.ok(&push(random));
    // The next checkpoint has the same size, so it might be the same file when it is announced.
    refused(random, "413 the shared cache is full: alice/run needs");
    // This one would fit as it is sent, which is compressed.
    refused("seq -f %01000.0f 20000", "413 the shared cache is full: alice/run needs");
    root.ok("hfcache quota set /hf/hub --bytes none; hfcache quota set --uid alice --bytes 8MiB");
    refused(random, "403 Disk quota exceeded");
}

#[test]
fn uploads_to_a_full_cache_outlast_an_outage_of_the_upstream() {
    let site = Site::new("upload-outage", 1, |repos| Hub::put(repos, "acme/idle", &weights(1, 30)));
    let Some(site) = site else { return };
    site.start("--upstream $HUB");
    let root = site.login("root", 0);
    root.ok("hfcache quota set /hf/hub --bytes 32MiB; hfcache managed set --unused-for 1s --evict-above 99");
    root.ok("hfcache pull acme/idle");
    site.hub.get("/_down?kind=status503");
    let pushes = [("alice", 0), ("bob", 1)].map(|(user, without_xet)| {
        let push = format!("HF_HUB_DISABLE_XET={without_xet} python $TESTS/checkpoints.py {user}/run 4 1");
        (user, site.login(user, 0).job(Pins::Hub2).start(&push))
    });
    // Longer than one request waits.
    wait::let_pass(Duration::from_secs(100));
    root.ok("ls /hf/hub/*--idle/snapshots/*/model.bin");
    site.hub.get("/_down");
    for (user, push) in pushes {
        hf::successful_output(&hf::end(push));
        site.login(user, 0).ok(&format!("cmp model.bin /hf/hub/models--{user}--run/snapshots/*/model.bin"));
    }
}
