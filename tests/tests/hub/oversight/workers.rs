//! Whoever has the path of a job's cache has its lock file.

use super::{FUNCTIONS, LOCK, PROLOG, job, move_main, site};
use hfcache_tests::hf::Pins;
use hfcache_tests::site::{Login, Site};

const LOAD: &str = "load acme/good model.safetensors";

/// Alice has a lock file on the first machine, and `main` has moved since. Also returns the new commit.
fn locked_site(name: &str) -> Option<(Site, String)> {
    let site = site(name, 2)?;
    let old = move_main(&site, "old");
    let new = move_main(&site, "new");
    site.login("alice", 0).ok(&format!("echo acme/good@main {old} >models.lock"));
    Some((site, new))
}

fn plain(site: &Site, machine: usize) -> Login<'_> {
    site.login("alice", machine).using(Pins::Hub2).after(FUNCTIONS)
}

#[test]
fn a_worker_with_a_part_of_the_variables_loads_the_locked_commit() {
    let Some((site, new)) = locked_site("lock-workers") else { return };
    let locked = plain(&site, 0).after(LOCK);
    // The node of the second machine has never seen this lock file, and cannot see these variables.
    let late = |names: &str, repo: &str, revision: &str| {
        let variables = locked.ok(&format!("env | grep -E '^({names})='"));
        format!(
            r#"python -c '
import os, sys
os.environ.update(line.split("=", 1) for line in sys.argv[1].splitlines())
from huggingface_hub import hf_hub_download
print(open(hf_hub_download("{repo}", "model.safetensors", revision="{revision}")).readline().strip())' '{variables}'"#
        )
    };
    let worker = plain(&site, 1);
    site.login("root", 0).ok("hfcache pull copycat/evil");
    for names in ["HF_[A-Z_]*", "HF_HUB_CACHE"] {
        let worker =
            if names == "HF_HUB_CACHE" { worker.after("export HF_HUB_OFFLINE=1") } else { worker.clone() };
        assert_eq!(worker.ok(&late(names, "acme/good", "main")), "old", "{names}");
        worker.refused(&late(names, "acme/good", &new), "Error");
        worker.refused(&late(names, "copycat/evil", "main"), "Error");
    }
    // This worker asks an endpoint that knows nothing of the lock.
    job(&site, "alice", 1).refused(&late("HF_HUB_CACHE", "acme/good", "main"), "Error");

    // Apptainer with `--cleanenv`, and a step of `srun --export=NONE`.
    let batch = plain(&site, 0).after("export SLURM_JOB_ID=7").after(PROLOG).after(LOCK);
    let exports =
        |pattern: &str| batch.ok(&format!("export -p | sed -nE 's/^export {pattern}/export \\1/p'"));
    assert_eq!(plain(&site, 0).after(&exports("APPTAINERENV_(.*)")).ok(LOAD), "old");
    assert_eq!(plain(&site, 1).after(&exports("(SLURM_.*)")).after(PROLOG).ok(LOAD), "old");
    let with_own_cache = plain(&site, 1).after(&exports("(SLURM_.*)")).after("export HF_HUB_CACHE=$HOME/own");
    assert_eq!(with_own_cache.after(PROLOG).ok(LOAD), "old");
    assert_eq!(plain(&site, 1).after("export SLURM_JOB_ID=8").after(PROLOG).ok(LOAD), "new");
}

#[test]
#[ignore = "daily clients: needs Ray"]
fn workers_of_ray_load_the_locked_commit() {
    let Some((site, _)) = locked_site("lock-ray") else { return };
    let head = site.machine(0).address();
    let ray = |machine| {
        let login = site
            .login("alice", machine)
            .using(Pins::Ray)
            .after("export RAY_USAGE_STATS_ENABLED=0 RAY_AUTH_MODE=token RAY_AUTH_TOKEN=test");
        let address = site.machine(machine).address();
        login.after(&format!(
            "start() {{ ray start --node-ip-address {address} --num-cpus 1 --object-store-memory 100000000 \"$@\" >ray.log 2>&1 </dev/null; }}"
        ))
    };
    ray(0).ok("start --head --include-dashboard false --temp-dir $HOME/ray || { cat ray.log; false; }");
    ray(1).ok(&format!(
        r#"start --address {head}:6379 --resources '{{"far": 2}}' || {{ cat ray.log; false; }}"#
    ));
    let run = format!("python $TESTS/tools/ray_user.py {head}:6379");
    assert_eq!(ray(0).after(LOCK).ok(&run), "old old");
    assert_eq!(ray(0).after("eval \"$(hfcache env)\"").ok(&run), "new new");
}
