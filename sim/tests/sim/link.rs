//! The bytes in flight follow one setting. 200 Gbit/s and 2 ms need 48 MiB.

use hfcache_sim::link::LinkUse;
use std::process::Command;

fn with_setting(in_flight_mib: usize) -> LinkUse {
    let run = Command::new(env!("CARGO_BIN_EXE_sim")).args(["--link", &in_flight_mib.to_string()]).output();
    let run = run.expect("run the simulator");
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
    serde_json::from_slice(&run.stdout).expect("JSON")
}

#[test]
fn one_reader_or_writer_fills_a_fast_link_if_the_setting_allows_it() {
    let small = with_setting(16);
    assert!(small.most_mib_in_flight <= 16 && small.gbit_per_second < 70.0, "{small:?}");
    let large = with_setting(256);
    assert!((48..=256).contains(&large.most_mib_in_flight) && large.gbit_per_second > 180.0, "{large:?}");
    // The disk for copies is twelve times slower than the link.
    assert!(
        small.most_mib_in_memory <= 6 * 16 && large.most_mib_in_memory <= 6 * 256,
        "{small:?}, {large:?}"
    );
    assert_eq!([small.most_mib_unsynced, large.most_mib_unsynced], [72, 288]);
    assert!(large.written_gbit_per_second > 180.0, "{large:?}");
}
