//! The bytes in flight follow one setting. 200 Gbit/s and 2 ms need 48 MiB.

use hfcache_base::limits::Tuning;
use hfcache_sim::link::LinkUse;
use std::process::Command;

fn with_setting(in_flight_mib: usize) -> LinkUse {
    let run = Command::new(env!("CARGO_BIN_EXE_sim")).args(["--link", &in_flight_mib.to_string()]).output();
    let run = run.expect("run the simulator");
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
    serde_json::from_slice(&run.stdout).expect("JSON")
}

#[test]
fn one_reader_or_writer_fills_a_fast_link_with_the_default_for_it() {
    let small = with_setting(16);
    assert!(small.most_mib_in_flight <= 16 && small.gbit_per_second < 70.0, "{small:?}");
    // The kernel keeps some of a machine's 256 GiB for itself.
    let large = with_setting(Tuning::for_light_member(64).on_link(200_000, 250 << 30).in_flight);
    assert!((48..=256).contains(&large.most_mib_in_flight) && large.gbit_per_second > 180.0, "{large:?}");
    // The disk for copies is twelve times slower than the link.
    assert!(
        small.most_mib_in_memory <= 6 * 16 && large.most_mib_in_memory <= 6 * 256,
        "{small:?}, {large:?}"
    );
    assert_eq!([small.most_mib_unsynced, large.most_mib_unsynced], [72, 264]);
    assert!(large.written_gbit_per_second > 180.0, "{large:?}");
}
