//! What commands print with `--json`, compared with `docs/scripts.md` and with what was released.

use hfcache_tests::binary::workspace;
use hfcache_tests::hf::Hub;
use hfcache_tests::netns::Network;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Checks, Lab, Machine, help, released, require, wait};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

/// A file whose name shows its quantisation.
const WEIGHTS: &str = "model-Q4_K_M.gguf";

/// Creates a cache with a small repository, and asks for one that nobody has.
const CACHE: &str = "\
commit=1111111111111111111111111111111111111111
blob=9e26dfeeb6e641a33dae4961196235bdb965b21b
mkdir -p /hf/dir /var/cache/models--org--name
cd /var/cache/models--org--name
mkdir -p blobs refs snapshots/$commit
printf '{}' >blobs/$blob
ln -s ../../blobs/$blob snapshots/$commit/config.json
printf $commit >refs/main
hfcache trash retention 1d
address=http://127.0.0.1:8610/org/other/resolve/main/config.json
python3 -c 'import sys, urllib.request; urllib.request.urlopen(sys.argv[1])' $address 2>/dev/null || true
hfcache node settle
hfcache wanted | grep org/other";

/// Creates a cache whose repository has a licence and code but lacks a file, and a damaged copy of it.
const FLAWED_CACHE: &str = r#"
commit=2222222222222222222222222222222222222222
mkdir -p /var/partial/models--org--flawed
cd /var/partial/models--org--flawed
mkdir -p blobs refs trees snapshots/$commit
printf $commit >refs/main
files='"absent.txt": {"size": 1, "blob_id": "'$commit'"}'
add() {
    blob=$(printf 'blob %s\0%s' ${#2} "$2" | sha1sum | cut -c -40)
    printf %s "$2" >blobs/$blob
    ln -s ../../blobs/$blob snapshots/$commit/$1
    files="$files, \"$1\": {\"size\": ${#2}, \"blob_id\": \"$blob\"}"
}
add README.md "$(printf -- '---\nlicense: mit\n---\nText')"
add model.py pass
echo "{\"format_version\": 1, \"files\": {$files}}" >trees/$commit.json
cp -a /var/partial /var/damaged
printf fail >/var/damaged/models--org--flawed/blobs/$blob"#;

/// Values for the lists in the configuration.
const LISTS: &str = r#"'hub.allow=["org/*"]' 'hub.deny=["bad/*"]' 'hub.deny_files=["*.pkl"]' \
    'hub.licenses=["mit"]' 'mount.users=["1000:2000:10"]' 'mount.groups=["1000:2000:10"]' \
    'copies.dirs=["/var/copies"]' "hub.bundle_keys=[\"$(tail -n 1 hfcache-bundle.pub)\"]""#;

/// The type of a field that is null, or has nothing in it.
const EMPTY: &str = "empty";

/// Uploads a repository with three commits, of which the first has a tag.
const UPLOADS: &str = r#"
post() { curl -fsS -H 'Content-Type: application/json' --data-binary "$2" http://127.0.0.1:8610/api/$1; }
post repos/create '{"organization": "alice", "name": "thesis"}'
for content in YQ== Yg== Yw==; do
    post models/alice/thesis/commit/main '{"key": "header", "value": {"summary": "Change a"}}
{"key": "file", "value": {"path": "a", "encoding": "base64", "content": "'$content'"}}'
    [ $content != YQ== ] || post models/alice/thesis/tag/main '{"tag": "v1"}'
done"#;

/// Fields whose keys are data.
const MAPS: [&str; 5] = ["counters.", "unusable_disks.", "unusable_copy_dirs.", "reasons.", "kept."];

/// The fields of each command.
type Fields = BTreeMap<String, BTreeSet<String>>;

fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Reads the tables of the page. In those of `status`, each row has some of its fields; in the others, a
/// command with all.
fn documented() -> Fields {
    let page = fs::read_to_string(workspace().join("docs/scripts.md")).expect("read the page");
    let mut found = Fields::new();
    let mut of_table: Vec<String> = Vec::new();
    for line in page.lines() {
        let Some((first, rest)) = line.strip_prefix("| ").and_then(|row| row.split_once(" | ")) else {
            continue;
        };
        if first.starts_with("field of") {
            of_table = quoted(first).map(str::to_owned).collect();
        } else if ["command", "status"].contains(&first) {
            of_table.clear();
        } else {
            let (commands, fields) = if of_table.is_empty() {
                (quoted(first).map(str::to_owned).collect(), rest)
            } else {
                (of_table.clone(), first)
            };
            for command in commands {
                found.entry(command).or_default().extend(quoted(fields).map(str::to_owned));
            }
        }
    }
    found
}

/// All fields in a value, with their types: `a.b` for objects in objects, `a[].b` for those in lists. A list
/// itself has no name.
fn fields(value: &Value, path: &str, found: &mut BTreeSet<(String, &'static str)>) {
    let kind = match value {
        Value::Object(object) if !object.is_empty() => {
            for (name, value) in object {
                let name = if path == "origins" { "COMMIT" } else { name.as_str() };
                fields(
                    value,
                    &if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") },
                    found,
                );
            }
            return;
        }
        Value::Array(list) if list.iter().any(Value::is_object) => {
            let path = if path.is_empty() { String::new() } else { format!("{path}[]") };
            return list.iter().for_each(|value| fields(value, &path, found));
        }
        _ if path.is_empty() => return,
        Value::Array(list) if !list.is_empty() => "list",
        Value::Null | Value::Array(_) | Value::Object(_) => EMPTY,
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
    };
    found.insert((path.to_owned(), kind));
}

/// Whether a documented field is this one, or stands for everything in it.
fn covers(documented: &str, field: &str) -> bool {
    field.strip_prefix(documented).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

#[test]
fn every_command_with_json_is_documented() {
    let with_json = |help: &String| help::subcommands(help).next().is_none() && help.contains("--json");
    let commands: BTreeSet<String> =
        help::all().into_iter().filter(|(_, help)| with_json(help)).map(|(command, _)| command).collect();
    assert!(commands.contains("quota get"), "{commands:?}");
    assert_eq!(
        documented().into_keys().collect::<BTreeSet<_>>(),
        commands,
        "the page, and the commands of the program"
    );
}

/// Machines, and what their commands must print.
struct World {
    documented: Fields,
    seen: BTreeMap<String, BTreeSet<(String, &'static str)>>,
}

impl World {
    /// Runs commands, each with `--json`, and records their fields. The name of the command is what is
    /// documented.
    fn run(&mut self, machine: &Machine, commands: &[(&str, &str)]) {
        for (command, arguments) in commands {
            self.run_until(machine, command, arguments, &[]);
        }
    }

    /// Repeats a command until it has printed JSON, and a value at each of these JSON pointers.
    fn run_until(&mut self, machine: &Machine, command: &str, arguments: &str, filled: &[&str]) {
        let seen = self.seen.entry(command.into()).or_default();
        let mut missing = filled.to_vec();
        // A node may have been seen a moment ago.
        wait::until(&format!("{command} {arguments}"), || {
            let output =
                machine.sh(&format!("cd /var; HF_HUB_OFFLINE=1 hfcache {command} {arguments} --json"));
            let printed = String::from_utf8_lossy(&output.stderr).into_owned();
            assert_ne!(output.status.code(), Some(2), "{command} {arguments}: {printed}");
            let value: Value = serde_json::from_slice(&output.stdout).map_err(|_| printed)?;
            fields(&value, "", seen);
            missing.retain(|pointer| value.pointer(pointer).is_none_or(Value::is_null));
            if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?} are empty in {value}")) }
        });
    }

    /// Runs a command as a user, and records its fields.
    fn run_as(&mut self, user: &Login<'_>, command: &str, arguments: &str) {
        let value = user.json(&format!("hfcache {command} {arguments} --json"));
        fields(&value, "", self.seen.entry(command.into()).or_default());
    }

    /// Repeats each command that prints the status until it has a value at this JSON pointer.
    fn status_until(&mut self, machine: &Machine, filled: &str) {
        self.run_until(machine, "status", "", &[filled]);
        self.run_until(machine, "node status", "", &[filled]);
        self.run_until(machine, "top", "", &[&format!("/status{filled}")]);
    }

    /// Compares the fields of a command with the page.
    fn compare(&self, command: &str) {
        let seen = self.seen.get(command).unwrap_or_else(|| panic!("{command} was not tried"));
        let documented = &self.documented[command];
        for (field, _) in seen {
            assert!(
                documented.iter().any(|known| covers(known, field)),
                "{command}: {field} is not documented"
            );
        }
        for known in documented {
            assert!(
                seen.iter().any(|(field, _)| covers(known, field)),
                "{command} does not print {known}: {seen:?}"
            );
        }
    }

    /// Every released field is still there, with its type.
    fn compare_with_release(&self) {
        let mut present = BTreeSet::new();
        for (command, seen) in &self.seen {
            for (field, kind) in seen {
                // The keys of these maps are data. Only the map is recorded.
                let map = MAPS.iter().find_map(|map| Some(&field[..field.find(map)? + map.len() - 1]));
                let is_filled = |(inner, kind): &(String, &str)| covers(field, inner) && *kind != EMPTY;
                if let Some(map) = map {
                    present.insert(format!("{command}: {map} map"));
                } else if *kind != EMPTY || !seen.iter().any(is_filled) {
                    present.insert(format!("{command}: {field} {kind}"));
                }
            }
        }
        released::check_with("fields", &present, |line| is_kept(line, &present));
    }
}

/// A field that was recorded with a type must show that type. One that was empty only has to exist.
fn is_kept(line: &str, present: &BTreeSet<String>) -> bool {
    let Some((field, EMPTY)) = line.rsplit_once(' ') else { return present.contains(line) };
    present.iter().filter_map(|line| line.rsplit_once(' ')).any(|(seen, _)| covers(field, seen))
}

#[test]
fn an_empty_field_does_not_stand_in_for_a_filled_one() {
    let present =
        ["ls: revisions empty", "ls: size empty", "ls: copies[].node number"].map(String::from).into();
    for line in ["ls: revisions[].commit string", "ls: revisions[].refs empty", "ls: size number"] {
        assert!(!is_kept(line, &present), "{line}");
    }
    assert!(is_kept("ls: copies empty", &present) && !is_kept("ls: copies[].node string", &present));
}

/// Each kind of limit, for each kind of subject.
fn limits(world: &mut World, machine: &Machine) {
    for of in ["/hf/hub", "--uid 5", "--gid 5", "--default"] {
        let set = format!("{of} --bytes 1GiB --inodes 1000");
        world.run(machine, &[("quota set", &set), ("quota get", of), ("quota ls", ""), ("quota clear", of)]);
    }
    for of in ["--uid 5", "--gid 5"] {
        let set = format!("{of} --ops 100 --read 1GiB --write 1GiB");
        world.run(machine, &[("rate set", &set), ("rate get", of), ("rate ls", ""), ("rate clear", of)]);
    }
}

/// Fills the fields that tell of missing and damaged files.
fn flaws(world: &mut World, machine: &Machine) {
    machine.ok(FLAWED_CACHE);
    world.run(
        machine,
        &[
            ("ls", "org/flawed --cache /var/partial"),
            ("verify", "--cache /var/damaged"),
            ("import", "/var/damaged"),
            (
                "bundle create",
                "org/flawed --cache /var/partial --partial --sign hfcache-bundle.key -o flawed",
            ),
            ("bundle inspect", "flawed"),
            ("bundle import", "bundle --unsigned --cache $(mktemp -d)"),
        ],
    );
    // The page lists the variables of a shared directory, and only that lets damaged and foreign files in.
    world.run(machine, &[("managed off", ""), ("env", "")]);
    machine.ok("mkdir /hf/hub/foreign");
    machine.ok("cd /var; sed -i s/pass/fail/ flawed/*.tar; cp -a damaged/models--org--flawed /hf/hub/models--org--bad");
    world.run(machine, &[("bundle verify", "flawed --key hfcache-bundle.pub"), ("managed on", "--dry-run")]);
    world.run(machine, &[("managed on", "")]);
    machine.ok("for backup in /var/lib/hfcache/backups/*; do truncate -s 10 $backup; done");
    world.run(machine, &[("meta check", "")]);
}

/// Fills the fields that tell of traffic, locks and local copies.
fn activity(world: &mut World, machine: &Machine) {
    machine
        .ok("mkdir /var/folder /hf/data; head -c 2M /dev/urandom | tee /hf/data/file >/var/folder/weights");
    // Without `settle`, to show that the worker `activity` runs by itself.
    world.run_until(machine, "top", "", &["/places/0", "/users/0", "/missing/0", "/history/0"]);
    machine.ok("hfcache import /var/folder --as org/large; hfcache warm org/large");
    world.run_until(machine, "ls", "org/large --copies", &["/0/copies/0"]);
    world.run(machine, &[("why", "/hf/hub/models--org--large")]);
    machine.ok("hfcache warm /hf/data --keep");
    world.status_until(machine, "/nodes/0/facts/kept/0");
    world.run(machine, &[("warm --list", "")]);
    let locked = machine.ok("flock /hf/data/file hfcache why /hf/data/file --json || true");
    fields(&serde_json::from_str(&locked).expect("JSON"), "", world.seen.entry("why".into()).or_default());
}

/// Fills the fields that tell of downloads, and of branches that do not follow the Hub.
fn downloads(world: &mut World, site: &Site) {
    let one = site.machine(0);
    site.hub.get("/_pace?bytes=50000");
    let mut pull = site.login("bob", 0).start("hfcache pull org/slow");
    world.run_until(one, "downloads", "", &["/0/seconds_left"]);
    world.run_until(one, "top", "", &["/downloads/0"]);
    site.hub.get("/_pace?bytes=0");
    assert!(pull.wait().expect("wait for the download").success());
    site.hub.commit("org/slow", &[(WEIGHTS, Pattern::new(3, 100_000))]);
    world.run_until(one, "pull", "org/slow --include config.json", &["/0/behind"]);
    world.run(one, &[("ls", "org/slow")]);
}

/// Fills the fields that tell of the history of an upload, and of who uses the space.
fn uploads_and_space(world: &mut World, site: &Site) {
    let one = site.machine(0);
    let alice = site.login("alice", 0);
    one.ok("hfcache quota set --default --bytes 1GiB; hfcache managed set --unused-for 1s");
    alice.ok(UPLOADS);
    world.run(one, &[("log", "alice/thesis"), ("prune", "alice/thesis --keep 1 --dry-run")]);
    world.run_until(one, "space", "", &["/next/0/commit"]);
    alice.ok("cat /hf/hub/.by-name/alice/thesis/* >/dev/null");
    world.run_until(one, "usage", "--by job", &["/rows/0/job", "/days/0/day"]);
    one.ok("hfcache withdraw alice/absent --reason harmful");
    world.run_until(one, "withdraw", "", &["/0/repo"]);
    one.ok("hfcache withdraw alice/absent --undo");
    world.run_as(&alice, "space", "");
    world.run_as(&alice, "env --mount /hf", "");
    world.run_as(&alice, "env --endpoint", "");
    world.run_as(&alice, "env --jit", "");
    one.ok("hfcache pin org/slow; hfcache quota set /hf/hub --bytes 1MiB");
    world.run_until(one, "space", "", &["/problem"]);
    one.ok("hfcache quota clear /hf/hub");
}

/// Runs the commands that need a managed cache with a gateway, and users.
fn managed_site(world: &mut World) {
    let files = [("config.json", Pattern::new(2, 700)), (WEIGHTS, Pattern::new(1, 8 << 20))];
    let Some(site) = Site::new("fields", 3, |repos| Hub::put(repos, "org/slow", &files)) else { return };
    site.start("--upstream $HUB");
    site.configure("hub.recheck=1s hub.intercept=true", true);
    downloads(world, &site);
    uploads_and_space(world, &site);
    site.machine(0).ok("systemctl stop hfcache");
    world.run_until(site.machine(1), "managed status", "", &["/gateways_away/0"]);
    world.run(site.machine(1), &[("managed set", "--evict downloads")]);
}

#[test]
fn commands_print_the_documented_fields() {
    require!(Namespaces);
    let mut world = World { documented: documented(), seen: BTreeMap::new() };
    // First, because only one lab exists at a time.
    managed_site(&mut world);
    let lab = Lab::new("scripts");
    let mut network = Network::new("f");
    let [one, two, light] = ["node1", "node2", "light"].map(|name| Machine::new(&lab, &mut network, name));
    let usual = "--data /var/lib/hfcache --mount /hf --no-run";
    world.run(&one, &[("node init", usual)]);
    one.ok("systemctl start hfcache");
    let token = one.ok("hfcache token create");
    world.run(&two, &[("node join", &format!("{token} {usual}"))]);
    two.ok("systemctl start hfcache");
    let healthy = |machine: &Machine| {
        wait::until("the cluster is healthy", || {
            let status = machine.sh("hfcache status");
            if status.status.success() {
                Ok(())
            } else {
                Err(String::from_utf8_lossy(&status.stdout).into_owned())
            }
        });
    };
    healthy(&one);
    one.ok(CACHE);
    world.run(
        &one,
        &[
            ("status", ""),
            ("node status", ""),
            ("token create", "--allow mount --users 1000-2000"),
            ("token list", ""),
            ("token revoke", "$(hfcache token create)"),
            ("node allow", "node1 all"),
            ("node rotate-key", "--force"),
            ("doctor", ""),
            ("config show", ""),
            ("config log-level", "info"),
            ("config set", "mount.atime=noatime --dry-run"),
            ("config check", ""),
            ("top", ""),
            ("compress start", ""),
            ("compress stop", ""),
            ("compress status", ""),
            ("scrub start", ""),
            ("scrub pause", ""),
            ("scrub resume", ""),
            ("scrub status", ""),
            ("fsck", ""),
            ("why", "/hf/hub"),
            ("du", "/hf/hub"),
            ("share set", "/hf/dir --group 5"),
            ("share ls", ""),
            ("share clear", "/hf/dir"),
            ("import", "/var/cache --complete"),
            ("ls", ""),
            ("verify", ""),
            ("warm", "org/name"),
            ("share repo", "org/name"),
            ("alias", "short org/name"),
            ("folder", "org/name"),
            ("pin", "org/name"),
            ("ls", "org/name --copies"),
            ("unpin", "org/name"),
            ("evict", "--free 1GiB --dry-run"),
            ("pull", "org/name --dry-run"),
            ("wanted", ""),
            ("bundle keygen", ""),
            ("bundle create", "org/name -o bundle"),
            ("bundle inspect", "bundle"),
            ("bundle verify", "bundle"),
            ("bundle import", "bundle --unsigned"),
            ("bundle have", ""),
            ("managed set", "--evict nothing --curators 5"),
            ("managed status", ""),
            ("space", ""),
            // With an option in its name, a command is only compared with the release.
            ("env --mount /hf", ""),
            ("env --endpoint", ""),
            ("log", "org/name"),
            ("prune", "org/name --keep 1 --yes"),
            ("rm", "org/name --yes"),
            ("trash ls", ""),
            ("trash restore", "/hf/hub/models--org--name"),
            ("trash retention", ""),
            ("meta backup", ""),
            ("meta list", ""),
            ("meta check", ""),
            ("meta restore", "/hf/hub/models--org--name --at 1s --dry-run"),
            ("trash empty", "--yes"),
        ],
    );
    limits(&mut world, &one);
    flaws(&mut world, &one);
    activity(&mut world, &one);
    let token = one.ok("hfcache token create --allow mount");
    world.run(&light, &[("node join", &format!("{token} {usual} --light"))]);
    light.ok("systemctl start hfcache");
    world.status_until(&light, "/light/facts/session");
    world.run(&one, &[("node allow", "light mount --users 1000-2000 --dry-run")]);
    light.ok("systemctl stop hfcache");
    world.run(
        &two,
        &[("node leave", "--dry-run"), ("node drain", "node2 --dry-run"), ("node undrain", "node2")],
    );
    world.run(&one, &[("node maintenance", "node2 --for 1h"), ("node hold", "--release"), ("node ls", "")]);
    world.status_until(&one, "/nodes/1/maintenance_until");
    one.ok("hfcache node maintenance node2 --end");
    two.ok("mkdir /disk; mount -t tmpfs -o mode=700 disk /disk");
    world.run(&two, &[("disk add", "/disk"), ("disk drain", "/disk")]);
    two.ok("systemctl stop hfcache; umount /disk");
    world.run(&two, &[("status", ""), ("node status", ""), ("config show", ""), ("doctor", "")]);
    world.status_until(&one, "/nodes/1/silent_seconds");
    world.run(&one, &[("node remove", "node2 --dry-run"), ("fsck", ""), ("warm", "/hf/data --nodes node2")]);
    one.ok("cp /var/lib/hfcache/hfcache.toml /var/saved.toml");
    world.run(&one, &[("config set", LISTS), ("config show", ""), ("config check", "")]);
    one.ok("cp /var/saved.toml /var/lib/hfcache/hfcache.toml");
    // The second node goes on alone, and the first one comes back.
    one.ok("systemctl stop hfcache");
    world.run(&two, &[("recover", "--yes")]);
    two.ok("systemctl start hfcache");
    world.status_until(&two, "/nodes/1/facts/unusable_disks/~1disk");
    world.run(&two, &[("disk ls", ""), ("disk remove", "/disk")]);
    one.ok("systemctl start hfcache || true; cd /var/lib/hfcache; \
            until [ -e superseded.json ] && ! pgrep -x hfcache; do sleep 0.1; done");
    // It has run for a while without the second node, so its upkeep may have changed a file.
    world.run(&one, &[("node rejoin", "--yes")]);
    let mut checks = Checks::default();
    for command in world.documented.keys() {
        checks.run(command, || world.compare(command));
    }
    checks.run("released fields", || world.compare_with_release());
    checks.finish();
}
