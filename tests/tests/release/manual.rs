//! The manual: its commands work in the order in which they are written, its pages are complete, and its
//! links lead somewhere. The procedures for failures are in `operations.rs`.

use hfcache_tests::binary::workspace;
use hfcache_tests::hf::Pins;
use hfcache_tests::netns::Network;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::procedure::home;
use hfcache_tests::{Checks, Lab, Machine, Procedure, day, require};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Machines with their names on the pages.
struct World {
    machines: Vec<Machine>,
    network: Network,
    lab: Lab,
}

impl World {
    /// `None` if machines can't be simulated here.
    fn new(name: &str, machines: usize, start: fn(&Lab, &mut Network, &str) -> Machine) -> Option<Self> {
        require!(Namespaces);
        let lab = Lab::new(name);
        let mut network = Network::new("d");
        let machine = |n| start(&lab, &mut network, &format!("node{n}"));
        let machines: Vec<Machine> = (1..=machines).map(machine).collect();
        for machine in &machines {
            put_caches(&home_of_root(machine).join(".cache/huggingface/hub"));
        }
        Some(Self { machines, network, lab })
    }

    /// Gives every machine an empty directory, because it shares most directories with this one.
    fn cover(&self, directories: &str) {
        for machine in &self.machines {
            machine.ok(&format!("for d in {directories}; do mkdir -p $d; mount -t tmpfs covered $d; done"));
        }
    }

    fn spend_day(&mut self, machine: usize) {
        day::on_machine(&self.machines[machine], &mut self.network, &self.lab);
    }

    fn follow(&self, procedure: &Procedure) {
        let machines: Vec<_> = self.machines.iter().map(|machine| (machine.name(), machine)).collect();
        procedure.follow(&machines);
    }
}

/// On the disk of a machine, as a path on this one.
fn home_of_root(machine: &Machine) -> PathBuf {
    machine.path(home(false))
}

/// Stores a commit of a repository in a cache, like a client.
fn put_repo(cache: &Path, repo: &str, commit: &str, reference: &str, files: &[(&str, Pattern)]) {
    let repo = cache.join(repo);
    let snapshot = repo.join("snapshots").join(commit);
    let reference = repo.join("refs").join(reference);
    for dir in [&snapshot, &repo.join("blobs"), reference.parent().expect("a directory")] {
        fs::create_dir_all(dir).expect("create a directory of the cache");
    }
    for (name, content) in files {
        let sha256 = content.sha256();
        let blob = repo.join("blobs").join(&sha256);
        if !blob.exists() {
            content.write(&blob).expect("write a blob");
        }
        symlink(format!("../../blobs/{sha256}"), snapshot.join(name)).expect("link a blob");
    }
    fs::write(reference, commit).expect("write a branch");
}

/// The repositories that the pages mention.
fn put_caches(cache: &Path) {
    let [one, two, three] = ["1", "2", "3"].map(|digit| digit.repeat(40));
    let weights = [("config.json", Pattern::new(1, 700)), ("model.safetensors", Pattern::new(2, 300_000))];
    put_repo(cache, "models--org--name", &one, "main", &weights);
    put_repo(cache, "models--org--name", &two, "refs/pr/1", &weights[..1]);
    put_repo(cache, "models--org--model", &one, "main", &weights);
    put_repo(cache, "models--timm--resnet18.a1_in1k", &one, "main", &weights);
    put_repo(cache, "datasets--org--name", &three, "main", &[("data.csv", Pattern::new(3, 90_000))]);
    put_repo(cache, "datasets--org--data", &three, "main", &[("data.csv", Pattern::new(4, 90_000))]);
}

/// Follows the quick start with the two files that it asks for.
fn start_quickly(world: &mut World) {
    for machine in &world.machines {
        let home = home_of_root(machine);
        fs::copy(hfcache_tests::binary::hfcache(), home.join("hfcache")).expect("copy the program");
        let unit = workspace().join("deploy/systemd/hfcache.service");
        fs::copy(unit, home.join("hfcache.service")).expect("copy the unit");
    }
    world.follow(&Procedure::page("quick-start.md"));
    let seen = world.machines[2].ok("hfcache ls");
    assert!(seen.contains("datasets/org/name"), "{seen}");
    world.follow(&Procedure::page("upgrading.md"));
    world.spend_day(0);
}

#[test]
fn the_quick_start_works() {
    let Some(mut world) = World::new("quick-start", 3, Machine::new) else { return };
    world.cover("/usr/local/bin /etc/systemd/system");
    start_quickly(&mut world);
}

#[test]
#[ignore = "release platforms: installs a Debian first"]
fn the_quick_start_works_on_a_fresh_debian() {
    require!(Debian);
    let Some(mut world) = World::new("debian", 3, Machine::with_debian) else { return };
    start_quickly(&mut world);
}

#[test]
fn the_installation_works() {
    let Some(world) = World::new("installation", 3, Machine::new) else { return };
    world.follow(&Procedure::page("installation.md"));
}

#[test]
fn a_compute_node_is_added() {
    let Some(world) = World::new("compute", 2, Machine::new) else { return };
    world.machines[0]
        .ok("hfcache node init --data /var/lib/hfcache --mount /hf --no-run; systemctl start hfcache");
    world.follow(&Procedure::page("compute-nodes.md"));
}

