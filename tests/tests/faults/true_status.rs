//! Whatever the fault is: where a job fails or stalls, `status` is not HEALTHY, and names the cause.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::wait::let_pass;
use hfcache_tests::{Cluster, require};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// The longest pause that docs/limits.md allows, with some time for the job itself.
const PAUSE: Duration = Duration::from_secs(15);
const LIGHT: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Cut(usize),
    Frozen(&'static [usize]),
    /// The first node has wrong routes to the others.
    Routes(usize, &'static [usize]),
}

impl Fault {
    fn set(self, cluster: &Cluster, is_on: bool) {
        let ip = |node: usize| cluster.node(node).addr().ip();
        match (self, is_on) {
            (Self::Cut(node), true) => cluster.cut(node),
            (Self::Cut(node), false) => cluster.heal(node),
            (Self::Frozen(nodes), true) => nodes.iter().for_each(|node| cluster.node(*node).pause()),
            (Self::Frozen(nodes), false) => nodes.iter().for_each(|node| cluster.node(*node).resume()),
            (Self::Routes(from, to), _) => {
                to.iter().for_each(|to| cluster.network().misroute(ip(from), ip(*to), is_on));
            }
        }
    }

    fn freezes(self, node: usize) -> bool {
        matches!(self, Self::Frozen(nodes) if nodes.contains(&node))
    }
}

/// Reads a file of which no node has a copy, and saves another one.
fn start_job(cluster: &Cluster, node: usize, round: usize) -> Child {
    let mut job = Command::new("dd");
    job.arg(format!("if={}", cluster.path(node, &format!("in-{round}")).display()));
    job.arg(format!("of={}", cluster.path(node, &format!("out-{round}-{node}")).display()));
    job.args(["bs=1M", "conv=fsync"]).stderr(Stdio::null()).spawn().expect("start a job")
}

#[test]
fn healthy_means_that_jobs_work() {
    require!(Namespaces);
    let mut cluster = Cluster::start_in_namespaces("true-status", 3);
    cluster.add_node(&["--light"]);
    let faults = [
        Fault::Cut(LIGHT),
        Fault::Cut(2),
        Fault::Frozen(&[0, 1]),
        Fault::Routes(LIGHT, &[0, 2]),
        Fault::Routes(1, &[0, 2]),
    ];
    for (round, fault) in faults.into_iter().enumerate() {
        Pattern::new(round as u64, 3 << 20).write(&cluster.path(0, &format!("in-{round}"))).expect("write");
        cluster.wait_healthy();
        fault.set(&cluster, true);
        let nodes = (0..=LIGHT).filter(|node| !fault.freezes(*node));
        let mut jobs = Vec::from_iter(nodes.map(|node| (node, start_job(&cluster, node, round))));
        let_pass(PAUSE);
        let mut suffering = Vec::new();
        for (node, job) in &mut jobs {
            if !job.try_wait().expect("look at a job").is_some_and(|end| end.success()) {
                let (code, out, err) = cluster.node(*node).tell(&["status"]);
                let said = out + &err;
                let names_cause =
                    ["unreachable", "responds", "quorum"].iter().any(|word| said.contains(word));
                assert!(code != Some(0) && names_cause, "{fault:?} on node {node}: {said}");
                suffering.push(*node);
            }
        }
        assert!(!suffering.is_empty(), "{fault:?} has harmed no job, so it tests nothing");
        fault.set(&cluster, false);
        for (_, job) in &mut jobs {
            job.wait().expect("wait for a job");
        }
        cluster.wait_healthy();
    }
}
