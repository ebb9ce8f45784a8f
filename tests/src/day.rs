//! An ordinary day of a site. Every test of a way back or of an upgrade ends with it, because a cluster that
//! calls itself healthy may still be unable to work.
//!
//! A new light member joins. On it and on a replica, programs write many small files, import a folder and
//! upload a model. Both nodes restart, and then download a model, evict it and download it again. Each node
//! reads what the other one has stored. Afterwards, the replica is no gateway.

use crate::cluster::PORT;
use crate::hf::Hub;
use crate::netns::{self, Network};
use crate::pattern::Pattern;
use crate::wait::let_pass;
use crate::{Cluster, Lab, Machine, Node, eventually, upload};
use serde_json::Value;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const SMALL_FILES: u64 = 100;
/// Large enough to be erasure-coded.
const MODEL_SIZE: u64 = 3 << 19;
const WEIGHTS: &str = "model.safetensors";

/// A test can have several days.
static DAYS: AtomicU64 = AtomicU64::new(1);

/// Spends the day in a cluster, on the running replica with this index.
pub fn in_cluster(cluster: &mut Cluster, replica: usize) {
    let day = DAYS.fetch_add(1, Ordering::Relaxed);
    let lab = cluster.lab().clone();
    let light = cluster.new_named_node(&format!("day{day}"), None);
    spend(day, &lab, Host::Node(cluster.node_mut(replica)), light);
}

/// Spends the day on a machine whose replica runs as a service.
pub fn on_machine(machine: &Machine, network: &mut Network, lab: &Lab) {
    let day = DAYS.fetch_add(1, Ordering::Relaxed);
    let address = SocketAddr::new(network.add(), PORT);
    let namespace = network.namespace(network.len() - 1);
    let light = Node::new(lab, &format!("day{day}"), address, Some(namespace), None);
    spend(day, lab, Host::Machine(machine), light);
}

fn spend(day: u64, lab: &Lab, replica: Host<'_>, mut light: Node) {
    let joined = light.join(&replica.run(&["token", "create"]), &["--light"]);
    assert!(joined.status.success(), "a light member cannot join: {joined:?}");
    light.start();
    let mut hosts = [replica, Host::Node(&mut light)];
    let jobs = [Job { number: 2 * day }, Job { number: 2 * day + 1 }];

    // The writes come before any restart, which could mend what the test has left behind.
    for (host, job) in hosts.iter().zip(&jobs) {
        job.store(host);
    }
    for (host, job) in hosts.iter().rev().zip(&jobs) {
        job.check(host);
    }

    let repos = lab.dir(&format!("hub-of-day{day}")).join("repos");
    for job in &jobs {
        Hub::put(&repos, &job.repo("downloaded"), &[(WEIGHTS, job.downloaded())]);
    }
    let hub = Hub::start_in(&repos, hosts[0].namespace());
    hosts[0].run(&["config", "set", &format!("hub.upstream={}", hub.endpoint())]);
    for host in &mut hosts {
        host.restart();
    }
    for (host, job) in hosts.iter().zip(&jobs) {
        job.check(host);
        eventually("the gateway is known", || host.json(&["managed", "status"])["gateway"] == true);
    }

    for (here, job) in jobs.iter().enumerate() {
        job.download_and_evict(&hosts[here]);
        let other = &hosts[1 - here];
        other.check_model(&job.repo("downloaded"), job.downloaded());
        other.check_model(&job.repo("uploaded"), job.uploaded());
    }
    // The Hub ends with the day, and a silent Hub would make the next day's uploads wait for it.
    hosts[0].run(&["config", "set", "hub.upstream="]);
    hosts[0].restart();
    light.stop();
    assert!(!light.log_text().contains("panicked at"), "{}", light.log_text());
}

/// What happens on one node. Names and content are made from the number.
struct Job {
    number: u64,
}

impl Job {
    fn repo(&self, way: &str) -> String {
        format!("day/{way}-{}", self.number)
    }

    fn content(&self, index: u64, len: u64) -> Pattern {
        Pattern::new(self.number << 32 | index, len)
    }

    fn imported(&self) -> Pattern {
        self.content(SMALL_FILES, MODEL_SIZE)
    }

    fn uploaded(&self) -> Pattern {
        self.content(SMALL_FILES + 1, MODEL_SIZE)
    }

    fn downloaded(&self) -> Pattern {
        self.content(SMALL_FILES + 2, MODEL_SIZE)
    }

    /// Some are stored in the metadata, and the others in chunks.
    fn small_files(&self, dir: &Path) -> Vec<(PathBuf, Pattern)> {
        (0..SMALL_FILES).map(|i| (dir.join(i.to_string()), self.content(i, 1 + i * i * 2))).collect()
    }

    fn dir(&self, host: &Host<'_>) -> PathBuf {
        host.mount().join(format!("job-{}", self.number))
    }

