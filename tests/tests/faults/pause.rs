//! A node stands still or its machine is suspended, and jobs go on.

use hfcache_tests::hf::{self, Hub};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::wait::let_pass;
use hfcache_tests::{Cluster, eventually, require, sys};
use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const WEIGHTS: Pattern = Pattern::new(1, 3 << 20);

/// Opens, lists, reads and faults in a file, past the page cache, until its input ends. It repeats no call.
const READER: &str = "
import hashlib, mmap, os, select, sys
path, digest = sys.argv[1:]
file = open(path, 'rb')
weights = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
print('reading', flush=True)
while not select.select([sys.stdin], [], [], 0.02)[0]:
    weights.madvise(mmap.MADV_DONTNEED)
    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    assert hashlib.sha256(weights).hexdigest() == digest
    assert os.path.basename(path) in os.listdir(os.path.dirname(path))
    assert hashlib.sha256(open(path, 'rb').read()).hexdigest() == digest
";

/// Returns once the program has printed a line.
fn python(program: &str, args: &[&str]) -> Child {
    let mut command = Command::new(hf::system_python());
    command.args(["-c", program]).args(args).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut job = command.spawn().expect("start Python");
    let mut line = String::new();
    BufReader::new(job.stdout.as_mut().expect("a pipe")).read_line(&mut line).expect("read a line");
    assert!(!line.is_empty(), "the job has failed");
    job
}

#[track_caller]
fn ends_well(mut job: Child) {
    let status = job.wait().expect("wait for the job");
    assert!(status.success(), "{status}");
}

/// A gateway and a light member. The cache has `acme/model`; returns the path of its weights in each mount.
fn with_model(name: &str, repos: &std::path::Path) -> (Hub, Cluster, String) {
    Hub::put(repos, "acme/model", &[("model.safetensors", WEIGHTS)]);
    let hub = Hub::start(repos);
    let mut cluster = Cluster::start_with_gateway(name, 1, &hub.endpoint());
    cluster.add_node(&["--light"]);
    cluster.node(0).call_ok(&["pull", "acme/model", "--mount", &cluster.node(0).mount().to_string_lossy()]);
    let commit = fs::read_to_string(cluster.path(0, "hub/models--acme--model/refs/main")).expect("read");
    (hub, cluster, format!("models--acme--model/snapshots/{commit}/model.safetensors"))
}

#[test]
fn reads_of_a_cached_model_outlast_a_pause() {
    require!(Root);
    let repos = tempfile::tempdir().expect("create a directory");
    let (_hub, mut cluster, weights) = with_model("pause", &repos.path().join("repos"));
    let nodes = [1, cluster.add_node(&["--light"]), cluster.add_node(&["--no-storage"])];
    cluster.node_mut(1).run_as_on_linux_5_10();
    let mut jobs = Vec::new();
    for node in nodes {
        for dir in ["hub", "hub/.uid-0"] {
            let path = cluster.path(node, dir).join(&weights);
            jobs.push(python(READER, &[&path.to_string_lossy(), &WEIGHTS.sha256()]));
        }
    }
    // The first is longer than a session, and the second is longer than all timeouts.
    for (round, seconds) in [(1, 15), (2, 40)] {
        nodes.iter().for_each(|node| cluster.node(*node).pause());
        let_pass(Duration::from_secs(seconds));
        nodes.iter().for_each(|node| cluster.node(*node).resume());
        for node in nodes.map(|node| cluster.node(node)) {
            eventually("it has lost its session", || node.log_text().matches("restarting").count() >= round);
        }
        cluster.wait_healthy();
    }
    jobs.into_iter().for_each(ends_well);
}

fn state(job: &Child) -> char {
    let stat = fs::read_to_string(format!("/proc/{}/stat", job.id())).expect("read the state");
    stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next()).expect("a state")
}

/// The kernel can freeze a process that has stopped, but none that waits for FUSE.
#[test]
fn jobs_leave_the_mount_before_a_suspend_and_go_on_after_it() {
    require!(Root);
    let repos = tempfile::tempdir().expect("create a directory");
    let (hub, mut cluster, weights) = with_model("suspend", &repos.path().join("repos"));
    let gateway = cluster.add_node(&["--no-storage"]);
    let upstream = hub.endpoint();
    for (node, setting) in [(gateway, format!("hub.upstream={upstream}")), (0, "hub.upstream=\"\"".into())] {
        cluster.node(node).set(&setting);
        cluster.node_mut(node).switch_to(None);
    }
    cluster.wait_healthy();
    eventually("the model is evicted", || {
        cluster.node(0).tell(&["evict", "--unused-for", "1s", "--yes"]);
        cluster.node(0).tell(&["ls", "--quiet"]).1.is_empty()
    });
    cluster.node_mut(gateway).stop();
    let path = cluster.path(1, "hub").join(weights);
    let waits = "import hashlib, sys; print(flush=True); assert hashlib.sha256(open(sys.argv[1], 'rb').read()).hexdigest() == sys.argv[2]";
    let [job, paused] = [(); 2].map(|()| python(waits, &[&path.to_string_lossy(), &WEIGHTS.sha256()]));
    let is_waiting = |job: &Child| {
        fs::read_to_string(format!("/proc/{}/stack", job.id())).is_ok_and(|stack| stack.contains("fuse_"))
    };
    eventually("both wait for the download", || is_waiting(&job) && is_waiting(&paused));
    sys::kill(paused.id(), libc::SIGSTOP).expect("pause a job");

    let stopped = cluster.node(1).call_ok(&["prepare-suspend", "--data", &cluster.node(1).data_arg()]);
    assert_eq!(stopped, job.id().to_string(), "what somebody else has paused stays so");
    assert_eq!([state(&job), state(&paused)], ['T'; 2]);

    cluster.node_mut(gateway).start();
    for job in [job, paused] {
        sys::kill(job.id(), libc::SIGCONT).expect("continue a job");
        ends_well(job);
    }
}