#[test]
fn a_shared_directory_is_converted() {
    let Some(world) = World::new("conversion", 1, Machine::new) else { return };
    let one = &world.machines[0];
    one.ok(
        "hfcache node init --unmanaged --data /var/lib/hfcache --mount /hf --no-run; systemctl start hfcache",
    );
    one.ok(&format!("hfcache import --complete {}/.cache/huggingface/hub", home(false)));
    world.follow(&Procedure::page("shared-directory.md"));
    assert!(one.ok("hfcache managed status").starts_with("The cache is managed."));
}

#[test]
fn users_and_administrators_can_do_what_their_pages_say() {
    let Some(world) = World::new("pages", 1, Machine::new) else { return };
    let one = &world.machines[0];
    // In a place that every user can read.
    let python = Pins::Hub2.program("python");
    let environment = python.ancestors().nth(2).expect("the directory of the environment").display();
    world.cover("/media /usr/share/modules/modulefiles /etc/slurm /etc/jupyter /etc/ipython");
    one.ok(&format!(
        "mkdir /run/python; mount --bind {environment} /run/python; \
         printf '#!/bin/sh\nexec /run/python/bin/python \"$@\"\n' >/programs/python; chmod +x /programs/python"
    ));
    one.ok("hfcache node init --data /var/lib/hfcache --mount /hf --no-run; systemctl start hfcache");
    one.ok(&format!("mkdir /media/usb; hfcache import --complete {}/.cache/huggingface/hub", home(false)));
    let mut checks = Checks::default();
    for page in [
        "managed.md",
        "space.md",
        "users.md",
        "security.md",
        "tuning.md",
        "slurm.md",
        "cache.md",
        "bundles.md",
        "copies.md",
        "usage.md",
        "withdrawing.md",
    ] {
        checks.run(page, || world.follow(&Procedure::page(page)));
    }
    checks.run("operations.md", || world.follow(&Procedure::read("Logs")));
    checks.finish();
}

/// The tables of contents of the manual and of the developers' book.
const MANUAL: &str = "SUMMARY.md";
const DEVELOPERS_BOOK: &str = "SUMMARY-dev.md";

/// All pages of both books, without their tables of contents.
fn pages() -> BTreeSet<PathBuf> {
    let docs = workspace().join("docs");
    let mut found = BTreeSet::new();
    for dir in
        [docs.clone(), docs.join("dev"), docs.join("formats"), docs.join("adr"), docs.join("reference")]
    {
        for entry in fs::read_dir(dir).expect("list the pages") {
            let path = entry.expect("list the pages").path();
            let is_contents = path.ends_with(MANUAL) || path.ends_with(DEVELOPERS_BOOK);
            if path.extension().is_some_and(|e| e == "md") && !is_contents {
                found.insert(path.strip_prefix(&docs).expect("a page").to_owned());
            }
        }
    }
    found
}

fn links(text: &str) -> impl Iterator<Item = &str> {
    text.split("](").skip(1).filter_map(|rest| rest.split(')').next())
}

fn pages_of(book: &str) -> BTreeSet<PathBuf> {
    let contents = fs::read_to_string(workspace().join("docs").join(book)).expect("read the contents");
    links(&contents).map(PathBuf::from).collect()
}

#[test]
fn the_table_of_contents_is_complete() {
    let manual = pages_of(MANUAL);
    let developers = pages_of(DEVELOPERS_BOOK);
    assert_eq!(pages(), &manual | &developers, "the pages in docs, and those that the books list");
    assert_eq!(&manual & &developers, BTreeSet::new(), "pages in both books");
}

/// The name that a forge and mdBook give to a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.map(|c| if c == ' ' { '-' } else { c.to_ascii_lowercase() }).collect()
}

#[test]
fn links_lead_to_headings_that_exist() {
    let docs = workspace().join("docs");
    let mut wrong = Vec::new();
    for page in pages().into_iter().chain(["../README.md".into(), "../CHANGELOG.md".into()]) {
        let text = fs::read_to_string(docs.join(&page)).expect("read a page");
        for (target, heading) in links(&text).filter_map(|link| link.split_once('#')) {
            let target = match target {
                "" => docs.join(&page),
                _ if target.contains("://") => continue,
                _ => docs.join(&page).with_file_name(target),
            };
            let target = fs::read_to_string(&target).unwrap_or_default();
            let mut headings = target.lines().filter(|line| line.starts_with('#'));
            if !headings.any(|line| anchor(line.trim_start_matches('#')) == heading) {
                wrong.push(format!("{}: #{heading}", page.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "these headings do not exist:\n{}", wrong.join("\n"));
}

/// The addresses in `href="…"` of a page.
fn addresses(html: &str) -> impl Iterator<Item = &str> {
    html.split("href=\"").skip(1).filter_map(|rest| rest.split(['"', '#']).next())
}

#[test]
fn the_book_is_built_with_working_links() {
    let built = Command::new("make").arg("manual").current_dir(workspace()).output().expect("run make");
    assert!(built.status.success(), "make manual: {}", String::from_utf8_lossy(&built.stderr));
    let book = workspace().join("target/manual/docs");
    let mut wrong = Vec::new();
    for page in pages() {
        let page = page.with_extension("html").display().to_string().replace("README", "index");
        let html =
            fs::read_to_string(book.join(&page)).unwrap_or_else(|error| panic!("read {page}: {error}"));
        for address in addresses(&html).filter(|address| !address.is_empty() && !address.contains(':')) {
            if !book.join(&page).with_file_name(address).exists() {
                wrong.push(format!("{page}: {address}"));
            }
        }
    }
    assert!(wrong.is_empty(), "these links lead nowhere:\n{}", wrong.join("\n"));
}
