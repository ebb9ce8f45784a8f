//! One bundle brings what a job needs to a cluster without a gateway, and no more.

use super::{WEIGHTS, model, python};
use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::Site;

const VAE: (&str, Pattern) = ("split/vae/vae.safetensors", Pattern::new(9, 100_000));
const UNUSED: (&str, Pattern) = ("pytorch_model.bin", Pattern::new(8, 100_000));

#[test]
fn a_request_a_trial_run_and_a_lock_file_each_bring_their_files() {
    let Some(site) = Site::new("one-trip", 1, |repos| {
        Hub::put(repos, "acme/pack", &[VAE, ("split/unet/unet.safetensors", Pattern::new(7, 100_000))]);
        for (seed, name) in (1..).zip(["acme/tried", "acme/locked"]) {
            Hub::put(repos, name, &model(seed, 100_000));
            Hub::put(repos, name, &[UNUSED]);
        }
    }) else {
        return;
    };
    site.start("");
    let root = site.login("root", 0);
    let connected = root.outside(Pins::Hub2).after("export HF_HUB_CACHE=outside");
    let alice = site.login("alice", 0).job(Pins::Hub2);
    // A copy has only what is stored.
    let has = |repo: &str| {
        let copy = format!("cd $(mktemp -d); cp -a /hf/hub/models--acme--{repo} copy");
        root.ok(&format!("{copy}; cd copy/snapshots/*; find . -type l | sort | xargs"))
    };

    let job = format!("acme/pack --file {}", VAE.0);
    alice.refused(&format!("python $TESTS/fetch.py {job}"), "acme/pack");
    site.settle();
    root.ok("hfcache wanted --export wanted.txt");
    connected.ok("hfcache bundle create --from wanted.txt -o wanted");
    root.ok("hfcache bundle import wanted --unsigned");
    alice.fetches(&job, &[VAE]);
    assert_eq!(has("pack"), format!("./{}", VAE.0));

    let files = format!("--file config.json --file {WEIGHTS}");
    let job = format!("acme/tried --revision v1 {files}");
    let elsewhere = site.login("bob", 0).outside(Pins::Hub2).after("export HF_HUB_CACHE=$HOME/trial");
    elsewhere.fetches(&job, &model(1, 100_000));
    elsewhere.ok(&python("snapshot_download(\"acme/pack\", allow_patterns=\"*unet*\")"));
    elsewhere.ok("hfcache bundle create --all --partial --cache trial -o trial.bundle");
    root.ok("hfcache bundle import /var/home/bob/trial.bundle --unsigned");
    alice.fetches(&job, &model(1, 100_000));
    assert_eq!(has("tried"), format!("./config.json ./{WEIGHTS}"));

    let commit =
        root.json("curl -sf $HUB/api/models/acme/locked")["sha"].as_str().expect("a commit").to_owned();
    site.hub.commit("acme/locked", &model(3, 100_000));
    for user in [&root, &alice] {
        user.ok(&format!("echo acme/locked@main {commit} >models.lock"));
    }
    connected.ok("hfcache bundle create --lock models.lock --download -o locked");
    root.ok("hfcache bundle import locked --unsigned");
    let locked = alice.after("eval \"$(hfcache env --lock models.lock)\"");
    locked.fetches(&format!("acme/locked {files}"), &model(2, 100_000));
    assert_eq!(has("locked"), format!("./config.json ./{WEIGHTS}"));
}
