//! Whatever passes on ext4 must pass on the mount, according to third-party suites. They take long and need
//! root: `make conformance`.

use hfcache_tests::conformance::exclusions::Suite;
use hfcache_tests::conformance::kernel::{Messages, never_silent};
use hfcache_tests::conformance::pjdfstest::{InC, Pjdfstest};
use hfcache_tests::conformance::place::Places;
use hfcache_tests::conformance::stress::StressNg;
use hfcache_tests::conformance::verdict::evaluate;
use hfcache_tests::conformance::{setting, verdict};
use hfcache_tests::skip;
use std::thread;
use std::time::Duration;

/// Time for the C suite on a mount, on a busy machine.
const LONG: Duration = Duration::from_secs(1500);

fn no_harm(messages: &Messages) {
    let problems = messages.problems();
    assert!(problems.is_empty(), "kernel messages:\n{}", problems.join("\n"));
}

#[test]
#[ignore = "daily platforms: takes minutes, and needs root"]
fn pjdfstest() {
    let places = Places::new("pjd", None);
    let messages = Messages::now();
    let suite = Pjdfstest::new(&places.scratch("suite"), places.other());
    let native = suite.run(&places.ext4("s"));
    let mount = suite.run(&places.mount("s"));
    evaluate(Suite::Pjdfstest, 390, &native, &mount);
    no_harm(&messages);
    places.finish();
}

#[test]
#[ignore = "daily platforms: takes minutes, and needs root and a checkout"]
fn pjdfstest_in_c() {
    let Some(suite) = InC::from_environment() else {
        skip!("HFCACHE_PJDFSTEST_C is not set");
    };
    let places = Places::new("pjdc", Some(2 * LONG));
    let scratch = places.scratch("scratch");
    let native = suite.run(&scratch, &places.ext4("suite"), LONG);
    let mount = suite.run(&scratch, &places.mount("suite"), LONG);
    evaluate(Suite::PjdfstestC, 8_000, &native, &mount);
    places.finish();
}

/// Runs on both file systems at once, because they share nothing but the machine.
#[test]
#[ignore = "daily platforms: takes minutes, and needs root"]
fn stress_ng() {
    let seconds = setting("HFCACHE_STRESS_SECONDS", 2);
    let places = Places::new("stress-ng", Some(Duration::from_secs(1200 + 120 * seconds)));
    let messages = Messages::now();
    let suite = StressNg::find();
    let ext4 = places.ext4("suite");
    let mount = places.mount("suite");
    let (native, mount): (verdict::Outcomes, verdict::Outcomes) = never_silent(|| {
        thread::scope(|scope| {
            let native = scope.spawn(|| suite.run_all(&ext4, 1));
            let mount = suite.run_all(&mount, seconds);
            (native.join().expect("stress-ng on ext4"), mount)
        })
    });
    evaluate(Suite::StressNg, 35, &native, &mount);
    no_harm(&messages);
    places.finish();
}
