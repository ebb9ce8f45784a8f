//! A site as its users see it: machines with accounts and homes, on which commands run as the manual prints
//! them. Only the first machine can reach the Hub, and none has a route to anything else.

pub mod ansible;
pub mod certificates;
pub mod debian;
pub mod machine;
pub mod netns;

use crate::hf::{self, Hub, Pins};
use crate::node::COPIES_ON_ANY_DISK;
use crate::{Lab, Machine, day, require, wait};
use netns::Network;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Child, Output};
use std::time::Duration;

/// The shortest time for which a use protects a model. For as long after its start, a node evicts nothing by itself.
pub const PROTECTION: Duration = Duration::from_secs(10);

/// Alice and Carol are in `lab`, and Carol is in `librarians`, too. The machine gets a copy of all of
/// `/etc`, because a mount on a single file disappears when the host replaces that file.
const ACCOUNTS: &str = "\
cp -a /etc /run/site-etc
for user in alice:61001 bob:61002 carol:61003; do
  echo \"${user%:*}:x:${user#*:}:${user#*:}::/var/home/${user%:*}:/bin/sh\" >>/run/site-etc/passwd
  echo \"${user%:*}:x:${user#*:}:\" >>/run/site-etc/group
  install -d -m 700 -o ${user#*:} /var/home/${user%:*}
done
install -d /var/home/root
printf 'lab:x:62001:alice,carol\\nlibrarians:x:62002:carol\\n' >>/run/site-etc/group
mount --bind /run/site-etc /etc";
const PLACES: &str = "--data /var/lib/hfcache --mount /hf --no-run";

#[derive(Debug)]
pub struct Site {
    pub hub: Hub,
    machines: Vec<Machine>,
    network: Network,
    // Last, because dropping it removes the directory.
    lab: Lab,
}

impl Site {
    /// Machines without nodes. `publish` fills the directory of the Hub. `None` if this user cannot create
    /// machines.
    pub fn new(name: &str, size: usize, publish: impl FnOnce(&Path)) -> Option<Self> {
        require!(Namespaces);
        Some(Self::in_lab(Lab::new(name), size, publish))
    }

    /// Like [`Site::new`], for a test that takes long.
    pub fn with_timeout(
        name: &str,
        size: usize,
        timeout: Duration,
        publish: impl FnOnce(&Path),
    ) -> Option<Self> {
        require!(Namespaces);
        Some(Self::in_lab(Lab::with_timeout(name, timeout), size, publish))
    }

    fn in_lab(lab: Lab, size: usize, publish: impl FnOnce(&Path)) -> Self {
        let mut network = Network::new("s");
        let machines: Vec<Machine> =
            (1..=size).map(|number| Machine::new(&lab, &mut network, &format!("node{number}"))).collect();
        for machine in &machines {
            machine.ok(ACCOUNTS);
        }
        let repos = lab.dir("upstream").join("repos");
        publish(&repos);
        let hub = Hub::start_in(&repos, Some(machines[0].namespace()));
        Self { hub, machines, network, lab }
    }

    /// Creates the cluster with these options of `node init`, in which `$HUB` is the address of the Hub.
    pub fn start(&self, options: &str) {
        self.start_with(options, "");
    }

    /// Like [`Site::start`], with these arguments of `config set` on all nodes.
    pub fn start_with(&self, options: &str, settings: &str) {
        let (first, others) = self.machines.split_first().expect("a site has machines");
        let hub = self.hub.endpoint();
        let start = format!("hfcache config set {COPIES_ON_ANY_DISK} {settings}; systemctl start hfcache");
        first.ok(&format!("HUB={hub}; hfcache node init {PLACES} {options}; {start}"));
        for machine in others {
            let token = first.ok("hfcache token create");
            machine.ok(&format!("hfcache node join {token} {PLACES}; {start}"));
        }
        self.wait_ready(options.contains("--upstream"));
    }

    /// Changes a setting of all nodes, and restarts them.
    pub fn configure(&self, setting: &str, has_gateway: bool) {
        for machine in &self.machines {
            machine.ok(&format!("hfcache config set {setting}; systemctl restart hfcache; ls /hf/hub"));
        }
        self.wait_ready(has_gateway);
    }

    /// Waits until the cluster is healthy, and all nodes know whether it has a gateway.
    pub fn wait_ready(&self, has_gateway: bool) {
        for node in 0..self.machines.len() {
            wait::until("the cluster is ready", || {
                let root = self.login("root", node);
                let status = String::from_utf8_lossy(&root.run("hfcache status --json").stdout).into_owned();
                let status: Value = serde_json::from_str(&status).unwrap_or_default();
                let is_ready = status["healthy"] == true
                    && status["nodes"].as_array().map(Vec::len) == Some(self.machines.len())
                    && root.json("hfcache managed status --json")["gateway"] == has_gateway;
                if is_ready { Ok(()) } else { Err(status.to_string()) }
            });
        }
    }

    /// Returns when all running nodes have finished their background work.
    pub fn settle(&self) {
        let script = "if systemctl is-active hfcache; then hfcache node settle; fi";
        wait::settle(|| self.machines.iter().map(|machine| machine.ok(script)).collect());
    }

    /// Spends [an ordinary day](day) on a machine.
    pub fn spend_day(&mut self, machine: usize) {
        day::on_machine(&self.machines[machine], &mut self.network, &self.lab);
    }

    pub fn machine(&self, index: usize) -> &Machine {
        &self.machines[index]
    }

    /// The log of a node.
    pub fn log(&self, index: usize) -> String {
        std::fs::read_to_string(self.machines[index].var().join("log/hfcache.log")).expect("read a log")
    }

    /// A directory that all machines see.
    pub fn dir(&self, name: &str) -> PathBuf {
        self.lab.dir(name)
    }

    /// A new shell of `root`, `alice`, `bob` or `carol`. In it, `$HUB` is the address of the Hub, and
    /// `$TESTS` is `tests/hf`.
    pub fn login(&self, user: &'static str, machine: usize) -> Login<'_> {
        let profile = format!("HUB={}; TESTS={}", self.hub.endpoint(), hf::sources().display());
        Login { machine: &self.machines[machine], user, profile }
    }
}

#[derive(Clone, Debug)]
pub struct Login<'a> {
    machine: &'a Machine,
    user: &'static str,
    /// Runs before each script.
    profile: String,
}

impl Login<'_> {
    /// This shell after a command.
    pub fn after(&self, command: &str) -> Self {
        Self { profile: format!("{}\n{command}", self.profile), ..self.clone() }
    }

    /// With the `python` and `hf` of an environment.
    pub fn using(&self, pins: Pins) -> Self {
        let python = pins.program("python");
        let bin = python.parent().expect("a file has a directory").display();
        let quick = format!("export PYTHONPATH={}", hf::quick_start().display());
        self.after(&quick)
            .after(&format!("PATH={bin}:$PATH; hf() {{ python -m huggingface_hub.cli.hf \"$@\"; }}"))
    }

    /// With a Python environment and the one line of the manual.
    pub fn job(&self, pins: Pins) -> Self {
        self.using(pins).after("eval \"$(hfcache env)\"")
    }

    /// Downloads from the Hub into the home, as on a machine outside the cluster.
    pub fn outside(&self, pins: Pins) -> Self {
        self.using(pins).after("export HF_ENDPOINT=$HUB")
    }

    fn wrap(&self, script: &str) -> String {
        let user = self.user;
        let script = format!("{}\n{script}", self.profile).replace('\'', "'\\''");
        format!(
            "cd /var/home/{user}; exec setpriv --reuid={user} --regid=$(id -g {user}) --init-groups \
             env -i HOME=$PWD PATH=$PATH NO_COLOR=1 sh -euc '{script}'"
        )
    }

    pub fn run(&self, script: &str) -> Output {
        self.machine.sh(&self.wrap(script))
    }

    pub fn start(&self, script: &str) -> Child {
        hf::start(self.machine.command(&self.wrap(script)))
    }

    /// Runs a script that must succeed. Returns its output without the last newline.
    #[track_caller]
    pub fn ok(&self, script: &str) -> String {
        self.machine.ok(&self.wrap(script))
    }

    #[track_caller]
    pub fn json(&self, script: &str) -> Value {
        let output = self.ok(script);
        serde_json::from_str(&output).unwrap_or_else(|e| panic!("{script}: {e}: {output}"))
    }

    /// Runs a script that must succeed and print these words.
    #[track_caller]
    pub fn sees(&self, script: &str, words: &str) {
        let output = self.ok(&format!("exec 2>&1; {script}"));
        assert!(output.contains(words), "{}: {script}: no {words:?} in: {output}", self.user);
    }

    /// Runs a script that must fail and print these words.
    #[track_caller]
    pub fn refused(&self, script: &str, words: &str) {
        assert!(!words.is_empty(), "any failure would count as the refusal of {script}");
        let output = self.machine.fails(&self.wrap(script));
        assert!(output.contains(words), "{}: {script}: no {words:?} in: {output}", self.user);
    }

    /// Runs `fetch.py`, which must get exactly these files. Returns the snapshot.
    #[track_caller]
    pub fn fetches(&self, args: &str, files: &hf::Files<'_>) -> String {
        let got = self.json(&format!("python $TESTS/fetch.py {args}"));
        let wanted: Value = files.iter().map(|(path, content)| (*path, content.sha256())).collect();
        assert_eq!(got["files"], wanted, "{}: {args}", self.user);
        got["snapshot"].as_str().expect("a path").to_owned()
    }

    /// Files of repositories in the home: all that are not empty, except what clients note about themselves.
    pub fn stored_at_home(&self) -> String {
        self.ok("find . -type f -size +0 ! -name '.*' ! -name CACHEDIR.TAG")
    }
}
