//! Compiled kernels are shared between nodes: real compilers on several nodes at once, with
//! `hfcache env --jit`.

use hfcache_tests::hf::{self, Pins};
use hfcache_tests::{Cluster, Node};
use serde_json::{Value, json};
use std::process::{Child, Command};

const PROCESSES: usize = 16;

fn compiler(node: &Node, args: &[&str]) -> Command {
    let mut command = hf::script(Pins::Triton, "compile_user.py");
    let variables = node.json(&["env", "--jit"]);
    let variables = variables.as_object().expect("variables");
    for (name, value) in variables {
        match value.as_str() {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command.args(args);
    command
}

#[test]
#[ignore = "daily cluster: installs Triton, which has 1 GB"]
fn compilers_on_several_nodes_share_their_results() {
    Pins::Triton.program("python");
    let cluster = Cluster::start("jit", 3);
    let alone = [0, 1].map(|node| hf::json(compiler(cluster.node(node), &["--set", "1"])));
    let seconds = alone.each_ref().map(|seen| seen["seconds"].as_f64().expect("a number"));
    println!("the first node took {:.2} s, the second one {:.2} s", seconds[0], seconds[1]);
    assert_eq!(alone[0]["kernels"], alone[1]["kernels"]);

    let start = cluster.lab().dir("start").join("now");
    let args = ["--set", "2", "--start", start.to_str().expect("a UTF-8 path")];
    let children: Vec<Child> =
        (0..PROCESSES).map(|number| hf::start(compiler(cluster.node(number % 3), &args))).collect();
    hf::start_together(&start, &children);
    let seen: Vec<Value> = children.into_iter().map(hf::json_of).collect();
    for one in &seen {
        assert_eq!((&one["kernels"], &one["results"]), (&seen[0]["kernels"], &json!([2, 2])));
    }
    for tool in ["torch_extensions", "flashinfer"] {
        for set in [1, 2] {
            let log = cluster
                .path(2, &format!("jit/uid-{}/{tool}/answer{set}/compiled", hfcache_tests::sys::uid()));
            let compiled = std::fs::read_to_string(log).expect("read who has compiled");
            assert_eq!(compiled.lines().count(), 1, "{tool} compiles once");
        }
    }
}
