//! The sample of a managed cache with both kinds of import, a lock file for them, a bundle and a backup.

use super::{NODES, import_elsewhere, mounted, outside, version_of, weights};
use crate::released::{COMMIT, put_repository};
use hfcache_tests::netns::Network;
use hfcache_tests::{Cluster, Node};
use serde_json::{Value, json};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::process::{Command, Output};

/// An import records the path of its source, so that path is the same on every machine.
pub(super) const SITE: &str = "/var/tmp/hfcache-sample";
pub(super) const TEAM: u32 = 62001;
pub(super) const OTHERS: u32 = 62002;
/// The cluster version since which an import makes a mirror instead of links.
const MIRROR: u8 = 15;
const JOB: &str = "4712";
const LOCK_FILE: &str = "models.lock";

/// A folder of the site, which becomes a repository.
struct Folder {
    tree: &'static str,
    name: &'static str,
    seed: u64,
    is_for_team: bool,
}

const FOLDERS: [Folder; 5] = [
    Folder { tree: "moved", name: "lab/open", seed: 11, is_for_team: false },
    Folder { tree: "moved", name: "lab/closed", seed: 12, is_for_team: true },
    Folder { tree: "in-place", name: "site/loaded", seed: 13, is_for_team: false },
    Folder { tree: "in-place", name: "site/untouched", seed: 14, is_for_team: false },
    Folder { tree: "in-place", name: "site/closed", seed: 15, is_for_team: true },
];

impl Folder {
    fn files(&self) -> [(&'static str, Vec<u8>); 3] {
        [
            ("config.json", json!({ "name": self.name }).to_string().into_bytes()),
            ("model.safetensors", weights(self.seed)),
            ("notes/README.md", format!("About {}.\n", self.name).into_bytes()),
        ]
    }

    fn source(&self) -> String {
        format!("{SITE}/{}/{}", self.tree, self.name)
    }

    fn write(&self) {
        let dir = self.source();
        fs::create_dir_all(format!("{dir}/notes")).expect("create a folder");
        for (name, content) in self.files() {
            fs::write(format!("{dir}/{name}"), content).expect("write a file");
        }
        if self.is_for_team {
            chown(&dir, None, Some(TEAM)).expect("chown");
            fs::set_permissions(&dir, Permissions::from_mode(0o750)).expect("chmod");
        }
    }

    /// Compares each file below these directories of the mount, as a member of the team and as somebody else.
    fn check(&self, node: &Node, dirs: &[String]) {
        for dir in dirs {
            for (name, content) in self.files() {
                let path = mounted(node, &format!("{dir}/{name}"));
                let read = read_as(node, TEAM, &path, &json!({}));
                assert!(read.stdout == content, "{path}: {}", String::from_utf8_lossy(&read.stderr));
                let by_others = read_as(node, OTHERS, &path, &json!({})).stdout;
                assert!(by_others == if self.is_for_team { Vec::new() } else { content }, "{path}");
            }
        }
    }

    fn by_name(&self) -> String {
        format!("hub/.by-name/{}", self.name)
    }
}

/// The trees of the site, which only one test has at a time.
pub(super) struct Site {
    _turn: File,
}

impl Site {
    pub(super) fn take() -> Self {
        let turn = File::create(format!("{SITE}.lock")).expect("create the lock");
        turn.lock().expect("wait for the lock");
        // A test that was killed has left it behind.
        drop(fs::remove_dir_all(SITE));
        fs::create_dir(SITE).expect("create the site");
        Self { _turn: turn }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(SITE));
    }
}

pub(super) fn copy(from: &str, to: &str) {
    assert!(Command::new("cp").args(["-a", from, to]).status().expect("run cp").success());
}

pub(super) fn read_as(node: &Node, group: u32, path: &str, variables: &Value) -> Output {
    let mut cat = node.program(Path::new("setpriv"));
    cat.args([&format!("--reuid={group}"), &format!("--regid={group}"), "--clear-groups", "cat", path]);
    for (name, value) in variables.as_object().expect("variables") {
        cat.envs(value.as_str().map(|value| (name, value)));
    }
    cat.output().expect("run cat")
}

