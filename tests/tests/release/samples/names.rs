//! The sample of a cache whose folders have each kind of name that an import gives by itself, and whose mirror has kept files
//! after a purge.

use super::imports::{OTHERS, SITE, Site, TEAM, copy, read_as};
use super::{NODES, mounted, outside};
use hfcache_tests::hf::Hub;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Node};
use serde_json::{Value, json};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::time::{Duration, SystemTime};

const OWNER: u32 = 62021;
const WEIGHTS: &str = "model.safetensors";
/// The trees that are imported again after the upgrade, and their options.
const TREES: [(&str, &[&str]); 2] = [("asked", &[]), ("unasked", &["--in-place"])];

#[derive(Clone, Copy, PartialEq)]
enum Name {
    /// It is the end of the folder's path, and the Hub has no such repository.
    Automatic,
    /// The Hub or another folder has the name that the path gives.
    Generated,
    /// It is the end of the path, and the Hub could not be asked.
    Provisional,
    /// It was given with `--as`.
    Chosen,
}

/// What a purge has taken from the source.
#[derive(Clone, Copy, PartialEq)]
enum Purged {
    Nothing,
    Weights,
    Tree,
}

struct Folder {
    /// Below the site. The first part is its tree.
    path: &'static str,
    name: Name,
    is_for_team: bool,
    purged: Purged,
}

const fn open(path: &'static str, name: Name) -> Folder {
    Folder { path, name, is_for_team: false, purged: Purged::Nothing }
}

/// The Hub has `acme/base` and `acme/hidden`.
const FOLDERS: [Folder; 13] = [
    open("asked/lab/open", Name::Automatic),
    Folder { is_for_team: true, ..open("asked/lab/closed", Name::Automatic) },
    open("asked/datasets/lab/rows", Name::Automatic),
    open("asked/runs/2026/lab/deep", Name::Automatic),
    open("asked/acme/base", Name::Generated),
    open("single/run-7", Name::Chosen),
    open("unasked/acme/hidden", Name::Provisional),
    Folder { is_for_team: true, ..open("unasked/site/closed", Name::Provisional) },
    open("unasked/lab/open", Name::Generated),
    Folder { purged: Purged::Weights, ..open("unasked/site/purged", Name::Provisional) },
    Folder { purged: Purged::Weights, is_for_team: true, ..open("unasked/site/secret", Name::Provisional) },
    Folder { purged: Purged::Tree, ..open("emptied/old/open", Name::Provisional) },
    Folder { purged: Purged::Tree, is_for_team: true, ..open("emptied/old/closed", Name::Provisional) },
];

impl Folder {
    fn source(&self) -> String {
        format!("{SITE}/{}", self.path)
    }

    fn is_dataset(&self) -> bool {
        self.path.contains("/datasets/")
    }

    fn number(&self) -> u64 {
        FOLDERS.iter().position(|folder| folder.path == self.path).expect("a folder") as u64
    }

    fn files(&self) -> [(&'static str, Vec<u8>); 2] {
        let (small, large) =
            if self.is_dataset() { ("README.md", "rows.parquet") } else { ("config.json", WEIGHTS) };
        [
            (small, json!({ "of": self.path }).to_string().into_bytes()),
            (large, Pattern::new(self.number(), 5000).bytes()),
        ]
    }

    fn write(&self) {
        let dir = self.source();
        fs::create_dir_all(&dir).expect("create a folder");
        for (name, content) in self.files() {
            let path = format!("{dir}/{name}");
            fs::write(&path, content).expect("write a file");
            // The archive only keeps whole seconds. A file with the size and time of another one would count as moved.
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000 + self.number());
            File::open(&path).and_then(|file| file.set_modified(time)).expect("set the time");
            chown(&path, Some(OWNER), Some(TEAM)).expect("chown");
        }
        chown(&dir, Some(OWNER), Some(TEAM)).expect("chown");
        if self.is_for_team {
            fs::set_permissions(&dir, Permissions::from_mode(0o750)).expect("chmod");
        }
    }

    /// Compares a file of the mount, as a member of the team and as somebody else.
    #[track_caller]
    fn assert_file(&self, node: &Node, path: &str, content: &[u8]) {
        let read = |user| read_as(node, user, &mounted(node, path), &json!({}));
        let (by_team, by_others) = (read(TEAM), read(OTHERS));
        assert!(by_team.stdout == content, "{path}: {}", String::from_utf8_lossy(&by_team.stderr));
        let error = String::from_utf8_lossy(&by_others.stderr);
        let is_right =
            if self.is_for_team { error.contains("Permission denied") } else { by_others.stdout == content };
        assert!(is_right, "{path}, for others: {error}");
    }

    fn by_name(&self, facts: &Value, file: &str) -> String {
        format!("hub/.by-name/{}/{file}", facts["names"][self.path].as_str().expect("a name"))
    }

