//! Installs, changes, upgrades and shrinks a cluster of bare hosts with the commands of docs/ansible.md.

use hfcache_tests::ansible::{Admin, HIDE_INSTALLATION, play_here, play_on, release};
use hfcache_tests::netns::Network;
use hfcache_tests::site::Site;
use hfcache_tests::two::{names, read, write};
use hfcache_tests::{Cluster, Lab, Machine, Page, binary, day, debian, eventually, measure, require};
use serde_json::json;
use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Instant;

/// Writes and reads in the cache until `/run/stop` exists. Prints the time of each error.
const LOAD: &str = r#"
echo started
while [ ! -e /run/stop ]; do
  { echo data >/hf/$(hostname) && cat /hf/shared >/dev/null; } 2>/dev/null || date +%s.%N
  sleep 0.05
done
"#;

struct World {
    hosts: Vec<Machine>,
    admin: Admin,
    page: Page,
    release: PathBuf,
    network: Network,
    lab: Lab,
}

impl World {
    /// The inventory of the manual, for hosts with two networks.
    fn inventory(&self) -> String {
        self.page.block("ini", "[hfcache]") + "hfcache_listen=eth0\n"
    }

    fn play(&self, words: &str) -> u32 {
        self.admin.must_play(&self.page.command(words))
    }

    fn upgrade(&self, cluster_version: &str) -> u32 {
        let command = self.page.command("upgrade.yml");
        self.admin.must_play(&format!("{} -e hfcache_cluster_version={cluster_version}", command.trim_end()))
    }

    fn status(&self, host: usize) -> serde_json::Value {
        let output = self.hosts[host].ok("hfcache status --wait 5m --json");
        serde_json::from_str(&output).expect("JSON")
    }

    #[track_caller]
    fn has_nodes(&self, names: &[&str]) {
        let status = self.status(0);
        let nodes = status["nodes"].as_array().expect("nodes");
        let mut found: Vec<&str> = nodes.iter().filter_map(|node| node["name"].as_str()).collect();
        found.sort_unstable();
        assert_eq!(found, names, "{status}");
    }
}

#[test]
#[ignore = "release platforms: boots three hosts with their own Debian"]
fn a_cluster_is_run_with_ansible() {
    require!(Debian);
    let lab = Lab::with_timeout("ansible", debian::TIMEOUT);
    let mut network = Network::new("a");
    let (_, release) = release(&lab);
    let hosts: Vec<Machine> =
        (1..=3).map(|n| Machine::with_debian(&lab, &mut network, &format!("node{n}"))).collect();
    let admin = Admin::new(&lab, &mut network, &release, &hosts.iter().collect::<Vec<_>>());
    let page = Page::read("docs/ansible.md");
    let mut world = World { hosts, admin, page, release, network, lab };

    asks_which_network_to_use(&world);
    installs_once(&world);
    shares_and_limits(&world);
    changes_settings(&world);
    upgrades_without_errors_elsewhere(&world);
    holds_the_version_until_it_is_released(&world);
    replaces_a_host(&mut world);
    forgets_a_lost_host(&mut world);
    removes_a_host(&mut world);
}

/// The node was started by hand and with another data directory, so the role neither finds nor stops it.
#[test]
fn removing_a_host_deletes_nothing_through_a_mount() {
    require!(Root);
    let mut cluster = Cluster::start("ansible-mounts", 1);
    let lab = cluster.lab().clone();
    let mount = cluster.node(0).mount();
    let data = lab.dir("data (1)");
    let disk = lab.dir("disk");
    let other = lab.dir("other");
    let below_data = data.join("backups");
    let below_disk = disk.join("shards/more");
    for dir in [&below_data, &below_disk] {
        fs::create_dir_all(dir).expect("mkdir");
    }
    let precious = [mount.join("model"), other.join("file")];
    for path in
        precious.iter().chain([&below_disk.join("shard"), &disk.join("foreign"), &data.join("foreign")])
    {
        write(path, b"precious");
    }
    let link = lab.root().join("link");
    std::os::unix::fs::symlink(&disk, &link).expect("symlink");
    let variables = json!({ "hfcache_data": data, "hfcache_mount": mount, "hfcache_disks": [link] });
    // Of the same file system, so `find -xdev` would not stop at them.
    let bind = |from: &Path, at: &Path| format!("mount --bind '{}' '{}'\n", from.display(), at.display());
    let (output, done) =
        play_here(&lab, "remove.yml", &variables, &(bind(&other, &below_data) + &bind(&other, &below_disk)));
    assert!(precious.iter().all(|path| path.exists()), "files were deleted:\n{output}");
    assert_eq!((done.failed, done.changed), (1, 0), "{output}");
    for path in [&mount, &below_data, &below_disk] {
        assert!(output.contains(&path.display().to_string()), "{} is not named:\n{output}", path.display());
    }

    cluster.stop_all();
    // The data directory may be a disk of its own.
    let (output, done) = play_here(&lab, "remove.yml", &variables, &bind(&data, &data));
    assert_eq!(done.failed, 0, "{output}");
    assert_eq!(
        (names(&data), names(&disk), mount.exists()),
        (vec!["foreign".to_owned()], vec!["foreign".to_owned()], false)
    );
    assert_eq!(read(&other.join("file")), b"precious");
}

