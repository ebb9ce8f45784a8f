//! What programs on every node hold for hours: an open file, a mapping of it and a lock. A fault of another
//! node must not take any of them away.

use crate::agent::Agent;
use crate::cluster::Cluster;
use crate::wait::{eventually, until};
use std::fs;

/// Size of each file.
const LEN: usize = 8_192;

/// One process per node, each with its own file.
#[derive(Debug)]
pub struct Held {
    program: String,
    keepers: Vec<Agent>,
    written: u64,
}

impl Held {
    /// `program` is the same as for [`Agent::start`].
    pub fn start(program: &str, cluster: &Cluster) -> Self {
        let mut held = Self { program: program.into(), keepers: Vec::new(), written: 0 };
        for node in 0..cluster.len() {
            fs::write(cluster.path(node, &name(node)), vec![b'-'; LEN]).expect("create a file to hold");
            let keeper = held.hold(cluster, node);
            held.keepers.push(keeper);
        }
        held
    }

    fn hold(&self, cluster: &Cluster, node: usize) -> Agent {
        let mut keeper = Agent::start(&self.program);
        let path = cluster.path(node, &name(node));
        eventually("a file can be opened", || keeper.ask(&format!("open f {} w", path.display())) == "ok");
        eventually("its lock is free", || keeper.ask("flock f ex nb") == "ok");
        keeper.ok(&format!("map f {LEN}"));
        assert!(keeper.ask("mapped f 0").starts_with("byte "));
        keeper
    }

    /// For a node that rightly lost what its programs held: it was killed, or away for longer than its
    /// session lasts.
    pub fn renew(&mut self, cluster: &Cluster, node: usize) {
        // Kill the old process first: it may still have the lock.
        let program = self.program.clone();
        drop(std::mem::replace(&mut self.keepers[node], Agent::start(&program)));
        self.keepers[node] = self.hold(cluster, node);
    }

    /// Checks that a node's program still has everything: what it writes through the old descriptor arrives,
    /// its mapping can be read, and nobody on the node `other` gets its lock.
    pub fn check(&mut self, cluster: &Cluster, node: usize, other: usize) {
        self.written += 1;
        let text = format!("{:08}", self.written);
        let keeper = &mut self.keepers[node];
        for (command, good) in [
            (format!("write f 0 {text}"), "ok"),
            ("sync f".into(), "ok"),
            // 45 is a dash, which the file was filled with.
            (format!("mapped f {}", LEN - 1), "byte 45"),
        ] {
            until(&format!("node {} still has its file: {command}", node + 1), || {
                let answer = keeper.ask(&command);
                if answer == good { Ok(()) } else { Err(answer) }
            });
        }
        let path = cluster.path(other, &name(node));
        let mut rival = Agent::start(&self.program);
        eventually("the file can be opened elsewhere", || {
            rival.ask(&format!("open f {} w", path.display())) == "ok"
        });
        eventually("the lock is granted or refused", || match rival.ask("flock f ex nb").as_str() {
            "busy" => true,
            "ok" => panic!("node {} lost its lock", node + 1),
            _ => false,
        });
        assert_eq!(rival.ask("read f 0 8"), format!("bytes {text}"), "node {} on {}", node + 1, other + 1);
    }
}

fn name(node: usize) -> String {
    format!("held{}", node + 1)
}
