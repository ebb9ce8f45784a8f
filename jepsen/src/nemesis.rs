//! Injects one fault at a time and repairs it.

use hfcache_tests::SeededRng;
use hfcache_tests::netns::{self, Network};
use hfcache_tests::{Cluster, Held, Lab, Need};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Upper limit of `HFCACHE_JEPSEN_SECONDS`.
const SPAN_MAX: Duration = Duration::from_secs(3_600);
/// For everything else in a test. After that, it counts as hanging.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Shortest outage, in milliseconds.
const OUTAGE_MIN: f64 = 300.0;
/// Longest short outage: longer than an election.
const OUTAGE_SHORT: f64 = 2_800.0;
/// A node that was away for this long may have lost its session. After [`OUTAGE_LOST`] it certainly has.
const OUTAGE_LOSES: Duration = Duration::from_secs(7);
/// Time for a node to notice that it lost its session.
const SESSION_LOSS_DELAY: Duration = Duration::from_secs(3);
/// Shortest long outage: longer than a session lasts.
const OUTAGE_LOST: f64 = 12_000.0;
/// Longest outage.
const OUTAGE_MAX: f64 = 40_000.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// SIGKILL, then a restart.
    Kill,
    /// SIGSTOP, then SIGCONT.
    Pause,
    /// SIGSTOP and SIGCONT in turns, each pause shorter than a read lease: the node continues with its old
    /// state, while the others have moved on.
    Stutter,
    /// Disconnected, then reconnected.
    Cut,
    /// All nodes are disconnected at once, as when a switch restarts.
    Switch,
}

impl Fault {
    /// All faults that are possible here. Disconnecting nodes needs network namespaces.
    pub fn possible() -> Vec<Self> {
        let mut all = vec![Self::Kill, Self::Pause, Self::Stutter];
        if netns::missing().is_none() {
            all.extend([Self::Cut, Self::Switch]);
        }
        all
    }

    fn inject(self, cluster: &mut Cluster, node: usize) {
        match self {
            Self::Kill => cluster.node_mut(node).kill(),
            Self::Pause | Self::Stutter => cluster.node(node).pause(),
            Self::Cut => cluster.cut(node),
            Self::Switch => (0..cluster.len()).for_each(|node| cluster.cut(node)),
        }
    }

    fn undo(self, cluster: &mut Cluster, node: usize) {
        match self {
            Self::Kill => cluster.node_mut(node).start(),
            Self::Pause | Self::Stutter => cluster.node(node).resume(),
            Self::Cut => cluster.heal(node),
            Self::Switch => (0..cluster.len()).for_each(|node| cluster.heal(node)),
        }
    }

    /// Keeps the fault going for `outage`.
    fn last(self, cluster: &Cluster, node: usize, outage: Duration, random: &SeededRng) {
        let start = Instant::now();
        while self == Self::Stutter && start.elapsed() < outage {
            thread::sleep(Duration::from_millis(5 + random.below(60) as u64));
            cluster.node(node).resume();
            thread::sleep(Duration::from_millis(5 + random.below(30) as u64));
            cluster.node(node).pause();
        }
        thread::sleep(outage.saturating_sub(start.elapsed()));
    }
}

impl Fault {
    /// Whether programs on a node keep what they hold during such a fault. While all nodes are disconnected,
    /// none can be declared dead.
    fn spares(self, outage: Duration) -> bool {
        match self {
            Self::Kill => false,
            Self::Pause | Self::Cut => outage < OUTAGE_LOSES,
            Self::Stutter | Self::Switch => true,
        }
    }
}

/// A random duration between two limits in milliseconds. Every order of magnitude is equally likely.
fn between(from: f64, to: f64, random: &SeededRng) -> Duration {
    let part = random.below(1_000) as f64 / 1_000.0;
    Duration::from_millis((from * (to / from).powf(part)) as u64)
}

/// How often each fault was injected into a leader (`true`) or another node.
pub type InjectedFault = BTreeMap<(Fault, bool), usize>;

/// How long to inject faults; zero: one round of all faults.
fn span() -> Duration {
    let seconds = std::env::var("HFCACHE_JEPSEN_SECONDS").ok().and_then(|s| s.parse().ok());
    Duration::from_secs(seconds.unwrap_or(0)).min(SPAN_MAX)
}

