//! Runs the seeded comparison in `tests/hf/private`.

use hfcache_tests::hf::{self, Pins};
use hfcache_tests::site::Site;
use std::time::Duration;

const IN_CI: [(&str, Pins); 2] = [("hub0", Pins::Hub0), ("hub2", Pins::Hub2)];
const OTHERS: [(&str, Pins); 4] = [
    ("hub1", Pins::Hub1),
    ("libraries0", Pins::Libraries0),
    ("libraries2", Pins::Libraries2),
    ("vllm", Pins::Vllm),
];

fn compare(first: u64, count: u64, clients: &[(&str, Pins)], has_gateway: bool) {
    let mut options = vec!["--seeds".to_owned(), first.to_string(), count.to_string()];
    options.extend(
        clients.iter().map(|(name, pins)| format!("--client={name}={}", pins.program("python").display())),
    );
    options.extend((!has_gateway).then(|| "--no-gateway".to_owned()));
    let publish = |repos: &std::path::Path| {
        let mut publish = hf::plain_script("private/compare.py");
        publish.arg("publish").arg(repos).args(&options);
        hf::successful_output(&hf::end(hf::start(publish)));
    };
    let Some(site) = Site::with_timeout("compared", 1, Duration::from_secs(1_800), publish) else { return };
    // Jobs either find out about an outage when they ask for a branch, or only when they ask for a file.
    let recheck = if first.is_multiple_of(2) { "hub.recheck=1s" } else { "hub.recheck=1h" };
    site.start_with(if has_gateway { "--upstream $HUB" } else { "" }, recheck);
    let run = format!("{} $TESTS/private/compare.py run $HUB {}", hf::system_python(), options.join(" "));
    let output = site.login("root", 0).start(&run).wait_with_output().expect("wait for the comparison");
    println!("{}", hf::successful_output(&output));
}

#[test]
fn a_few_cases_with_a_gateway() {
    compare(0, 16, &IN_CI, true);
}

#[test]
fn a_few_cases_without_a_gateway() {
    compare(100, 12, &IN_CI, false);
}

/// `HFCACHE_CASES` replaces the usual number of cases.
fn with_all_clients(usual_count: u64, has_gateway: bool) {
    let seed = hfcache_tests::conformance::seed();
    println!("HFCACHE_SEED={seed}");
    let count = std::env::var("HFCACHE_CASES").map_or(usual_count, |text| text.parse().expect("a number"));
    let first = seed * 10_001 + if has_gateway { 0 } else { 5_000 };
    compare(first, count, &[&IN_CI[..], &OTHERS].concat(), has_gateway);
}

#[test]
#[ignore = "daily clients: needs all libraries"]
fn new_cases_with_a_gateway() {
    with_all_clients(380, true);
}

#[test]
#[ignore = "daily clients: needs all libraries"]
fn new_cases_without_a_gateway() {
    with_all_clients(120, false);
}
