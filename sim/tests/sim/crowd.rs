//! What light members may cost, in messages, bytes and simulated time.

use hfcache_sim::crowd::Costs;
use std::process::Command;

fn costs(members: u64) -> Costs {
    let run = Command::new(env!("CARGO_BIN_EXE_sim")).args(["--crowd", &members.to_string()]).output();
    let run = run.expect("run the simulator");
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
    serde_json::from_slice(&run.stdout).expect("JSON")
}

fn costs_as_much_as_with_20(members: u64) {
    let few = costs(20);
    let many = costs(members);
    println!("{few:#?}\n{many:#?}");
    assert!(many.messages_per_write < few.messages_per_write * 1.1);
    assert!(many.bytes_per_boot < few.bytes_per_boot * 11 / 10);
    for costs in [few, many] {
        assert_eq!(costs.changes_of_the_map, 0);
        assert!(costs.seconds_to_last_first_byte < 10.0);
        assert!(costs.seconds_of_other_writes < 0.1, "a frozen member has delayed others");
        assert!(costs.seconds_of_concerned_write < 1.0);
    }
}

#[test]
fn more_members_do_not_make_writes_and_boots_cost_more() {
    costs_as_much_as_with_20(200);
}

#[test]
#[ignore = "nightly light: simulates 2,000 members"]
fn nor_do_thousands() {
    costs_as_much_as_with_20(2_000);
}
