//! Many jobs ask for the same new model, whose download takes much longer than clients usually wait.

use hfcache_tests::eventually;
use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::Site;
use serde_json::Value;
use std::time::Instant;

/// For each connection. A gateway uses only one for a file of this size.
const PACE: u64 = 40_000;
const SIZE: u64 = 90 * PACE;
const FILES: &hf::Files<'_> = &[("config.json", Pattern::new(1, 700)), ("model.bin", Pattern::new(2, SIZE))];

#[test]
fn twelve_jobs_cause_one_download() {
    let Some(site) = Site::new("crowd", 3, |repos| Hub::put(repos, "acme/slow", FILES)) else { return };
    site.start("--upstream $HUB");
    site.hub.get(&format!("/_pace?bytes={PACE}"));
    let began = Instant::now();
    let jobs: Vec<_> = (0..12)
        .map(|job| {
            let login = site.login(["alice", "bob", "carol"][job % 3], job / 4);
            let which = if job % 2 == 0 { "" } else { "--file config.json --file model.bin" };
            login
                .job([Pins::Hub0, Pins::Hub1, Pins::Hub2][job / 2 % 3])
                .start(&format!("python $TESTS/fetch.py acme/slow {which}"))
        })
        .collect();
    // This call has a time limit of its own.
    let exists =
        "python -c 'import huggingface_hub as hub; assert hub.file_exists(\"acme/slow\", \"model.bin\")'";
    let asking = site.login("bob", 1).job(Pins::Hub2).start(exists);
    eventually("top shows the progress", || {
        let downloads = &site.login("alice", 2).json("hfcache top --json")["downloads"];
        downloads[0]["path"] == "model.bin"
            && downloads[0]["done"].as_u64().is_some_and(|done| (1..SIZE).contains(&done))
    });

    let wanted: Value = FILES.iter().map(|(path, content)| (*path, content.sha256())).collect();
    for job in jobs {
        assert_eq!(hf::json_of(job)["files"], wanted);
    }
    hf::successful_output(&hf::end(asking));
    let took = began.elapsed(); // tidy-allow: a lower bound
    assert!(took.as_secs() >= 90, "the download was too fast to prove anything");
    let sent = ["config.json", "model.bin"].map(|path| site.hub.count(&format!("BYTES acme/slow/{path}")));
    assert_eq!(sent, [700, SIZE]);
    for (user, node) in [("alice", 0), ("bob", 1), ("carol", 2)] {
        assert_eq!(site.login(user, node).stored_at_home(), "");
    }
}
