//! LMDB maps far past the end of its file. A reader stays open while another node adds to the database.

use hfcache_tests::hf::{self, Pins};
use hfcache_tests::{Cluster, eventually};
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

const ROUNDS: usize = 30;
/// What the reader prints when it finds all values of a round.
const VALUES: &str = "300\n";

#[test]
#[ignore = "daily cluster: needs a package index"]
fn a_reader_of_lmdb_stays_alive_while_another_node_adds() {
    let cluster = Cluster::start("lmdb", 3);
    let on = |node: usize, args: &[&str]| -> Command {
        let mut command = hf::script(Pins::Lmdb, "lmdb_user.py");
        command.arg(cluster.path(node, "db")).args(args);
        command
    };
    let add = |round: usize| hf::successful_output(&hf::end(hf::start(on(1, &["add", &round.to_string()]))));
    add(0);
    let mut reader =
        on(0, &["follow"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("start the reader");
    let mut ask = reader.stdin.take().expect("piped");
    let mut told = BufReader::new(reader.stdout.take().expect("piped"));
    for round in 1..=ROUNDS {
        add(round);
        eventually("the reader finds what was added", || {
            writeln!(ask, "{round}").expect("the reader is running");
            let mut line = String::new();
            told.read_line(&mut line).expect("read the reader's output");
            assert!(!line.is_empty(), "the reader died in round {round}");
            line == VALUES
        });
    }
    drop(ask);
    assert!(reader.wait().expect("wait for the reader").success());
}
