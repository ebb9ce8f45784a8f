//! `scripts/measure-site.py`, as an ordinary user runs it through ssh and Slurm. `node1` stores the data, and the
//! other machines are light members.

use hfcache_tests::binary::workspace;
use hfcache_tests::node::COPIES_ON_ANY_DISK;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, Page, eventually, require, wait};
use serde_json::Value;

const MACHINES: usize = 4;
const WEIGHTS: u64 = 8_000_000;
const MEASURE: &str = "python3 measure-site.py";
const SLURM: &str = "\
ClusterName=test
SlurmctldHost=node1
AuthType=auth/none
CredType=cred/none
SlurmUser=root
ProctrackType=proctrack/linuxproc
ReturnToService=2
StateSaveLocation=/run/slurm
SlurmdSpoolDir=/run/slurm
NodeName=node[2-4]
PartitionName=main Nodes=ALL Default=YES
";
/// Slurm looks at what is mounted there, but needs no more.
const BARE_CGROUPS: &str = "mount -t tmpfs cgroup /sys/fs/cgroup; mkdir /sys/fs/cgroup/systemd; \
                            mount -t cgroup -o none,name=systemd cgroup /sys/fs/cgroup/systemd";
/// An InfiniBand port that counts the traffic of `eth0`. Its counters are in units of four bytes, so it is as full
/// at 24 Mbit/s as `eth0` is at 6.
const INFINIBAND: &str = "\
eth0=$(realpath /sys/class/net/eth0); mount -t tmpfs -o mode=755 classes /sys/class
port=/sys/class/infiniband/mlx5_0/ports/1; mkdir -p $port/counters
echo '0.024 Gb/sec (4X)' >$port/rate
ln -s $eth0/statistics/rx_bytes $port/counters/port_rcv_data
ln -s $eth0/statistics/tx_bytes $port/counters/port_xmit_data";

fn alice(site: &Site) -> Login<'_> {
    site.login("alice", 0)
}

fn on_all(site: &Site, script: &str) {
    for machine in 0..MACHINES {
        site.machine(machine).ok(script);
    }
}

/// Puts a model that no light member has loaded into the cache as `org/NAME`, and into `/var/models/NAME` on each
/// machine.
fn add_model(site: &Site, name: &str, seed: u64) {
    let dir = format!("/var/models/{name}");
    on_all(site, &format!("mkdir -p {dir}; echo '{{}}' >{dir}/config.json"));
    for machine in 0..MACHINES {
        let weights = site.machine(machine).path(&format!("{dir}/model.safetensors"));
        Pattern::new(seed, WEIGHTS).write(&weights).expect("write the weights");
    }
    site.machine(0).ok(&format!("hfcache import {dir} --as org/{name} --public"));
    site.settle();
}

/// A command of the manual, for a model of [`add_model`].
fn documented(words: &str, name: &str) -> String {
    let command = Page::read("docs/measuring.md").command(words);
    command.replace("org/model /lustre/models/model", &format!("org/{name} /var/models/{name}"))
}

/// Checks the table of a first run on three nodes.
fn check_table(site: &Site, output: &str) {
    println!("{output}");
    // Files that only exist in memory are never cold.
    let is_in_memory = site.machine(1).ok("stat -f -c %T /var/models") == "tmpfs";
    let first = if is_in_memory { "not cold" } else { "cold" };
    let wanted = [("directory", first), ("hfcache", "cold")].into_iter().flat_map(|(source, first)| {
        [(1, first), (1, "again"), (2, first), (2, "again")]
            .map(|(nodes, load)| format!("{source} {nodes} {load} "))
    });
    let lines = output.lines().skip_while(|line| !line.starts_with("SOURCE")).skip(1);
    let rows: Vec<String> = lines
        .take_while(|line| !line.is_empty())
        .map(|line| Vec::from_iter(line.split_whitespace()).join(" "))
        .collect();
    assert_eq!(rows.len(), 8, "{output}");
    for (row, start) in rows.iter().zip(wanted) {
        assert!(row.starts_with(&start), "no {start:?} in: {output}");
        let limits = [" network (", " disk (", " processor (", " unknown ("];
        assert!(limits.iter().any(|limit| row.contains(limit)), "{row}");
    }
}

