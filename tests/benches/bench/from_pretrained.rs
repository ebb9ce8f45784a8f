//! Measures `from_pretrained` of a cached model after `hfcache env` in a managed cache, and offline from the
//! local disk, in turns.
//!
//! Needs root. Downloads 450 MB twice from the Hugging Face Hub, or from the mirror in `HF_ENDPOINT`.

use crate::percentile;
use hfcache_tests::Cluster;
use hfcache_tests::hf::{self, Client, Pins};
use std::process::Command;

const MODELS: [&str; 2] = ["sentence-transformers/all-MiniLM-L6-v2", "distilbert/distilgpt2"];
const ROUNDS: usize = 7;

fn seconds(command: Command) -> f64 {
    hf::json(command).as_f64().expect("a number")
}

pub fn run() {
    let cluster = Cluster::start_managed("from-pretrained", 3, &hf::real_hub());
    let home = cluster.lab().dir("home");
    let scratch = cluster.lab().dir("local");
    let local = Client::at(Pins::Torch, &hf::real_hub(), &scratch.join("hub"), &scratch);
    for model in MODELS {
        let managed = || seconds(hf::job(cluster.node(2), &home, Pins::Torch, "timed_user.py", &[model]));
        let from = |client: &Client| seconds(client.script("timed_user.py", &[model]));
        // Both download, and the node completes its local copy.
        let _ = (from(&local), managed(), managed());
        let (mut ours, mut disk): (Vec<f64>, Vec<f64>) =
            (0..ROUNDS).map(|_| (managed(), from(&local.offline()))).unzip();
        let [ours, disk] = [&mut ours, &mut disk].map(|times| percentile(times, 50));
        println!("{model}: {ours:.3} s, offline from the local disk {disk:.3} s, ratio {:.2}", ours / disk);
    }
}
