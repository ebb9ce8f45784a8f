//! What commands print with `--json`, compared with `docs/scripts.md` and with what was released.

use hfcache_tests::binary::workspace;
use hfcache_tests::netns::Network;
use hfcache_tests::{Checks, Lab, Machine, help, released, require, wait};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(120);

/// Creates a cache with a small repository, and asks for one that nobody has.
const CACHE: &str = "\
commit=1111111111111111111111111111111111111111
blob=9e26dfeeb6e641a33dae4961196235bdb965b21b
mkdir -p /hf/hub/dir /var/cache/models--org--name
cd /var/cache/models--org--name
mkdir -p blobs refs snapshots/$commit
printf '{}' >blobs/$blob
ln -s ../../blobs/$blob snapshots/$commit/config.json
printf $commit >refs/main
hfcache trash retention 1d
address=http://127.0.0.1:8610/org/other/resolve/main/config.json
python3 -c 'import sys, urllib.request; urllib.request.urlopen(sys.argv[1])' $address 2>/dev/null || true
until hfcache wanted | grep org/other; do sleep 0.1; done";

/// The type of a field that is null, or has nothing in it.
const EMPTY: &str = "empty";

/// The fields of each command.
type Fields = BTreeMap<String, BTreeSet<String>>;

fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Reads the tables of the page. In those of `status`, each row has some of its fields; in the others, a command with all.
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
            let (commands, fields) = match of_table.is_empty() {
                true => (quoted(first).map(str::to_owned).collect(), rest),
                false => (of_table.clone(), first),
            };
            for command in commands {
                found.entry(command).or_default().extend(quoted(fields).map(str::to_owned));
            }
        }
    }
    found
}

/// All fields in a value, with their types: `a.b` for objects in objects, `a[].b` for those in lists. A list itself has no name.
fn fields(value: &Value, path: &str, found: &mut BTreeSet<(String, &'static str)>) {
    let kind = match value {
        Value::Object(object) if !object.is_empty() => {
            for (name, value) in object {
                fields(value, &if path.is_empty() { name.clone() } else { format!("{path}.{name}") }, found);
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
    /// Runs commands, each with `--json`, and notes their fields. The name of the command is what is documented.
    fn run(&mut self, machine: &Machine, commands: &[(&str, &str)]) {
        for (command, arguments) in commands {
            // A node may have been seen a moment ago.
            let value = wait::until(&format!("{command} {arguments}"), SOON, || {
                let output = machine.sh(&format!("cd /var; hfcache {command} {arguments} --json"));
                let said = String::from_utf8_lossy(&output.stderr).into_owned();
                serde_json::from_slice(&output.stdout).map_err(|_| said)
            });
            fields(&value, "", self.seen.entry((*command).into()).or_default());
        }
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
            // Which counters a node has depends on what has happened to it.
            let fixed = seen.iter().filter(|(field, _)| !field.contains(".counters."));
            present.extend(fixed.map(|(field, kind)| format!("{command}: {field} {kind}")));
        }
        released::check_with("fields", &present, |line| {
            let (command, rest) = line.split_once(": ").expect("a command");
            let (field, kind) = rest.rsplit_once(' ').expect("a type");
            let seen = self.seen.get(command).into_iter().flatten();
            let (inside, around): (Vec<_>, Vec<_>) = seen.partition(|(seen, _)| covers(field, seen));
            // What is empty in one run may be filled in another, and then shows its type and fields.
            let is_filled = |name: &str| {
                inside.iter().chain(&around).any(|(seen, kind)| covers(name, seen) && *kind != EMPTY)
            };
            present.contains(line)
                || (kind == EMPTY && !inside.is_empty())
                || inside.iter().chain(&around).any(|(seen, _)| covers(seen, field) && !is_filled(seen))
        });
    }
}

#[test]
fn commands_print_the_documented_fields() {
    require!(Namespaces);
    let (lab, mut network) = (Lab::new("scripts"), Network::new("f"));
    let [one, two] = ["node1", "node2"].map(|name| Machine::new(&lab, &mut network, name));
    let mut world = World { documented: documented(), seen: BTreeMap::new() };
    let usual = "--data /var/lib/hfcache --mount /hf --no-run";
    world.run(&one, &[("node init", usual)]);
    one.ok("systemctl start hfcache");
    let token = one.ok("hfcache token create");
    world.run(&two, &[("node join", &format!("{token} {usual}"))]);
    two.ok("systemctl start hfcache");
    let healthy = |machine: &Machine| {
        wait::until("the cluster is healthy", SOON, || {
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
            ("token create", ""),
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
            ("scrub start", ""),
            ("scrub pause", ""),
            ("scrub resume", ""),
            ("scrub status", ""),
            ("fsck", ""),
            ("why", "/hf/hub"),
            ("env", ""),
            ("du", "/hf/hub"),
            ("quota set", "/hf/hub --bytes 1GiB"),
            ("quota get", "/hf/hub"),
            ("quota ls", ""),
            ("quota clear", "/hf/hub"),
            ("rate set", "--uid 5 --ops 100"),
            ("rate get", "--uid 5"),
            ("rate ls", ""),
            ("rate clear", "--uid 5"),
            ("share set", "/hf/hub/dir"),
            ("share ls", ""),
            ("share clear", "/hf/hub/dir"),
            ("import", "/var/cache --complete"),
            ("ls", ""),
            ("ls", "org/name --copies"),
            ("verify", ""),
            ("warm", "org/name"),
            ("alias", "short org/name"),
            ("folder", "org/name"),
            ("pin", "org/name"),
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
            ("managed on", ""),
            ("managed set", "--evict nothing"),
            ("managed status", ""),
            ("managed off", ""),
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
    world.run(
        &two,
        &[("node leave", "--dry-run"), ("node drain", "node2 --dry-run"), ("node undrain", "node2")],
    );
    world.run(&one, &[("node maintenance", "node2 --for 1h --dry-run"), ("node hold", "--release")]);
    two.ok("mkdir /disk; mount -t tmpfs -o mode=700 disk /disk");
    world.run(&two, &[("disk add", "/disk"), ("disk drain", "/disk")]);
    two.ok("systemctl stop hfcache; umount /disk");
    world.run(&two, &[("status", ""), ("node status", "")]);
    world.run(&one, &[("node remove", "node2 --dry-run")]);
    // The second node goes on alone, and the first one comes back.
    one.ok("systemctl stop hfcache");
    world.run(&two, &[("recover", "--yes")]);
    two.ok("systemctl start hfcache");
    world.run(&two, &[("disk ls", ""), ("disk remove", "/disk")]);
    one.ok("systemctl start hfcache || true; cd /var/lib/hfcache; \
            until [ -e superseded.json ] && ! pgrep -x hfcache; do sleep 0.1; done");
    world.run(&one, &[("node rejoin", "")]);
    let mut checks = Checks::default();
    for command in world.documented.keys() {
        checks.run(command, || world.compare(command));
    }
    checks.run("released fields", || world.compare_with_release());
    checks.finish();
}
