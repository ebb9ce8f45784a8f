//! Looks for inputs that break a target, with libFuzzer. `HFCACHE_FUZZ_TARGET` names the target, and the
//! arguments are those of libFuzzer. With `HFCACHE_FUZZ_SEEDS`, it only writes the seeds of the target to
//! that directory.

#![no_main]

use hfcache_fuzz::{Target, seeds};
use std::path::PathBuf;
use std::sync::OnceLock;

static TARGET: OnceLock<&'static Target> = OnceLock::new();

fn start() {
    let name = std::env::var("HFCACHE_FUZZ_TARGET").expect("HFCACHE_FUZZ_TARGET names a target");
    let target = Target::find(&name).unwrap_or_else(|| panic!("there is no target {name}"));
    if let Some(dir) = std::env::var_os("HFCACHE_FUZZ_SEEDS").map(PathBuf::from) {
        for (number, seed) in seeds::of(target.name).iter().enumerate() {
            std::fs::write(dir.join(format!("seed-{number}")), seed).expect("write a seed");
        }
        std::process::exit(0);
    }
    TARGET.get_or_init(|| target);
}

libfuzzer_sys::fuzz_target!(
    init: start(),
    |bytes: &[u8]| TARGET.get().expect("there is a target").run(bytes)
);