/// A cluster whose nodes can be disconnected, if possible. With `HFCACHE_LIGHT`, it also has two light
/// members.
pub fn cluster(name: &str, nodes: usize) -> Cluster {
    let lab = Arc::new(Lab::with_timeout(name, span() + TIMEOUT));
    let network = Need::Namespaces.is_met().then(|| Network::new("c"));
    let mut cluster = Cluster::empty(&lab, "", network);
    cluster.grow_to(nodes);
    for _ in (0..2).filter(|_| hfcache_tests::cluster::is_light_run()) {
        cluster.add_node(&["--light"]);
    }
    cluster
}

/// Runs clients while injecting faults for `HFCACHE_JEPSEN_SECONDS`, or for one round of all faults. Then
/// stops the clients, even on failure. `keeper` is a program that holds files on every node meanwhile, see
/// [`Held`].
pub fn with_faults<'a>(
    cluster: &mut Cluster,
    keeper: &str,
    restarts: &[AtomicU64],
    random: &SeededRng,
    stop: &AtomicBool,
    clients: Vec<Box<dyn FnOnce() + Send + 'a>>,
) -> InjectedFault {
    let struck = thread::scope(|scope| {
        for client in clients {
            scope.spawn(client);
        }
        let struck =
            catch_unwind(AssertUnwindSafe(|| inject_faults(cluster, keeper, restarts, span(), random)));
        stop.store(true, Ordering::Relaxed);
        struck
    });
    let struck = struck.unwrap_or_else(|panic| resume_unwind(panic));
    // A run without faults proves nothing.
    for fault in Fault::possible() {
        assert!(struck.contains_key(&(fault, true)) && struck.contains_key(&(fault, false)), "{struck:?}");
    }
    struck
}

/// Injects faults for at least `span`: each possible one at least once into a leader and once into another
/// node. Returns how often each was injected. Everything is repaired at the end. A node's value in `restarts`
/// is odd while the node is down or may be starting over.
fn inject_faults(
    cluster: &mut Cluster,
    keeper: &str,
    restarts: &[AtomicU64],
    span: Duration,
    random: &SeededRng,
) -> InjectedFault {
    let mut held = Held::start(keeper, cluster);
    let mut done = InjectedFault::new();
    let mut plan: Vec<(Fault, bool)> =
        Fault::possible().into_iter().flat_map(|f| [(f, true), (f, false)]).collect();
    // More of these: a strict check needs nodes that lag slightly behind others, which happens only by
    // chance.
    plan.extend([(Fault::Stutter, true), (Fault::Stutter, false)]);
    // Short runs have one long outage, of a leader or of all nodes.
    let mut long = Fault::possible();
    long.retain(|fault| !matches!(fault, Fault::Kill | Fault::Stutter));
    let long = *random.pick(&long);
    let start = Instant::now();
    while start.elapsed() < span || !plan.is_empty() {
        let next = if plan.is_empty() {
            (*random.pick(&Fault::possible()), random.below(2) == 0)
        } else {
            plan.swap_remove(random.below(plan.len()))
        };
        let leader = cluster.leader();
        let others: Vec<usize> = (0..cluster.len()).filter(|n| *n != leader).collect();
        let victim = if next.1 { leader } else { *random.pick(&others) };
        let outage = match next {
            (Fault::Stutter, _) => between(OUTAGE_MIN, OUTAGE_SHORT, random),
            _ if !span.is_zero() => between(OUTAGE_MIN, OUTAGE_MAX, random),
            (fault, true) if fault == long => between(OUTAGE_LOST, OUTAGE_MAX, random),
            _ => between(OUTAGE_MIN, OUTAGE_SHORT, random),
        };
        println!(
            "  {:5.1} s: {:?} node {victim}{} for {outage:?}",
            start.elapsed().as_secs_f64(),
            next.0,
            if next.1 { ", the leader," } else { "" }
        );
        let spared = next.0.spares(outage);
        let count_restart = || {
            if !spared {
                restarts[victim].fetch_add(1, Ordering::SeqCst);
            }
        };
        count_restart();
        next.0.inject(cluster, victim);
        next.0.last(cluster, victim, outage, random);
        next.0.undo(cluster, victim);
        if !spared && next.0 != Fault::Kill {
            // It notices that its session has expired, and starts over.
            thread::sleep(SESSION_LOSS_DELAY);
            cluster.wait_healthy();
        }
        count_restart();
        *done.entry(next).or_default() += 1;
        for node in 0..cluster.len() {
            if node == victim && !spared {
                held.renew(cluster, node);
            } else {
                held.check(cluster, node, (node + 1) % cluster.len());
            }
        }
        thread::sleep(Duration::from_millis(random.below(1_200) as u64));
    }
    done
}