#[test]
#[ignore = "daily cluster: runs five playbooks"]
fn a_new_cluster_is_managed_and_an_existing_one_is_only_converted_on_request() {
    let Some(site) = Site::new("ansible-managed", 1, |_| ()) else { return };
    let root = site.login("root", 0);
    root.ok(HIDE_INSTALLATION);
    let is_managed_after = |variables| {
        play_on(site.machine(0), "site.yml", &variables);
        root.json("hfcache managed status --json")["managed"] == true
    };
    assert!(is_managed_after(json!({})));
    play_on(site.machine(0), "remove.yml", &json!({ "hfcache_discard": true }));
    assert!(!is_managed_after(json!({ "hfcache_managed": false })));
    assert!(!is_managed_after(json!({})));
    assert!(is_managed_after(json!({ "hfcache_managed": true })));
}

/// `meta/argument_specs.yml` describes the variables in `defaults/main.yml`, with the same default values.
#[test]
fn all_variables_are_described() {
    let read = |file: &str| {
        let path = binary::workspace().join("deploy/ansible/roles/hfcache").join(file);
        fs::read_to_string(path).expect("read a file of the role")
    };
    let defaults = read("defaults/main.yml");
    let specs = read("meta/argument_specs.yml");
    let defaults: BTreeMap<&str, &str> = defaults
        .lines()
        .filter(|line| line.starts_with("hfcache_"))
        .filter_map(|line| line.split_once(": "))
        .collect();
    let mut described = BTreeMap::new();
    let mut name = "";
    for line in specs.lines() {
        let text = line.trim_start();
        match (line.len() - text.len(), text.strip_prefix("default: ")) {
            (6, _) => name = text.trim_end_matches(':'),
            (8, Some(default)) => drop(described.insert(name, default)),
            _ => {}
        }
    }
    assert!(defaults.len() > 10);
    assert_eq!(described, defaults);
}

/// Each host also gets a network that leads to no other host.
fn asks_which_network_to_use(world: &World) {
    for (host, number) in world.hosts.iter().zip(1..) {
        host.ok(&format!(
            "ip link add ib0 up type veth peer name ib1; ip link set ib1 up; ip address add 10.99.0.{number}/24 dev ib0"
        ));
    }
    world.admin.inventory(&world.page.block("ini", "[hfcache]"));
    let (output, done) = world.admin.play(&world.page.command("site.yml"));
    assert!(done["node1"].failed == 1 && output.contains("several networks"), "{output}");
    world.admin.inventory(&world.inventory());
}

fn installs_once(world: &World) {
    let start = Instant::now();
    assert!(world.play("site.yml") > 0);
    measure::record_time("ansible", "install on three hosts", start);
    world.has_nodes(&["node1", "node2", "node3"]);
    world.hosts[0]
        .ok("cd /usr/local/share; test -s man/man1/hfcache.1 -a -s bash-completion/completions/hfcache");
    world.hosts[0].ok("echo shared >/hf/shared");
    assert_eq!(world.hosts[2].ok("cat /hf/shared"), "shared");
    assert_eq!(world.play("site.yml"), 0, "the second run changes nothing");
    assert_eq!(world.play("--check --diff"), 0);
}

/// `--check` reports the changes that the next run makes.
fn shares_and_limits(world: &World) {
    let inventory = world.inventory();
    world.admin.inventory(&format!(
        "{inventory}hfcache_shares=[{{'path': '/hf/projects'}}]\n\
         hfcache_quotas=[{{'path': '/hf/projects', 'bytes': '10TiB'}}, {{'user': 'daemon', 'bytes': '1GiB'}}]\n"
    ));
    // The directory, its permissions and the quotas.
    assert_eq!(world.play("--check --diff"), 3);
    assert_eq!(
        world.hosts[0].ok("hfcache quota ls; ls /hf | grep projects || true"),
        "no quotas; set one with `hfcache quota set PATH --bytes SIZE`"
    );
    assert_eq!(world.play("site.yml"), 3);
    world.hosts[0]
        .ok("hfcache share ls | grep /hf/projects; hfcache quota ls | grep '10.0 TiB .*/hf/projects'");
    assert_eq!(world.play("--check --diff"), 0);
    assert_eq!(world.play("site.yml"), 0);
}

fn changes_settings(world: &World) {
    let before = world.hosts[1].ok("cat /var/lib/hfcache/hfcache.toml; systemctl show hfcache -P MainPID");
    let inventory = world.inventory();
    world.admin.inventory(&format!("{inventory}hfcache_settings={{'mount.write_back': '10s'}}\n"));
    let (output, done) = world.admin.play(&world.page.command("--check --diff"));
    assert!(output.contains("-write_back = \"5s\"\n+write_back = \"10s\""), "{output}");
    // The file and the restart.
    assert!(done.values().all(|host| host.changed == 2 && host.failed == 0), "{output}");
    let now = world.hosts[1].ok("cat /var/lib/hfcache/hfcache.toml; systemctl show hfcache -P MainPID");
    assert_eq!(now, before, "--check changes nothing");
    assert_eq!(world.play("site.yml"), 6);
    world.hosts[1].ok("hfcache config check; grep 'write_back = \"10s\"' /var/lib/hfcache/hfcache.toml");
    assert_eq!(world.play("site.yml"), 0);
}

