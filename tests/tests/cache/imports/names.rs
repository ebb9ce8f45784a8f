//! Which name an import gets, and who can read it: nobody new, and the Hub's names stay the Hub's.

use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, eventually};
use std::path::Path;

const ON_HUB: [&str; 13] = [
    "copied", "cached", "private", "deleted", "hidden", "planted", "late", "closed", "gated", "shared",
    "pinned", "again", "ours",
];
const TOOLS: &str = r#"umask 022; cd /srv; N=/hf/hub/.by-name
folder() { mkdir -p $1; echo "{\"in\": \"$1\"}" >$1/config.json; echo $1 >$1/model.safetensors; }"#;

fn files(name: &str, version: u64) -> [(&'static str, Pattern); 2] {
    let seed = 1_000 * version + name.bytes().map(u64::from).sum::<u64>();
    [("config.json", Pattern::new(seed, 70)), ("model.safetensors", Pattern::new(seed, 100_000))]
}

fn root(site: &Site) -> Login<'_> {
    site.login("root", 0).after(TOOLS)
}

/// A job of a user with their own token.
fn job<'a>(site: &'a Site, user: &'static str) -> Login<'a> {
    site.login(user, 0).job(Pins::Hub2).after(&format!("export HF_TOKEN=hf_{user}"))
}

/// The users who can read the weights of a repository.
fn readers(site: &Site, repo: &str) -> String {
    let read = format!("cat /hf/hub/models--{}/snapshots/*/model.safetensors", repo.replace('/', "--"));
    let mut users = vec!["alice", "bob", "carol"];
    users.retain(|user| site.login(user, 0).run(&read).status.success());
    users.join(" ")
}

/// Imports something with one repository, and returns its name.
fn import(site: &Site, arguments: &str) -> String {
    root(site).ok(&format!("hfcache import {arguments} --quiet"))
}

fn each_directory_and_file_counts(site: &Site) {
    root(site).ok(
        "folder project/a/model; chgrp lab project; chmod 750 project
         folder project/a/hers; chown -R alice project/a/hers; chmod 700 project/a/hers
         folder project/a/his; chown -R bob project/a/his; chmod 700 project/a/his
         folder top/b/open; folder top/b/secret; chown -R alice top/b/secret; chmod -R go= top/b/secret; chmod 711 top
         folder top/b/file; chown bob top/b/file/config.json; chmod 600 top/b/file/config.json
         folder top/b/below; folder top/b/below/sub; chgrp librarians top/b/below/sub; chmod 750 top/b/below/sub
         folder top/b/denied; chgrp lab top/b/denied; chmod 705 top/b/denied
         hfcache import top --in-place",
    );
    root(site).sees("hfcache import project", "not everybody can read /srv/project");
    for (repo, wanted) in [
        ("a/model", "alice carol"),
        ("a/hers", "alice"),
        ("a/his", ""),
        ("b/open", "alice bob carol"),
        ("b/secret", "alice"),
        ("b/file", "bob"),
        ("b/below", "carol"),
        ("b/denied", ""),
    ] {
        assert_eq!(readers(site, repo), wanted, "{repo}");
    }
    let alice = site.login("alice", 0);
    alice.ok("mkdir own; echo own >own/model.safetensors; hfcache import own --as alice/own");
    assert_eq!(readers(site, "alice/own"), "alice");
    alice.ok("hfcache share repo alice/own --user bob; echo new >own/model.safetensors; hfcache import own --as alice/own");
    assert_eq!(site.login("bob", 0).ok("cat /hf/hub/.by-name/alice/own/model.safetensors"), "new");
}

fn a_repeated_import_takes_in_lost_readers(site: &Site) {
    let root = root(site).after("P=nightly/c/patients; again() { hfcache import nightly --in-place; }");
    root.ok(
        "folder nightly/c/open; folder $P; chown -R alice $P; chmod 700 $P; setfacl -m u:bob:rx $P; again",
    );
    assert_eq!(readers(site, "c/patients"), "alice bob");
    root.ok("setfacl -x u:bob $P; hfcache import nightly --in-place --dry-run");
    assert_eq!(readers(site, "c/patients"), "alice bob");
    root.sees("again", "it loses the readers");
    assert_eq!(readers(site, "c/patients"), "alice");
    root.ok("hfcache share repo c/patients --user carol; again; echo new >$P/model.safetensors; again");
    eventually("what was shared stays so", || {
        site.login("carol", 0).run("grep new /hf/hub/.by-name/c/patients/model.safetensors").status.success()
    });
    assert_eq!(readers(site, "c/open"), "alice bob carol");
    root.ok("chgrp lab nightly; chmod 750 nightly; again");
    assert_eq!(readers(site, "c/open"), "alice carol");
}

