//! Neither another kind of hash nor a damaged record lets withdrawn weights load.

use super::site;
use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::Site;
use std::path::Path;

#[test]
fn weights_are_withdrawn_under_each_kind_of_hash() {
    // Git would not store them.
    const WEIGHTS: [(&str, Pattern); 1] = [("model.bin", Pattern::new(1, 11 << 20))];
    const NAMES: [&str; 2] = ["acme/lfs", "acme/xet"];
    let publish = |repos: &Path| NAMES.into_iter().for_each(|repo| Hub::put(repos, repo, &WEIGHTS));
    let Some(site) = Site::new("withdrawn-hashes", 1, publish) else { return };
    let (root, bob) = (site.login("root", 0), site.login("bob", 0));
    let xet = site.login("root", 0).using(Pins::Hub2).ok("curl -sfO $HUB/acme/xet/resolve/main/model.bin; \
         python -c 'import hf_xet; print(hf_xet.hash_files([\"model.bin\"])[0].hash)'");
    site.hub.get(&format!("/_xet?repo=acme/xet&file=model.bin&hash={xet}"));
    site.start("--upstream $HUB");
    root.ok(&format!("hfcache pull acme/lfs acme/xet; test -e /hf/hub/models--acme--xet/blobs/{xet}"));
    for [withdrawn, other] in [NAMES, [NAMES[1], NAMES[0]]] {
        let read = format!("sha256sum /hf/hub/.by-name/{other}/model.bin");
        let outcome = root.json(&format!("hfcache withdraw {withdrawn} --reason harmful --json"));
        assert_eq!(outcome["same_weights"][0], other, "{outcome}");
        bob.refused(&read, "Permission denied");
        bob.sees(&format!("curl -sSi http://127.0.0.1:8610/{other}/resolve/main/model.bin"), "harmful");
        root.ok(&format!("hfcache withdraw {withdrawn} --reason harmful --exclude model.bin"));
        bob.sees(&read, &WEIGHTS[0].1.sha256());
        root.ok(&format!("hfcache withdraw {withdrawn} --undo"));
    }
}

#[test]
fn nothing_loads_while_a_withdrawal_is_unreadable() {
    let Some(site) = site("unreadable-withdrawal", 1) else { return };
    let root = site.login("root", 0).after("PART=/hf/hub/.evicted/.withdrawn/models--acme--evil@0");
    let bob = site.login("bob", 0);
    let read = |repo: &str| format!("head -1 /hf/hub/.by-name/{repo}/model.safetensors");
    root.ok("hfcache pull acme/good acme/evil copycat/evil; hfcache withdraw acme/evil --reason harmful");
    // A copy has no attributes.
    root.ok("cp $PART $PART.new; mv $PART.new $PART");
    bob.refused(&read("copycat/evil"), "Input/output error");
    let fetch = "curl -sS -D- -o /dev/null http://127.0.0.1:8610/copycat/evil/resolve/main/model.safetensors";
    bob.sees(fetch, "HTTP/1.1 5");
    root.refused("hfcache withdraw", "models--acme--evil@0 is unreadable");

    root.ok("rm $PART; hfcache withdraw acme/evil --reason harmful");
    bob.refused(&read("copycat/evil"), "Permission denied");
    assert_eq!(bob.ok(&read("acme/good")), "good");
}