    fn store(&self, host: &Host<'_>) {
        let dir = self.dir(host);
        fs::create_dir(&dir).expect("create the directory of a job");
        for (path, content) in self.small_files(&dir) {
            fs::write(&path, content.bytes()).unwrap_or_else(|e| panic!("write {}: {e}", path.display()));
        }

        let (folder, there) = host.local_dir(&format!("folder-{}", self.number));
        self.imported().write(&folder.join(WEIGHTS)).expect("write the model to import");
        fs::write(folder.join("config.json"), "{}").expect("write the model to import");
        host.run(&["import", &there, "--as", &self.repo("imported")]);

        let endpoint = host.endpoint();
        let listens = || host.curl().arg(&endpoint).output();
        eventually("the endpoint listens", || listens().is_ok_and(|curl| curl.status.success()));
        upload::model(|| host.curl(), &endpoint, &self.repo("uploaded"), &self.uploaded().bytes());
    }

    fn check(&self, host: &Host<'_>) {
        for (path, content) in self.small_files(&self.dir(host)) {
            content.check(&path).unwrap_or_else(|e| panic!("read {}: {e}", path.display()));
        }
        host.check_model(&self.repo("imported"), self.imported());
        host.check_model(&self.repo("uploaded"), self.uploaded());
    }

    fn download_and_evict(&self, host: &Host<'_>) {
        let repo = self.repo("downloaded");
        host.run(&["pull", &repo]);
        let_pass(Duration::from_secs(1));
        // Nodes report the end of a use a moment later.
        eventually("the download is evicted", || {
            host.run(&["evict", "--unused-for", "1s", "--yes"]);
            host.weights_of(&repo).is_none()
        });
        host.run(&["pull", &repo]);
        host.check_model(&repo, self.downloaded());
    }
}

enum Host<'a> {
    Node(&'a mut Node),
    Machine(&'a Machine),
}

impl Host<'_> {
    /// Runs an `hfcache` command that must succeed, and returns its output.
    #[track_caller]
    fn run(&self, args: &[&str]) -> String {
        match self {
            Self::Node(node) => node.call_ok(&[args, &["--data", &node.data_arg()]].concat()),
            Self::Machine(machine) => machine.ok(&format!("hfcache {}", args.join(" "))),
        }
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.run(&[args, &["--json"]].concat())).expect("the output is JSON")
    }

    fn restart(&mut self) {
        match self {
            Self::Node(node) => {
                node.stop();
                node.start();
            }
            Self::Machine(machine) => {
                machine.ok("systemctl restart hfcache; ls /hf/hub");
            }
        }
    }

    fn mount(&self) -> PathBuf {
        match self {
            Self::Node(node) => node.mount(),
            Self::Machine(machine) => machine.path("/hf"),
        }
    }

    /// Creates a directory outside the mount. Returns its path for this process, and for commands on the host.
    fn local_dir(&self, name: &str) -> (PathBuf, String) {
        let (here, there) = match self {
            Self::Node(node) => {
                let dir = node.mount().with_file_name(name);
                (dir.clone(), dir.display().to_string())
            }
            Self::Machine(machine) => (machine.path(&format!("/var/{name}")), format!("/var/{name}")),
        };
        fs::create_dir(&here).expect("create a local directory");
        (here, there)
    }

    fn namespace(&self) -> Option<&str> {
        match self {
            Self::Node(node) => node.namespace(),
            Self::Machine(machine) => Some(machine.namespace()),
        }
    }

    /// The address that a job gets. That for a managed cache also identifies root.
    fn endpoint(&self) -> String {
        let mut variables = self.json(&["env"]);
        if variables["HF_ENDPOINT"].is_null() {
            variables = self.json(&["env", "--endpoint"]);
        }
        variables["HF_ENDPOINT"].as_str().expect("an address").to_owned()
    }

    fn curl(&self) -> Command {
        upload::curl(netns::command_in_any(self.namespace(), "curl"))
    }

    /// The weights of the branch `main`, if they are in the cache.
    fn weights_of(&self, repo: &str) -> Option<PathBuf> {
        let dir = self.mount().join(format!("hub/models--{}", repo.replace('/', "--")));
        let commit = fs::read_to_string(dir.join("refs/main")).ok()?;
        let snapshot = dir.join("snapshots").join(commit);
        Some(snapshot.join(WEIGHTS)).filter(|weights| crate::xattr::is_stored(&snapshot) && weights.exists())
    }

    #[track_caller]
    fn check_model(&self, repo: &str, content: Pattern) {
        let path = self.weights_of(repo).unwrap_or_else(|| panic!("{repo} is not in the cache"));
        content.check(&path).unwrap_or_else(|e| panic!("read {}: {e}", path.display()));
    }
}