fn upgrades_without_errors_elsewhere(world: &World) {
    let program = world.release.join("bin/hfcache");
    let mut file = fs::File::options().append(true).open(program).expect("open the program");
    file.write_all(b"new").expect("make a new version");
    drop(file);
    let load = |host: &Machine| host.command(LOAD).stdout(Stdio::piped()).spawn().expect("start the load");
    let loads: Vec<Child> = world.hosts.iter().map(load).collect();
    // The program, the hold and the restart.
    assert_eq!(world.upgrade("hold"), 9);
    for (host, load) in world.hosts.iter().zip(loads) {
        host.ok("touch /run/stop; hfcache config check");
        let output = load.wait_with_output().expect("wait for the load");
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(printed.starts_with("started"), "{printed}");
        let errors: Vec<f64> = printed.lines().filter_map(|line| line.parse().ok()).collect();
        let journal = host.ok("journalctl --unit=hfcache --output=short-unix --no-pager");
        let last = |words: &str| -> f64 {
            let line = journal.lines().rfind(|line| line.contains(words)).expect("a line of the journal");
            line.split(' ').next().and_then(|time| time.parse().ok()).expect("a time")
        };
        let restart = last(": stopping")..last("Started hfcache.service") + 1.0;
        let elsewhere: Vec<_> = errors.iter().filter(|time| !restart.contains(time)).collect();
        assert!(elsewhere.is_empty(), "{}: {elsewhere:?} are not in {restart:?}\n{journal}", host.name());
        println!("  {}: {} errors during its own restart", host.name(), errors.len());
    }
}

fn holds_the_version_until_it_is_released(world: &World) {
    let each = |command: &str| world.hosts.iter().map(|host| host.ok(command)).collect::<Vec<_>>();
    let processes = each("systemctl show hfcache -P MainPID");
    assert_eq!(world.play("upgrade.yml"), 0);
    each("test -e /var/lib/hfcache/hold");
    assert_eq!(world.upgrade("release"), 3);
    each("test ! -e /var/lib/hfcache/hold");
    assert_eq!(each("systemctl show hfcache -P MainPID"), processes, "it needs no restart");
}

/// The machine comes back with an empty disk.
fn replaces_a_host(world: &mut World) {
    world.hosts[2].destroy();
    world.hosts[2].power_on();
    assert!(world.play("site.yml") > 0);
    assert_eq!(world.hosts[2].ok("cat /hf/shared"), "shared");
    world.has_nodes(&["node1", "node2", "node3"]);
}

fn forgets_a_lost_host(world: &mut World) {
    world.hosts[2].power_off();
    // The other nodes have to agree that it is gone.
    eventually("node3 is removed", || {
        world.admin.play(&world.page.command("--limit node3")).1["node3"].failed == 0
    });
    world.has_nodes(&["node1", "node2"]);
    world.hosts[2].destroy();
    world.hosts[2].power_on();
    assert!(world.play("site.yml") > 0);
    world.has_nodes(&["node1", "node2", "node3"]);
}

fn removes_a_host(world: &mut World) {
    assert!(world.play("--limit node3") > 0);
    world.has_nodes(&["node1", "node2"]);
    let left = world.hosts[2].ok("find / -xdev -name '*hfcache*' -o -xdev -path /hf");
    assert_eq!(left, "/var/lib/hfcache", "only the empty directory is left");
    assert_eq!(world.play("--limit node3"), 0);
    adds_a_light_member(world);
    day::on_machine(&world.hosts[0], &mut world.network, &world.lab);
    assert!(world.play("hfcache_discard") > 0);
    world.hosts[0].ok("test -z \"$(ls /var/lib/hfcache)\"; test ! -e /hf; ! pgrep hfcache");
}

/// It comes first in the inventory, and is alone in a later run, but cannot make tokens or set quotas.
fn adds_a_light_member(world: &World) {
    let compute = world.page.block("ini", "[compute]").replace("gpu[001:200]", "node3");
    let storage = world.inventory().replace("node[1:3]", "node[1:2]");
    world
        .admin
        .inventory(&format!("{compute}{storage}hfcache_quotas=[{{'user': 'daemon', 'bytes': '2GiB'}}]\n"));
    let (log, done) = world.admin.play("ansible-playbook -i hosts ansible/playbooks/site.yml --limit node3");
    assert!(done["node3"].failed == 0, "{log}");
    world.play("site.yml");
    world.has_nodes(&["node1", "node2"]);
    assert_eq!(world.status(2)["light_members"], json!({ "running": 1, "off": 0 }));
    assert_eq!(world.hosts[2].ok("cat /hf/shared"), "shared");
    assert_eq!(world.play("site.yml"), 0);
    assert_eq!(world.play("upgrade.yml"), 0);
}