fn ssh_gives_the_table_and_a_second_run_is_not_cold(site: &Site) {
    add_model(site, "ssh", 1);
    let command = documented("--ssh", "ssh");
    check_table(site, &alice(site).ok(&command));

    on_all(site, "cp -r /var/models/ssh /run/in-memory");
    let again =
        alice(site).json(&format!("{} --json", command.trim().replace("/var/models/ssh", "/run/in-memory")));
    assert_eq!(again["bytes"], WEIGHTS + 3);
    for (row, advice) in [(0, "not read them"), (2, "not read them"), (4, "ls --copies"), (6, "ls --copies")]
    {
        let row = &again["rows"][row];
        assert_eq!(row["load"], "not cold", "{row}");
        assert!(row["notes"][0].as_str().is_some_and(|note| note.contains(advice)), "{row}");
    }
}

fn slurm_gives_the_table(site: &Site) {
    add_model(site, "slurm", 2);
    on_all(site, &format!("{BARE_CGROUPS}; mkdir -p /run/slurm /etc/slurm"));
    on_all(site, &format!("cat >/etc/slurm/slurm.conf <<'END'\n{SLURM}END"));
    for machine in 0..MACHINES {
        let daemon = if machine == 0 { "slurmctld" } else { "slurmd" };
        site.machine(machine).ok(&format!("setsid {daemon} -D >/var/log/slurm 2>&1 </dev/null &"));
    }
    wait::until("all nodes of Slurm are idle", || {
        let said = site.machine(0).ok("sinfo --noheader -o '%T %D' 2>&1 || true");
        if said == "idle 3" { Ok(()) } else { Err(said + &site.machine(1).ok("tail /var/log/slurm")) }
    });
    check_table(site, &alice(site).ok(&documented("salloc", "slurm")));
}

/// Returns the row of a cold load from hfcache, while `node1` can only send 6 Mbit/s.
fn throttled_load(site: &Site, name: &str, options: &str) -> Value {
    site.machine(0).ok("tc qdisc replace dev eth0 root tbf rate 6mbit burst 32kb latency 2s");
    let output = alice(site).run(&format!("{MEASURE} org/{name} /var/models/{name} {options} --json"));
    site.machine(0).ok("tc qdisc del dev eth0 root");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
    let [cold, again] = [2, 3].map(|row| &report["rows"][row]);
    println!("{} {}", cold["seconds"], cold["evidence"]);
    assert!(cold["source"] == "hfcache" && cold["load"] == "cold", "{cold}");
    assert!(cold["received_bytes"].as_u64() >= Some(WEIGHTS), "{cold}");
    assert_ne!(again["limit"], "network", "{again}");
    cold.clone()
}

fn check_limit(row: &Value, link: &str) {
    assert_eq!(row["limit"], "network", "{row}");
    assert!(row["evidence"].as_str().is_some_and(|evidence| evidence.starts_with(link)), "{row}");
}

fn a_throttled_link_is_the_limit_if_it_is_watched(site: &Site) {
    add_model(site, "slow", 3);
    check_limit(&throttled_load(site, "slow", "--ssh node2 --watch node1"), "node1: eth0 sent");
    add_model(site, "unseen", 6);
    let unseen = throttled_load(site, "unseen", "--ssh node3");
    assert_ne!(unseen["limit"], "network", "{unseen}");
}

fn infiniband_is_counted(site: &Site) {
    add_model(site, "rdma", 4);
    site.machine(3).ok(INFINIBAND);
    let row = throttled_load(site, "rdma", "--ssh node4");
    site.machine(3).ok("umount /sys/class");
    check_limit(&row, "node4: mlx5_0:1 received");
}

