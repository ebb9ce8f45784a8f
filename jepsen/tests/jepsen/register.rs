//! Names are linearizable across three nodes while nodes are killed, frozen and disconnected.

use hfcache_jepsen::history::{Ask, Operation, Outcome, write_edn};
use hfcache_jepsen::random;
use hfcache_jepsen::register::Run;
use hfcache_jepsen::{check, nemesis, register};
use hfcache_tests::SeededRng;
use hfcache_tests::{binary, measure};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

const NODES: usize = 3;
const KEEPER: &str = env!("CARGO_BIN_EXE_hfcache-jepsen-keeper");
const CLIENTS_PER_NODE: usize = 5;

fn keep(operations: &[Operation]) -> PathBuf {
    let dir = binary::target_dirs().0.join("hfcache-tests");
    std::fs::create_dir_all(&dir).expect("create a directory for histories");
    let path = dir.join("register.edn");
    write_edn(operations, &path).expect("write the history");
    path
}

#[test]
fn names_are_linearizable_under_faults() {
    let random = random::from_environment();
    let mut cluster = nemesis::cluster("jepsen", NODES);
    let nodes = cluster.len();
    let run = Run::default();
    let restarts: Vec<AtomicU64> = (0..nodes).map(|_| AtomicU64::new(0)).collect();
    std::fs::create_dir(cluster.path(0, "registers")).expect("create the registers' directory");
    let dirs: Vec<PathBuf> = (0..nodes).map(|n| cluster.path(n, "registers")).collect();
    for key in 0..register::KEYS {
        let value = run.values.fetch_add(1, Ordering::Relaxed);
        let outcome = run.history.record(0, key, Ask::Write(value), || register::write(&dirs[0], key, value));
        assert_eq!(outcome, Outcome::Ok(value), "create register {key}");
    }
    let mut clients: Vec<Box<dyn FnOnce() + Send>> = Vec::new();
    for client in 0..nodes * CLIENTS_PER_NODE {
        let run = &run;
        let dir = &dirs[client % nodes];
        let restarts = &restarts[client % nodes];
        let random = SeededRng::seeded(random.below(1 << 30) as u64);
        clients.push(Box::new(move || register::client(client, dir, run, restarts, random)));
    }
    let struck = nemesis::with_faults(&mut cluster, KEEPER, &restarts, &random, &run.stop, clients);
    cluster.wait_healthy();
    // Everything is repaired, so all nodes must return the same value.
    for key in 0..register::KEYS {
        let seen: Vec<Outcome> = (0..nodes)
            .map(|n| {
                run.history.record(n, key, Ask::Read, || {
                    register::read(&dirs[n], key).map_or(Outcome::Fail, Outcome::Ok)
                })
            })
            .collect();
        assert!(
            matches!(seen[0], Outcome::Ok(_)) && seen.iter().all(|s| *s == seen[0]),
            "register {key}: {seen:?}"
        );
    }
    let operations = run.history.operations();
    let kept = keep(&operations);
    let count = |wanted: fn(&Operation) -> bool| operations.iter().filter(|o| wanted(o)).count();
    let reads = count(|o| o.ask == Ask::Read && matches!(o.outcome, Outcome::Ok(_)));
    let writes = count(|o| o.ask != Ask::Read && matches!(o.outcome, Outcome::Ok(_)));
    let unknown = count(|o| o.outcome == Outcome::Info);
    println!(
        "  {reads} reads and {writes} writes succeeded, {unknown} writes unknown, of {}; {struck:?}; {}",
        operations.len(),
        kept.display()
    );
    measure::record("jepsen", "operations of the register history", operations.len() as f64, "");

    // The second check implies the first, but the first gives clearer errors.
    if let Some(reason) = check::acknowledged(&operations) {
        panic!("an acknowledged write was missed: {reason}; the history is in {}", kept.display());
    }
    if let Some(reason) = check::linearizable(&operations) {
        panic!("not linearizable: {reason}; the history is in {}", kept.display());
    }
    // With fewer operations, a run proves nothing.
    assert!(reads > 500 && writes > 200, "too few operations: {reads} reads, {writes} writes");
}
