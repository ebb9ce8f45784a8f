//! What people bring to a cluster without internet access: caches that were copied badly, folders, clones,
//! and bundles of what was wanted.

mod leaving;
mod mirror;
mod names;
mod nightly;
mod sources;
mod upkeep;

use hfcache_tests::eventually;
use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks};

const FILES: &hf::Files<'_> = &[
    ("config.json", Pattern::new(1, 700)),
    ("model.safetensors", Pattern::new(2, 300_000)),
    ("sub/vocab.txt", Pattern::new(3, 700)),
];
/// In root's home: the directory of the model in a cache.
const SOURCE: &str = "laptop/models--acme--model";

fn root(site: &Site) -> Login<'_> {
    site.login("root", 0).after(&format!("S={SOURCE}"))
}

/// Imports what a script has prepared in a directory, directly and through a bundle. Both must give the whole
/// model.
#[track_caller]
fn arrives(site: &Site, name: &str, prepare: &str) {
    let root = root(site).after(&format!("D={name}"));
    root.ok(&format!("{prepare}\nhfcache import $D --as acme/$D --complete"));
    root.ok("HF_HUB_OFFLINE=1 hfcache bundle create --folder $D --as bundled/$D --complete -o $D.bundle; hfcache bundle import $D.bundle --unsigned --public");
    for namespace in ["acme", "bundled"] {
        site.login("bob", 0).job(Pins::Hub2).fetches(&format!("{namespace}/{name}"), FILES);
    }
}

fn lost_links_are_rebuilt(site: &Site) {
    arrives(site, "dropped", "cp -a $S $D; find $D -type l -delete");
    arrives(
        site,
        "copied",
        "cp -rL $S $D; rm -r $D/trees; touch $D/refs/.DS_Store $(echo $D/snapshots/*)/._config.json",
    );
    let as_text = "cp -a $S $D; rm -r $D/trees; for link in $(find $D -type l); do \
                   target=$(readlink $link); rm $link; printf %s $target >$link; done";
    arrives(site, "text", as_text);
    root(site).ok("hfcache verify acme/text --json | grep '\"unknown\": 0'");
}

fn what_cannot_be_right_is_refused(site: &Site) {
    let root = root(site).after("rm -rf bad; mkdir -p bad other; B=bad/models--acme--bad");
    for (prepare, words) in [
        ("cp -rL $S $B; rm -r $B/trees; truncate -s 1000 $B/snapshots/*/model.safetensors", "cut off"),
        ("cp -a $S $B; rm -r $B/trees; find $B -type l -delete", "no files to import"),
        (
            "mkdir $B; printf 'version https://git-lfs.github.com/spec/v1\\noid sha256:%064d\\nsize 5\\n' 0 >$B/model.bin",
            "git lfs pull",
        ),
        ("mkdir $B", "nothing to import"),
        ("touch bad/config.json", "--as ORG/NAME"),
    ] {
        root.refused(&format!("{prepare}; hfcache import bad --cache other"), words);
    }
    root.ok("test ! -e other/models--acme--bad/refs/main");
    // With a mirror, it only costs the name.
    root.sees(
        "cp -rL $S $B; rm -r $B/trees; truncate -s 1000 $B/snapshots/*/model.safetensors; hfcache import bad",
        "cut off",
    );
    root.ok("test ! -e /hf/hub/models--acme--bad/refs/main");
    root.sees(
        "cp -a $S $B; mkdir bad/buckets--a--b; hfcache import bad --cache other --dry-run",
        "skipped buckets--a--b",
    );
    root.refused(
        "cp -a $S $B; echo 1 >bad/model.gguf; hfcache import bad --cache other --dry-run",
        "keep the source: bad/model.gguf",
    );
    root.sees(
        "cp -a $S $B; mkdir bad/models--a--b; hfcache import bad --cache other --dry-run",
        "skipped a/b, which has no files",
    );
}

fn folders_and_clones_are_imported(site: &Site) {
    let published = root(site).ok("cat $S/refs/main");
    let main = |name: &str| root(site).ok(&format!("cat /hf/hub/models--acme--{name}/refs/main"));
    site.login("root", 0).outside(Pins::Hub2).ok("hf download acme/model --local-dir local");
    arrives(site, "local", "touch $D/.DS_Store");
    assert_eq!(main("local"), published);
    root(site)
        .ok("echo notes >local/notes.txt; echo {} >local/config.json; hfcache import local --as acme/local");
    eventually("the path has the changes", || {
        root(site).run("diff -r -x '.*' local /hf/hub/.by-name/acme/local/").status.success()
    });

    arrives(site, "plain", "cp -rL $S/snapshots/* $D; touch $D/Thumbs.db");
    root(site).sees("hfcache import plain --as acme/plain", "3 files have no known hash");
    root(site).sees("hfcache verify acme/plain --json", "\"unknown\": 3");
    arrives(
        site,
        "named",
        "mkdir -p $D/refs $D/snapshots; cp -rL $S/snapshots/* $D/snapshots/local; printf local >$D/refs/main",
    );

    // As git-lfs leaves it: the commit has a pointer, and the directory the content.
    let clone = "cp -rL $S/snapshots/* $D; (cd $D; mv model.safetensors ..; \
        printf 'version https://git-lfs.github.com/spec/v1\\noid sha256:%s\\nsize 300000\\n' \
          $(sha256sum <../model.safetensors | cut -c -64) >model.safetensors; \
        git init -qb main; git add .; git -c user.name=a -c user.email=a@example.org commit -qm Add; \
        git remote add origin https://huggingface.co/acme/clone; mv ../model.safetensors .)";
    arrives(site, "clone", clone);
    assert_eq!(main("clone"), root(site).ok("git -C clone rev-parse HEAD"));
    root(site).sees("hfcache import clone", "acme/clone  nothing new");
}

