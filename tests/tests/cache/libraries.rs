//! The libraries that researchers use load by name after the one line, on a machine without a route to the
//! Hub, and compute the same as from the directories that were published.

mod checkpoints;

use hfcache_tests::hf::{self, Pins};
use hfcache_tests::site::Site;
use serde_json::Value;

const LOAD: &str = "python $TESTS/libraries_user.py load";
const REPOS: &str = "acme/bert acme/sentences acme/adapter acme/diffusion acme/resnet datasets/acme/rows";

fn libraries_load_by_name(pins: Pins) {
    let mut wanted = Value::Null;
    let Some(site) = Site::new("libraries", 2, |repos| {
        let mut publish = hf::script(pins, "libraries_user.py");
        publish.arg("publish").arg(repos).env("HF_HOME", repos.with_file_name("home"));
        wanted = hf::json(publish);
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    let alice = site.login("alice", 1).job(pins);
    alice.refused("curl -sS $HUB", "connect");
    assert_eq!(alice.json(LOAD), wanted, "with an empty cache and a gateway");
    alice.sees("hf download acme/sentences", "/hf/hub/.uid-61001/models--acme--sentences/snapshots/");
    assert_eq!(alice.stored_at_home(), "");

    let root = site.login("root", 0);
    root.ok(&format!(
        "hfcache bundle keygen -o my.key; HF_ENDPOINT=$HUB hfcache bundle create {REPOS} --download --sign my.key -o bundle
         hfcache rm {REPOS} --yes"
    ));
    site.configure("hub.upstream=", false);
    root.ok("hfcache bundle import bundle --key my.pub");
    let bob = site.login("bob", 1).job(pins);
    assert_eq!(bob.json(LOAD), wanted, "air-gapped, after a bundle");
    bob.sees("hf download acme/sentences", "/hf/hub/.uid-61002/models--acme--sentences/snapshots/");
    bob.sees("hfcache ls acme/bert", "signed");
    assert_eq!(bob.stored_at_home(), "");
}

#[test]
fn with_the_newest_hub_library() {
    libraries_load_by_name(Pins::Libraries2);
}

#[test]
#[ignore = "daily clients: another Python environment"]
fn with_hub_library_1() {
    libraries_load_by_name(Pins::Libraries1);
}

#[test]
#[ignore = "daily clients: another Python environment"]
fn with_hub_library_0() {
    libraries_load_by_name(Pins::Libraries0);
}
