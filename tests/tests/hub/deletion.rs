//! A program can delete the repository that it has loaded, but not one that another program has open.

use hfcache_tests::hf::Pins;
use hfcache_tests::site::Site;

#[test]
fn by_default_nobody_changes_the_upload_of_another_user() {
    let Some(site) = Site::new("deletion-default", 1, |_| ()) else { return };
    site.start("");
    let job = |user| site.login(user, 0).job(Pins::Hub2).after("export HF_TOKEN=hf_any");
    job("alice").ok("echo alice >model.bin; hf upload alice/thesis model.bin");
    let weights = "/hf/hub/models--alice--thesis/snapshots/*/model.bin";
    job("bob").run(&format!("for file in {weights}; do rm -f $file || true; echo bob >$file; done"));
    job("bob").run("HF_HUB_OFFLINE=1 hf cache rm -y model/alice/thesis");
    assert_eq!(job("alice").ok("cat \"$(hf download -q alice/thesis model.bin)\""), "alice");
    assert_eq!(site.login("root", 0).json("hfcache trash retention --json")["retention"], 7 * 24 * 3600);
}

#[test]
fn only_other_programs_keep_a_repository() {
    let Some(site) = Site::new("deletion", 2, |_| ()) else { return };
    site.start("");
    let alice = |machine| site.login("alice", machine).job(Pins::Hub2).after("export HF_TOKEN=hf_any");
    assert_eq!(alice(0).ok("python $TESTS/deleting_user.py alice/own alone"), "deleted");
    assert_eq!(alice(0).ok("python $TESTS/deleting_user.py alice/both beside"), "409");

    // Nobody has used it before, and no node has had time to record this use.
    alice(0).ok("echo weights >model.bin; hf upload alice/new model.bin");
    let remove = "exec 3</hf/hub/.by-name/alice/new/model.bin; hfcache rm alice/new --yes 3<&-; cat <&3";
    alice(1).run(remove);
    assert_eq!(alice(1).ok("cat /hf/hub/.by-name/alice/new/model.bin"), "weights");
}