fn errors_name_the_next_step(site: &Site) {
    add_model(site, "bad", 5);
    let alice = alice(site);
    let measure = format!("{MEASURE} org/bad /var/models/bad");
    alice.refused(&measure, "name the nodes with --ssh");
    alice.refused(&format!("{MEASURE} org/none /var/models/bad --ssh node2"), "`hfcache ls` lists");
    alice.refused(&format!("{MEASURE} org/bad /var/none --ssh node2"), "node2: /var/none is not a directory");
    alice.refused(&format!("{MEASURE} org/bad /root --ssh node2"), "Check that you can read the model");
    alice.refused(&format!("{measure} --ssh node2 --include '*.gguf'"), "nothing to load");
    let without_key = site.login("bob", 0);
    without_key.refused(&format!("{measure} --ssh node2"), "Check that `ssh node2 python3 --version` works");

    site.machine(2).ok("echo more >/var/models/bad/README.md");
    alice.refused(&format!("{measure} --ssh node2,node3"), "Files that differ: README.md");
    alice.sees(&format!("{measure} --ssh node3 --include '*.safetensors'"), "org/bad, 8 MB");

    // Opening a pipe hangs, as a file does whose server is gone.
    site.machine(1).ok("mkfifo /var/models/bad/hangs");
    alice.refused(&format!("{measure} --ssh node2 --timeout 5"), "node2 has not answered within 5 s");
    eventually("nothing is left on the node", || {
        !site.machine(1).sh("pgrep -u alice python3").status.success()
    });
}

const CHECKS: &[Check<Site>] = &[
    ("ssh_gives_the_table_and_a_second_run_is_not_cold", ssh_gives_the_table_and_a_second_run_is_not_cold),
    ("a_throttled_link_is_the_limit_if_it_is_watched", a_throttled_link_is_the_limit_if_it_is_watched),
    ("infiniband_is_counted", infiniband_is_counted),
    ("errors_name_the_next_step", errors_name_the_next_step),
    ("slurm_gives_the_table", slurm_gives_the_table),
];

fn start_cluster(site: &Site) {
    let places = "--data /var/lib/hfcache --mount /hf --no-run";
    let start = format!("hfcache config set {COPIES_ON_ANY_DISK}; systemctl start hfcache");
    site.machine(0).ok(&format!("hfcache node init {places}; {start}"));
    for machine in 1..MACHINES {
        let token = site.machine(0).ok("hfcache token create");
        site.machine(machine).ok(&format!("hfcache node join {token} --light {places}; {start}"));
    }
}

/// Lets Alice log in on all machines.
fn start_ssh(site: &Site) {
    let keys = site.dir("keys").display().to_string();
    site.machine(0).ok(&format!("ssh-keygen -q -t ed25519 -N '' -f {keys}/key"));
    let hosts = (0..MACHINES).map(|index| format!("{} node{}", site.machine(index).address(), index + 1));
    let hosts = Vec::from_iter(hosts).join("\\n");
    on_all(
        site,
        &format!(
            "printf '127.0.0.1 localhost\\n{hosts}\\n' >/etc/hosts; echo 'alice:*:::::::' >>/etc/shadow
             printf 'UsePAM no\\nStrictModes no\\nHostKey {keys}/key\\nSetEnv PATH=/programs:/usr/bin:/bin\\n' >/etc/ssh/sshd_config.d/test.conf
             echo 'StrictHostKeyChecking accept-new' >/etc/ssh/ssh_config.d/test.conf
             install -d -o alice ~alice/.ssh; install -m 600 -o alice {keys}/key ~alice/.ssh/id_ed25519
             cp {keys}/key.pub ~alice/.ssh/authorized_keys; mkdir -p /run/sshd; /usr/sbin/sshd"
        ),
    );
}

#[test]
fn a_site_measures_itself() {
    require!(Program("sshd"), Program("slurmctld"), Program("slurmd"), Program("salloc"));
    let Some(site) = Site::new("measuring", MACHINES, |_| ()) else { return };
    start_cluster(&site);
    start_ssh(&site);
    // Only the machine on which it starts has the script.
    let script = workspace().join("scripts/measure-site.py");
    site.machine(0).ok(&format!("for home in ~alice ~bob; do cp {} $home; done", script.display()));
    Checks::run_all(&site, CHECKS);
}