    fn in_mirror(&self, file: &str) -> String {
        format!("imported{}/{file}", self.source())
    }

    fn has_lost(&self, file: &str) -> bool {
        self.purged == Purged::Tree || self.purged == Purged::Weights && file == WEIGHTS
    }
}

fn import(node: &Node, path: &str, options: &[&str]) {
    node.json(&[&["import", &format!("{SITE}/{path}")], options].concat());
}

/// Finds the repository of a folder, and checks which kind of name it has.
fn name_of(repos: &Value, folder: &Folder) -> Value {
    let origin = |repo: &Value| repo["revisions"][0]["origin"].clone();
    let found = repos.as_array().expect("a list").iter().find(|repo| origin(repo)["path"] == folder.source());
    let repo = found.unwrap_or_else(|| panic!("{} has no name in {repos}", folder.path));
    let name = repo["repo"].as_str().expect("a name");
    assert_eq!(name.starts_with("imported/"), folder.name == Name::Generated, "{repo}");
    assert_eq!(
        origin(repo)["import"]["standing"] == "provisional",
        folder.name == Name::Provisional,
        "{repo}"
    );
    name.into()
}

pub(super) fn store(cluster: &mut Cluster) -> Value {
    let _site = Site::take();
    FOLDERS.iter().for_each(Folder::write);
    let repos = cluster.lab().dir("repos");
    for name in ["acme/base", "acme/hidden"] {
        Hub::put(&repos, name, &[(WEIGHTS, Pattern::new(100, 5000))]);
    }
    let hub = Hub::start_in(&repos, cluster.node(0).namespace());
    let set_upstream = |cluster: &mut Cluster, upstream: &str| {
        cluster.node(0).set(&format!("hub.upstream={upstream}"));
        cluster.configure(0, &[]);
        cluster.wait_healthy();
    };
    set_upstream(cluster, &hub.endpoint());
    import(cluster.node(0), "asked", &[]);
    import(cluster.node(0), "single/run-7", &["--as", "lab/chosen"]);
    set_upstream(cluster, "");

    let old = cluster.node(0);
    import(old, "emptied", &[]);
    // `ls` only lists the repositories of which something is stored.
    let imported = old.json(&["import", &format!("{SITE}/unasked"), "--in-place"]);
    for repo in imported.as_array().expect("a list") {
        fs::read(format!("{}/config.json", repo["path"].as_str().expect("a path")))
            .expect("read the settings");
    }
    for folder in FOLDERS.iter().filter(|folder| folder.purged == Purged::Weights) {
        // The mirror only keeps what the cluster has.
        folder.assert_file(old, &folder.in_mirror(WEIGHTS), &folder.files()[1].1);
        fs::remove_file(format!("{}/{WEIGHTS}", folder.source())).expect("purge the weights");
    }
    fs::remove_dir_all(format!("{SITE}/emptied/old")).expect("purge the tree");
    import(old, "unasked", &["--in-place"]);
    import(old, "emptied", &[]);
    check_kept(old);

    copy(SITE, &outside(cluster, "site"));
    let repos = old.json(&["ls"]);
    let names: Value = FOLDERS.iter().map(|folder| (folder.path, name_of(&repos, folder))).collect();
    json!({ "names": names })
}

/// The files that have gone from the source, and that the mirror has kept.
fn check_kept(node: &Node) {
    for folder in &FOLDERS {
        for (file, content) in folder.files().iter().filter(|(file, _)| folder.has_lost(file)) {
            folder.assert_file(node, &folder.in_mirror(file), content);
        }
    }
}

/// The cluster has no gateway, so provisional names stay what they are.
pub(super) fn check(cluster: &mut Cluster, facts: &Value) {
    let _site = Site::take();
    copy(&outside(cluster, "site/."), SITE);
    cluster.start_all();
    for node in (0..NODES).map(|node| cluster.node(node)) {
        for folder in &FOLDERS {
            for (file, content) in folder.files() {
                folder.assert_file(node, &folder.by_name(facts, file), &content);
                if folder.name != Name::Chosen && !folder.has_lost(file) {
                    folder.assert_file(node, &folder.in_mirror(file), &content);
                }
            }
        }
        check_kept(node);
    }
    cluster.node(0).json(&["verify", "--ignore-missing"]);

    // Each name that came with a tree still follows its folder.
    let following =
        || FOLDERS.iter().filter(|folder| folder.name != Name::Chosen && folder.purged == Purged::Nothing);
    for folder in following() {
        fs::write(format!("{}/notes.txt", folder.source()), folder.path).expect("add a file");
    }
    for (tree, options) in TREES {
        import(cluster.node(0), tree, options);
    }
    for folder in following() {
        folder.assert_file(cluster.node(1), &folder.by_name(facts, "notes.txt"), folder.path.as_bytes());
    }
    check_kept(cluster.node(1));
}
