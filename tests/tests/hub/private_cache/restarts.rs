//! A planned restart of a node fails no job on its machine.

use super::{model, python};
use hfcache_tests::eventually;
use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::site::Site;

/// These calls repeat nothing after a broken connection.
const ASK: &str = r#"import os
while not os.path.exists("stop"):
    assert model_info("acme/cached").siblings and get_paths_info("acme/cached", ["config.json"])
    print(file=open("asked", "a"))"#;
const START: &str = r#"until [ -e stop ]; do
    (eval "$(hfcache env)"; curl -sSf $HF_ENDPOINT/api/models/acme/cached >/dev/null; echo >>started)
done"#;

#[test]
fn jobs_start_ask_and_wait_during_restarts() {
    let Some(site) = Site::new("restarts", 1, |repos| {
        Hub::put(repos, "acme/cached", &model(1, 100_000));
        Hub::put(repos, "acme/missing", &model(2, 100_000));
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    let root = site.login("root", 0);
    root.ok("hfcache pull acme/cached");
    site.hub.get("/_stall?on=1");
    let [alice, bob] = ["alice", "bob"].map(|user| site.login(user, 0));
    let mut jobs = vec![
        alice.job(Pins::Hub2).start(&python(ASK)),
        bob.job(Pins::Hub0).start(&python(ASK)),
        alice.start(START),
    ];
    let mut waiting = [Pins::Hub2, Pins::Hub0]
        .map(|pins| site.login("carol", 0).job(pins).start("python $TESTS/fetch.py acme/missing"));
    eventually("the download has begun", || site.hub.count("STALLED") > 0);
    for round in 0..4 {
        if round > 0 {
            root.ok("systemctl restart hfcache");
        }
        for (user, file) in [(&alice, "asked"), (&bob, "asked"), (&alice, "started")] {
            user.ok(&format!("rm -f {file}"));
            let has_ended = |job: &mut std::process::Child| job.try_wait().expect("look at a job").is_some();
            eventually("the jobs go on", || {
                user.run(&format!("test -e {file}")).status.success()
                    || jobs.iter_mut().chain(&mut waiting).any(has_ended)
            });
        }
    }
    site.hub.get("/_stall?on=0");
    alice.ok("touch stop");
    bob.ok("touch stop");
    for job in jobs.into_iter().chain(waiting) {
        hf::successful_output(&hf::end(job));
    }

    // A socket that is no longer needed is closed.
    root.ok("hfcache config set hub.listen=127.0.0.1:8611; systemctl restart hfcache");
    root.ok("curl -sf 127.0.0.1:8611/api/models");
    root.refused("curl -sS -m 60 127.0.0.1:8610/api/models", "Failed to connect");
}