fn a_cache_that_moves_takes_its_readers_along(site: &Site) {
    let root = root(site);
    root.ok("for name in closed later; do
             R=moving/$name/hub/models--lab--$name; C=$(printf %040d 7); B=$(echo $name | sha256sum | cut -c -64)
             mkdir -p $R/snapshots/$C $R/refs $R/blobs; printf $C >$R/refs/main; echo $name >$R/blobs/$B
             ln -s ../../blobs/$B $R/snapshots/$C/model.safetensors
         done; hfcache import moving");
    assert_eq!(readers(site, "lab/closed"), "alice bob carol");
    root.ok("cd moving; mv closed private; chgrp lab private; chmod 750 private; mv later open");
    root.sees("hfcache import moving", "lab/closed: it loses the readers");
    assert_eq!(
        ["lab/closed", "lab/later"].map(|repo| readers(site, repo)),
        ["alice carol", "alice bob carol"]
    );
    root.ok(
        "mv moving/open moving/last; hfcache import moving; chown alice moving/last; chmod 700 moving/last",
    );
    root.sees("hfcache import moving", "lab/later: it loses the readers");
    assert_eq!(readers(site, "lab/later"), "alice");
}

fn a_folder_keeps_its_name_when_a_directory_above_it_is_renamed(site: &Site) {
    let root = root(site);
    root.ok("folder above/first/lab/stays; folder above/other/still; hfcache import above");
    // The source no longer has the first commit when it moves.
    root.ok("echo newer >above/first/lab/stays/model.safetensors; hfcache import above");
    root.ok(
        "mv above/first above/second; hfcache import above; chown alice above/second; chmod 700 above/second",
    );
    root.sees("hfcache import above", "lab/stays: it loses the readers");
    assert_eq!(readers(site, "lab/stays"), "alice");
    root.ok("! ls -d /hf/hub/models--imported--stays*");
}

fn the_former_names_of_a_folder_lose_readers_with_it(site: &Site) {
    for (tree, option) in [("copied", ""), ("left", "--in-place")] {
        let root = root(site).after(&format!("T=former-{tree}; again() {{ hfcache import $T {option}; }}"));
        let names = ["one", "two", "three"].map(|place| format!("{place}/{tree}"));
        root.ok(&format!(
            "folder $T/one/{tree}; folder $T/other/{tree}; again; cat $N/one/{tree}/* >/dev/null"
        ));
        root.ok("mv $T/one $T/two; again; mv $T/two $T/three; again");
        let can_enter = |name: &String| {
            site.login("bob", 0).run(&format!("ls /hf/hub/.by-name/{name}/")).status.success()
        };
        assert_eq!(names.each_ref().map(can_enter), [true; 3], "{tree}");
        root.ok("chown alice $T/three; chmod 700 $T/three");
        root.sees("again", &format!("one/{tree}: it loses the readers"));
        assert_eq!(names.each_ref().map(can_enter), [false; 3], "{tree}");
        assert_eq!(readers(site, &names[0]), "alice");
    }
}

fn a_folder_stays_out_of_the_hubs_repository(site: &Site) {
    root(site).ok("folder copies/org/copied");
    let name = import(site, "copies --in-place");
    assert!(name.starts_with("imported/copied_"), "{name}");
    root(site).ok("test ! -e /hf/hub/models--org--copied");
    root(site).outside(Pins::Hub2).ok("hf download org/cached --cache-dir group/.cache/huggingface/hub");
    assert_eq!(import(site, "group"), "org/cached");
    root(site).ok("hfcache pull org/copied");
    for name in ["copied", "cached"] {
        site.hub.get(&format!("/_gate?repo=org/{name}&tokens=hf_alice"));
        site.hub.commit(&format!("org/{name}"), &files(name, 2));
        job(site, "alice").ok(&format!("hfcache pull org/{name}"));
        job(site, "alice").fetches(&format!("org/{name}"), &files(name, 2));
        assert_eq!(readers(site, &format!("org/{name}")), "alice");
    }
    assert_eq!(
        site.login("bob", 0).ok(&format!("cat /hf/hub/.by-name/{name}/model.safetensors")),
        "copies/org/copied"
    );
}

fn a_private_download_follows_the_hub(site: &Site) {
    for name in ["private", "deleted"] {
        site.hub.get(&format!("/_hide?repo=org/{name}&tokens=hf_carol,hf_bob"));
        let carol = site.login("carol", 0).outside(Pins::Hub2);
        carol.ok(&format!("HF_TOKEN=hf_carol hf download org/{name} --cache-dir hub"));
    }
    root(site).ok("hfcache import ~carol/hub; hfcache import ~carol/hub");
    assert_eq!(readers(site, "org/private"), "carol");
    site.hub.commit("org/private", &files("private", 2));
    for user in ["carol", "bob"] {
        job(site, user).ok("hfcache pull org/private");
        job(site, user).fetches("org/private", &files("private", 2));
    }
    job(site, "alice").refused("hfcache pull org/private", "org/private");
    // The cluster may have the only copy now.
    site.hub.get("/_hide?repo=org/deleted&tokens=hf_other");
    job(site, "carol").run("hfcache pull org/deleted");
    assert_eq!(readers(site, "org/deleted"), "carol");
}

fn the_hub_opens_only_what_it_has_published(site: &Site) {
    let alice = site.login("alice", 0).outside(Pins::Hub2).after("R=hub/models--org--planted");
    alice.ok("hf download org/planted --cache-dir hub; rm -r $R/trees; echo confidential >$(echo $R/snapshots/*)/notes");
    root(site).run("hfcache import ~alice/hub");
    assert_eq!(readers(site, "org/planted"), "alice bob carol");
    // No commit of this cache is on the Hub.
    alice.ok("hf download org/hidden --cache-dir other; cd other/models--org--hidden; rm -r trees
              printf %040d 1 >refs/main; mv snapshots/* snapshots/$(cat refs/main)");
    let name = import(site, "~alice/other");
    assert!(name.starts_with("imported/"), "{name}");
    assert_eq!(readers(site, &name), "alice");
    assert_eq!(site.login("bob", 0).ok("grep -rls confidential /hf/hub/models--* /hf/imported || true"), "");
}

fn snapshots_and_tokens_get_no_name(site: &Site) {
    let root = root(site).after(&format!("T=hf_{}", "aBcDeFgHiJkLmNoPq".repeat(2)));
    root.ok("folder fileset/.snapshots/daily/d/tuned; folder fileset/d/tuned");
    assert_eq!(import(site, "fileset --in-place"), "d/tuned");
    assert_eq!(root.ok("cat $N/d/tuned/model.safetensors"), "fileset/d/tuned");
    root.ok("folder leaky/d/clone; (cd leaky/d/clone; echo $T >get.sh; git init -qb main; git add .
               git -c user.name=a -c user.email=a@example.org commit -qm Add)
             R=leaky/hub/models--d--cached; S=$R/snapshots/$(printf %040d 2); mkdir -p $S $R/blobs
             for file in get.sh config.json; do
               blob=$(git hash-object leaky/d/clone/$file); cp leaky/d/clone/$file $R/blobs/$blob; ln -s ../../blobs/$blob $S/$file
             done
             hfcache import leaky");
    assert_eq!(root.ok("grep -Rls $T /hf/hub/models--d--*/blobs || true"), "");
    root.ok("cat $N/d/clone/config.json /hf/hub/models--d--cached/snapshots/*/config.json");
}

fn owners_go_on_after_the_move(site: &Site) {
    root(site).ok("folder moved/speech/old; folder moved/speech/kept; chown -R alice moved/speech
                   hfcache import moved; mv moved moved.old; ln -s /hf/imported/srv/moved moved");
    site.login("bob", 0).refused("hfcache rm speech/old --yes", "only root and curators");
    site.login("alice", 0).after(TOOLS).ok(
        "hfcache rm speech/old --yes; rm -r moved/speech/old; folder moved/speech/new; echo new >moved/speech/kept/model.safetensors",
    );
    assert_eq!(import(site, "moved"), "speech/kept\nspeech/new");
    eventually("the name follows its folder", || {
        root(site).ok("cat $N/speech/kept/model.safetensors") == "new"
    });
}

fn a_folder_with_too_many_files_is_not_read(site: &Site) {
    let root = root(site);
    // Each of these characters takes six bytes in the list.
    root.ok(r#"folder many; cd many; D=$(printf '\001%.0s' $(seq 250)); for _ in $(seq 14); do mkdir $D; cd $D; done; seq 3300 | xargs touch"#);
    for option in ["--dry-run", ""] {
        root.refused(&format!("hfcache import many --as e/many {option}"), "larger than the limit of 64 MiB");
    }
    root.ok("test ! -e /hf/hub/models--e--many; test ! -e /hf/hub/.incoming/0/models--e--many; rm -r many");
}

fn a_later_gateway_gives_the_hub_its_names(site: &Site) {
    let root = root(site);
    site.configure("hub.upstream=http://127.0.0.1:9", true);
    root.ok("for name in late closed gated ours pinned again shared; do folder early/org/$name; done
             chown alice early/org/closed; chmod 700 early/org/closed; hfcache import early; hfcache pin org/pinned
             cd /hf/hub/models--org--shared/refs; cp main by-name");
    assert_eq!(site.login("bob", 0).ok("cat /hf/hub/.by-name/org/late/model.safetensors"), "early/org/late");
    site.hub.get("/_gate?repo=org/gated&tokens=hf_alice");
    site.hub.get("/_hide?repo=org/ours&tokens=hf_carol");
    site.configure(&format!("hub.upstream={}", site.hub.endpoint()), true);

    root.ok("hfcache pull org/late org/ours org/pinned org/shared");
    job(site, "alice").ok("hfcache pull org/gated");
    assert_eq!(readers(site, "org/gated"), "alice");
    for name in ["late", "closed", "shared"] {
        job(site, "bob").fetches(&format!("org/{name}"), &files(name, 1));
    }
    // The Hub has not had this name when it was first asked.
    job(site, "carol").ok("hfcache pull org/ours");
    let names = import(site, "early");
    let generated = |name: &str| names.lines().find(|line| line.starts_with(&format!("imported/{name}_")));
    for name in ["late", "gated", "again"] {
        let path = format!("$N/{}", generated(name).expect(name));
        assert_eq!(root.ok(&format!("cat {path}/model.safetensors")), format!("early/org/{name}"));
    }
    assert_eq!(readers(site, generated("closed").expect("a name")), "alice");
    root.ok("! ls -d /hf/hub/models--imported--*/refs/by-name");
    for name in ["ours", "pinned", "shared"] {
        assert_eq!(root.ok(&format!("cat $N/org/{name}/model.safetensors")), format!("early/org/{name}"));
    }

    // A folder that has the branch `by-name` is not what a lock file says about `main`.
    let lock = "echo org/shared@main $(cat /hf/hub/models--org--shared/refs/main) >lock; eval \"$(hfcache env --lock lock)\"";
    site.login("bob", 0)
        .after(lock)
        .refused("cat /hf/hub/.by-name/org/shared/model.safetensors", "Permission denied");
    root.refused("chmod 700 early/org/shared; hfcache import early", "hfcache rm org/shared@by-name");
}

const CHECKS: &[Check<Site>] = &[
    ("each_directory_and_file_counts", each_directory_and_file_counts),
    ("a_repeated_import_takes_in_lost_readers", a_repeated_import_takes_in_lost_readers),
    ("a_cache_that_moves_takes_its_readers_along", a_cache_that_moves_takes_its_readers_along),
    (
        "a_folder_keeps_its_name_when_a_directory_above_it_is_renamed",
        a_folder_keeps_its_name_when_a_directory_above_it_is_renamed,
    ),
    ("the_former_names_of_a_folder_lose_readers_with_it", the_former_names_of_a_folder_lose_readers_with_it),
    ("a_folder_stays_out_of_the_hubs_repository", a_folder_stays_out_of_the_hubs_repository),
    ("a_private_download_follows_the_hub", a_private_download_follows_the_hub),
    ("the_hub_opens_only_what_it_has_published", the_hub_opens_only_what_it_has_published),
    ("snapshots_and_tokens_get_no_name", snapshots_and_tokens_get_no_name),
    ("owners_go_on_after_the_move", owners_go_on_after_the_move),
    ("a_folder_with_too_many_files_is_not_read", a_folder_with_too_many_files_is_not_read),
    ("a_later_gateway_gives_the_hub_its_names", a_later_gateway_gives_the_hub_its_names),
];

#[test]
fn a_name_opens_nothing_and_hides_nothing() {
    let publish = |repos: &Path| {
        for name in ON_HUB {
            Hub::put(repos, &format!("org/{name}"), &files(name, 1));
        }
    };
    let Some(site) = Site::new("names", 1, publish) else { return };
    site.start("--upstream $HUB");
    site.login("root", 0).ok("mount -t tmpfs -o mode=755 covered /srv");
    Checks::run_all(&site, CHECKS);
}
