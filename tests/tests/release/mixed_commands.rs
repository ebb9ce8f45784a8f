//! During a rolling upgrade, a command may meet a node of the other release. What jobs and the upgrade need works.
//! The other commands change nothing, and say what to do.

use crate::released::put_repository;
use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Checks, Cluster, Lab, Node, binary, require};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

const ADVICE: &str = "Finish the upgrade of this machine";
const MODEL: [(&str, Pattern); 2] =
    [("model.safetensors", Pattern::new(1, 100_000)), ("config.json", Pattern::new(2, 300))];
const USER: u32 = 1001;

/// Runs a script in which `hfcache` is this program, and `$MOUNT` the mount of the node.
fn run(program: &Path, node: &Node, uid: u32, script: &str) -> (bool, String) {
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={uid}"), format!("--regid={uid}")]).args(["--clear-groups", "sh", "-ec"]);
    command.arg(format!(r#"hfcache() {{ "$PROGRAM" "$@" --mount "$MOUNT"; }}; {script}"#));
    command.env_clear().env("PATH", "/usr/bin:/bin").env("HF_HUB_OFFLINE", "1");
    command.env("PROGRAM", program).env("MOUNT", node.mount());
    let output = hf::end(hf::start(command));
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// The names, permissions and sizes in all repositories.
fn contents(node: &Node) -> String {
    let list = r#"find "$MOUNT"/hub/models--* -printf '%p %m %g %s\n' | sort"#;
    run(binary::hfcache(), node, 0, list).1
}

fn assert_refused(program: &Path, node: &Node, uid: u32, script: &str) {
    let before = contents(node);
    let (is_ok, output) = run(program, node, uid, script);
    assert!(!is_ok && output.contains(ADVICE), "{output}");
    assert_eq!(contents(node), before);
}

fn meet(checks: &mut Checks, who: &str, program: &Path, node: &Node, dir: &Path) {
    let dir = dir.display();
    let slurm = format!(
        "hfcache env --slurm >{dir}/slurm; SLURM_SCRIPT_CONTEXT=prolog_task sh {dir}/slurm | grep HF_ENDPOINT=http"
    );
    let working = [
        (USER, r#"eval "$(hfcache env)"; test -d "$HF_HUB_CACHE/models--acme--model""#),
        (USER, "hfcache env --shell slurm"),
        (0, &slurm),
        (USER, "hfcache status --wait 5m"),
        (USER, "hfcache ls | grep acme/model"),
        (USER, "hfcache ls acme/model@main"),
        (USER, "hfcache folder acme/model"),
        (0, "hfcache pin acme/pinned"),
        (0, "hfcache status --wait 5m"),
        (0, "hfcache managed status"),
        (0, "hfcache verify"),
        (0, "hfcache config check --file-only"),
        (0, "hfcache node hold; hfcache node hold --release"),
    ];
    for (uid, script) in working {
        checks.run(&format!("{who}: {script}"), || {
            let (is_ok, output) = run(program, node, uid, script);
            assert!(is_ok, "{output}");
        });
    }
    let mut refused = vec![
        (0, "hfcache rm acme/model --yes".to_owned()),
        (0, "hfcache evict --unused-for 1s --yes".into()),
        (0, format!("hfcache import {dir}/cache")),
        (0, format!("hfcache import {dir}/repos/acme/model --as lab/model --in-place")),
        (0, format!("hfcache bundle import {dir}/bundle --unsigned")),
        (0, format!("hfcache bundle create --backup -o {dir}/backup")),
        (0, "hfcache share repo acme/model --group 7".into()),
        (0, "hfcache unpin acme/pinned".into()),
    ];
    if program == binary::hfcache() {
        refused.extend([(0, "hfcache warm acme/model".into()), (USER, "hfcache wanted".into())]);
    }
    for (uid, script) in refused {
        checks.run(&format!("{who}: {script}"), || assert_refused(program, node, uid, &script));
    }
}

#[test]
#[ignore = "daily upgrades: needs the released program"]
fn a_command_of_the_other_release_works_or_says_what_to_do() {
    require!(Root);
    let Some(release) = binary::previous() else { return };
    let lab = Arc::new(Lab::new("mixed-commands"));
    let (dir, repos) = (lab.dir("site"), lab.dir("site").join("repos"));
    let names = ["acme/model", "acme/pinned"];
    names.iter().for_each(|name| Hub::put(&repos, name, &MODEL));
    let hub = Hub::start(&repos);
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_with(Some(release.clone()));
    cluster.add_node(&["--managed", "--upstream", &hub.endpoint()]);
    cluster.grow_to(2);
    for name in names {
        let job = hf::job(cluster.node(0), &lab.dir("home"), Pins::Hub2, "fetch.py", &[name]);
        hf::check_snapshot(&hf::json(job), &MODEL);
    }
    let [cache, bundle] = ["cache", "bundle"].map(|name| dir.join(name).display().to_string());
    put_repository(Path::new(&cache), "model", b"weights");
    cluster.node(0).call_ok(&["bundle", "create", "org/model", "--cache", &cache, "-o", &bundle]);
    // Users may not be able to reach the place where it was built.
    let old = dir.join("hfcache");
    fs::copy(release, &old).expect("copy the program");
    cluster.node_mut(1).switch_to(None);
    cluster.wait_healthy();
    cluster.settle();

    let mut checks = Checks::default();
    meet(&mut checks, "new command", binary::hfcache(), cluster.node(0), &dir);
    meet(&mut checks, "old command", &old, cluster.node(1), &dir);
    checks.run("an import into a cache that is not managed", || {
        cluster.node(0).json(&["managed", "off"]);
        let import = format!("hfcache import {}/acme/model --as lab/model", repos.display());
        assert_refused(binary::hfcache(), cluster.node(0), 0, &import);
    });
    checks.finish();
}
