//! What others have done to the cache never changes a job's result. Runs `tests/hf/private/results.py`.

use hfcache_tests::conformance;
use hfcache_tests::hf::{self, Pins};
use hfcache_tests::site::Site;
use std::path::{Path, PathBuf};
use std::time::Duration;

const IN_CI: [(&str, Pins); 2] = [("hub0", Pins::Hub0), ("hub2", Pins::Hub2)];
const DAILY: [(&str, Pins); 3] = [IN_CI[0], IN_CI[1], ("libraries2", Pins::Libraries2)];

/// `HFCACHE_CASE` runs only the case with that seed.
fn compare(first: u64, count: u64, clients: &[(&str, Pins)]) {
    let (first, count) = match std::env::var("HFCACHE_CASE") {
        Ok(seed) => (seed, 1),
        Err(_) => (first.to_string(), count),
    };
    let mut options = vec!["--seeds".to_owned(), first, count.to_string()];
    options.extend(
        clients.iter().map(|(name, pins)| format!("--client={name}={}", pins.program("python").display())),
    );
    let mut repos = PathBuf::new();
    let publish = |dir: &Path| {
        dir.clone_into(&mut repos);
        let mut publish = hf::plain_script("private/results.py");
        publish.arg("publish").arg(dir).args(&options);
        hf::successful_output(&hf::end(hf::start(publish)));
    };
    let Some(site) = Site::with_timeout("results", 1, Duration::from_secs(1_800), publish) else { return };
    site.start_with("--upstream $HUB", "hub.recheck=1s hub.timeout=10s");
    let (python, repos, options) = (hf::system_python(), repos.display(), options.join(" "));
    let run = format!("{python} $TESTS/private/results.py run {repos} --hub $HUB {options}");
    let output = site.login("root", 0).start(&run).wait_with_output().expect("wait for the comparison");
    println!("{}", hf::successful_output(&output));
}

#[test]
fn a_few_histories() {
    compare(1220, 20, &IN_CI);
}

#[test]
#[ignore = "daily clients: needs transformers, datasets and sentence-transformers"]
fn new_histories() {
    let seed = conformance::seed();
    println!("HFCACHE_SEED={seed}");
    compare(seed * 10_001, conformance::setting("HFCACHE_CASES", 500), &DAILY);
}