fn the_last_use_is_kept(site: &Site) {
    root(site).ok("cp -a $S old; touch -d 2024-02-03T12:00Z old/blobs/*; hfcache import old --as acme/old");
    root(site).sees("hfcache ls --json acme/old | grep -m 1 accessed", "2024-02-03");
    // The mirror copies the blobs of a whole cache, which is no use of them.
    root(site)
        .ok("mkdir dated; cp -a old dated/models--acme--dated; touch -d 2024-02-03T12:00Z dated/*/blobs/*");
    root(site).sees("hfcache import dated; hfcache ls --json acme/dated | grep -m 1 accessed", "2024-02-03");
}

fn three_commands_cross_the_air_gap(site: &Site) {
    let root = root(site);
    let bob = site.login("bob", 0).job(Pins::Hub2);
    site.hub.get("/_move?old=old&new=acme/formats");
    for request in [
        "old --file config.json",
        "acme/adapter",
        "acme/typo --file config.json",
        "acme/odd --revision \"it's --all\"",
        "acme/fast --type kernel",
    ] {
        bob.refused(&format!("python $TESTS/fetch.py {request}"), "hfcache wanted");
    }
    let wanted = || root.ok("hfcache wanted --export wanted.txt >/dev/null; xargs <wanted.txt");
    site.settle();
    root.sees("hfcache wanted --export wanted.txt", "wrote the list to wanted.txt");
    assert_eq!(wanted(), "acme/typo hf.co/acme/adapter/tree/main kernels/acme/fast old");

    let outside = root.after("export HF_ENDPOINT=$HUB");
    let create = "hfcache bundle create --from wanted.txt";
    site.hub.get("/_cut?file=acme/formats/model.safetensors&after=1000&times=1");
    outside.refused(&format!("{create} -o first"), "acme/adapter is an adapter for acme/model");
    outside.refused(&format!("{create} --with-base -o second"), "acme/typo: ");
    let sent = ["model.safetensors", "pytorch_model.bin"]
        .map(|file| site.hub.count(&format!("BYTES acme/formats/{file}")));
    assert_eq!(sent, [300_000, 0]);

    let odd = r"printf 'no/such@$(touch run)<b>\nno/such@\033[31m\nACME/Formats\n' >odd.txt";
    outside.refused(&format!("{odd}; hfcache bundle create --from odd.txt -o odd"), r"\u{1b}[31m");
    root.sees("test ! -e run; hfcache bundle inspect odd", "acme/formats");

    root.ok("hfcache bundle import first --unsigned");
    assert_eq!(wanted(), "acme/typo");
    for name in ["old", "acme/formats", "ACME/Formats"] {
        bob.fetches(&format!("{name} --file model.safetensors"), &FILES[1..2]);
    }
    bob.fetches("acme/model", FILES);
    bob.fetches("acme/fast --type kernel", FILES);
}

fn commands_take_what_people_paste(site: &Site) {
    let bob = site.login("bob", 0);
    root(site).ok("hfcache import $S");
    for option in ["--mount /hf", "--mount /hf/", "--data /var/lib/hfcache"] {
        bob.ok(&format!(
            "hfcache ls {option} https://huggingface.co/ACME/model/tree/main; hfcache pull {option} models--acme--model; \
             hfcache managed status {option}; hfcache bundle have {option}"
        ));
    }
    bob.ok("hfcache bundle keygen -o a.key; hfcache bundle have >have; for f in a.key a.pub have; do \
            sed -i '1s/^/\\xef\\xbb\\xbf/; s/$/ \\r/' $f; echo >>$f; done; \
            hfcache bundle create acme/model --have have --sign a.key -o b; hfcache bundle verify b --key a.pub");
    bob.refused("truncate -s 3G huge; hfcache bundle verify b --key huge", "larger than 4.0 KiB");
}

const CHECKS: &[Check<Site>] = &[
    ("three_commands_cross_the_air_gap", three_commands_cross_the_air_gap),
    ("lost_links_are_rebuilt", lost_links_are_rebuilt),
    ("what_cannot_be_right_is_refused", what_cannot_be_right_is_refused),
    ("folders_and_clones_are_imported", folders_and_clones_are_imported),
    ("the_last_use_is_kept", the_last_use_is_kept),
    ("commands_take_what_people_paste", commands_take_what_people_paste),
];

#[test]
fn whatever_people_bring_loads_or_is_refused() {
    let Some(site) = Site::new("bringing", 1, |repos| {
        for repo in ["acme/model", "acme/formats", "kernels/acme/fast"] {
            Hub::put(repos, repo, FILES);
        }
        Hub::put(repos, "acme/formats", &[("pytorch_model.bin", Pattern::new(4, 300_000))]);
        Hub::put(repos, "acme/adapter", &[("adapter_model.safetensors", Pattern::new(5, 100_000))]);
        let config = repos.join("acme/adapter/adapter_config.json");
        std::fs::write(config, r#"{"base_model_name_or_path": "acme/model"}"#)
            .expect("write a configuration");
    }) else {
        return;
    };
    site.start("");
    site.login("root", 0).outside(Pins::Hub2).ok("HF_HUB_CACHE=laptop hf download acme/model");
    Checks::run_all(&site, CHECKS);
}
