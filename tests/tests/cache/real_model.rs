//! A published model, loaded by name with `transformers` and `torch` on nodes that did not store it.
//! Downloads 90 MB from the Hugging Face Hub, or from the mirror in `HF_ENDPOINT`.

use crate::outage::restart_in_outage;
use hfcache_tests::hf::{self, Client, Pins};
use hfcache_tests::{Checks, Cluster, Node, node};
use serde_json::Value;
use std::time::Duration;

const MODEL: &str = "sentence-transformers/all-MiniLM-L6-v2";

fn load(client: &Client) -> Value {
    hf::json(client.script("model_user.py", &[MODEL]))
}

#[test]
fn a_real_model_computes_the_same_as_from_a_local_disk() {
    // The first job downloads by itself.
    let mut cluster = Cluster::start_with("real-model", 3, &["--unmanaged"]);
    let scratch = cluster.lab().dir("client");
    let home = scratch.join("home");
    let local = scratch.join("local");
    let hub = hf::real_hub();
    let client = |endpoint: &str, cache| Client::at(Pins::Torch, endpoint, cache, &home);

    let wanted = load(&client(&hub, &local));
    // Weights that were not loaded would be random, and know nothing about cats.
    let similarity = |sentence: usize| wanted["similarity"][sentence].as_f64().expect("a number");
    assert!(similarity(1) > 0.6 && similarity(2) < 0.2, "{}", wanted["similarity"]);
    let [first, second] = [0, 1].map(|node| cluster.path(node, "hub"));
    assert!(load(&client(&hub, &first)) == wanted, "the node that downloads gets other results");
    cluster.node_mut(0).stop();

    let mut checks = Checks::default();
    checks.run("from the mount", || assert!(load(&client(&hub, &second).offline()) == wanted));
    let endpoint = format!("http://{}", cluster.node(2).hub());
    let own = scratch.join("own");
    checks.run("from the endpoint", || assert!(load(&client(&endpoint, &own)) == wanted));
    checks.run("through a gateway", || {
        drop(cluster);
        let mut managed = Cluster::start_with_gateway("real-gateway", 3, &hub);
        let home = managed.lab().dir("home");
        let job = |node: &Node| hf::json(hf::job(node, &home, Pins::Torch, "model_user.py", &[MODEL]));
        assert!(job(managed.node(2)) == wanted);

        managed.node(2).json(&["warm", MODEL]);
        [0, 1].into_iter().for_each(|voter| managed.node_mut(voter).kill());
        restart_in_outage(managed.node_mut(2));
        assert!(job(managed.node(2)) == wanted, "without a majority");
    });
    checks.finish();
}

#[test]
#[ignore = "release clients: installs 8 GB and downloads a model"]
fn vllm_answers_with_an_empty_cache() {
    let cluster = Cluster::start_with_gateway("vllm", 2, &hf::real_hub());
    let args = ["HuggingFaceTB/SmolLM2-135M-Instruct", "What is the capital of France?"];
    for case in ["missing", "cached", "offline"] {
        let home = cluster.lab().dir(case);
        let mut job = hf::job(cluster.node(1), &home, Pins::Vllm, "tools/vllm_user.py", &args);
        job.env("VLLM_CPU_KVCACHE_SPACE", "1").env("VLLM_NO_USAGE_STATS", "1");
        job.envs((case == "offline").then_some(("HF_HUB_OFFLINE", "1")));
        let output = hf::successful_output(&node::run(job, Duration::from_secs(900)).expect("vLLM ends"));
        let is_right = output.split_once("ANSWER").is_some_and(|(_, answer)| answer.contains("Paris"));
        assert!(is_right, "{case}: {output}");
        assert!(cluster.path(0, "hub/models--HuggingFaceTB--SmolLM2-135M-Instruct/refs/main").exists());
        assert!(!home.join(".cache/huggingface/hub").exists(), "{case}");
    }
    hf::check_tool("| vLLM | loads | loads | loads | | none |");
}
