//! A program can delete the repository that it has loaded, but not one that another program has open.

use hfcache_tests::hf::Pins;
use hfcache_tests::site::Site;

#[test]
fn only_other_programs_keep_a_repository() {
    let Some(site) = Site::new("deletion", 2, |_| ()) else { return };
    site.start("--managed");
    let alice = |machine| site.login("alice", machine).job(Pins::Hub2).after("export HF_TOKEN=hf_any");
    assert_eq!(alice(0).ok("python $TESTS/deleting_user.py alice/own alone"), "deleted");
    assert_eq!(alice(0).ok("python $TESTS/deleting_user.py alice/both beside"), "409");

    // Nobody has used it before, and no node has had time to record this use.
    alice(0).ok("echo weights >model.bin; hf upload alice/new model.bin");
    let remove = "exec 3</hf/hub/.by-name/alice/new/model.bin; hfcache rm alice/new --yes 3<&-; cat <&3";
    alice(1).run(remove);
    assert_eq!(alice(1).ok("cat /hf/hub/.by-name/alice/new/model.bin"), "weights");
}