fn weights_of(node: &Node, folder: &Folder, variables: &Value) -> Vec<u8> {
    read_as(node, TEAM, &mounted(node, &format!("{}/model.safetensors", folder.by_name())), variables).stdout
}

/// Where the link for an old path leads, from the top of the mount. The sample was mounted elsewhere when it was made.
fn behind_link(node: &Node, old_path: &str) -> String {
    let target = fs::read_link(node.path(&format!("imported{old_path}"))).expect("read the link");
    let target = target.display().to_string();
    target.split_once("/mnt/").expect("a path in the mount").1.to_owned()
}

pub(super) fn store(cluster: &mut Cluster) -> Value {
    let _site = Site::take();
    let old = cluster.node(0);
    FOLDERS.iter().for_each(Folder::write);
    put_repository(Path::new(&format!("{SITE}/moved/cache")), "model", &weights(16));
    old.json(&["managed", "set", "--keep-usage", "3650d"]);
    old.json(&["import", &format!("{SITE}/moved")]);
    old.json(&["import", &format!("{SITE}/in-place"), "--in-place"]);
    for folder in [&FOLDERS[0], &FOLDERS[2]] {
        assert!(weights_of(cluster.node(1), folder, &json!({ "SLURM_JOB_ID": JOB })) == weights(folder.seed));
    }
    let lock_file = old.call_ok(&["usage", "--job", JOB, "--lock", "--data", &old.data_arg()]);
    fs::write(outside(cluster, LOCK_FILE), lock_file + "\n").expect("write the lock file");
    old.json(&["bundle", "create", "org/model", "-o", &outside(cluster, "bundle")]);
    old.json(&["bundle", "create", "--backup", "-o", &outside(cluster, "backup")]);
    copy(&format!("{SITE}/in-place"), &outside(cluster, "in-place"));
    json!({ "has_mirror": version_of(cluster) >= MIRROR })
}

/// Only the tree that was imported in place still exists.
pub(super) fn check(cluster: &mut Cluster, facts: &Value) {
    let _site = Site::take();
    copy(&outside(cluster, "in-place"), SITE);
    cluster.start_all();
    let cached = format!("models--org--model/snapshots/{COMMIT}/model.gguf");
    for node in (0..NODES).map(|node| cluster.node(node)) {
        let instead_of = |old_path: &str| {
            if facts["has_mirror"] == true {
                format!("imported{old_path}")
            } else {
                behind_link(node, old_path)
            }
        };
        for folder in &FOLDERS {
            folder.check(node, &[folder.by_name(), instead_of(&folder.source())]);
        }
        let repo = instead_of(&format!("{SITE}/moved/cache/models--org--model"));
        assert!(facts["has_mirror"] == true || repo == "hub/models--org--model", "{repo}");
        for path in [format!("hub/{cached}"), format!("{repo}/snapshots/{COMMIT}/model.gguf")] {
            assert!(fs::read(node.path(&path)).expect("read the import") == weights(16), "{path}");
        }
        let locked = node.json(&["env", "--lock", &outside(cluster, LOCK_FILE)]);
        for folder in [&FOLDERS[0], &FOLDERS[2]] {
            assert!(weights_of(node, folder, &locked) == weights(folder.seed), "{}", folder.name);
        }
    }
    cluster.node(0).json(&["import", &format!("{SITE}/in-place"), "--in-place"]);
    for folder in &FOLDERS {
        folder.check(cluster.node(1), &[folder.by_name()]);
    }
    // The mirror has taken the place of the links.
    for folder in FOLDERS.iter().filter(|folder| folder.tree == "in-place") {
        folder.check(cluster.node(1), &[format!("imported{}", folder.source())]);
    }
    cluster.node(0).json(&["verify"]);
    assert!(
        fs::read(import_elsewhere(cluster, "bundle").join(cached)).expect("read the bundle") == weights(16)
    );

    let mut restored = Cluster::empty(cluster.lab(), "restored-", Some(Network::new("o")));
    restored.add_node(&[]);
    let new = restored.node(0);
    new.json(&["bundle", "import", &outside(cluster, "backup"), "--unsigned"]);
    for folder in FOLDERS.iter().filter(|folder| folder.tree == "moved") {
        folder.check(new, &[folder.by_name()]);
    }
}
