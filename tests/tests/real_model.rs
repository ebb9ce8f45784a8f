//! A published model, loaded by name with `transformers` and `torch` on nodes that did not store it. Downloads 90 MB from the
//! Hugging Face Hub, or from the mirror in `HF_ENDPOINT`.

use hfcache_tests::hf::{self, Client, Pins};
use hfcache_tests::{Checks, Cluster};
use serde_json::Value;

const MODEL: &str = "sentence-transformers/all-MiniLM-L6-v2";

fn load(client: &Client) -> Value {
    hf::json(client.script("model_user.py", &[MODEL]))
}

#[test]
fn a_real_model_computes_the_same_as_from_a_local_disk() {
    let mut cluster = Cluster::start("real-model", 3);
    let scratch = cluster.lab().dir("client");
    let (home, local) = (scratch.join("home"), scratch.join("local"));
    let hub = std::env::var("HF_ENDPOINT").unwrap_or_else(|_| "https://huggingface.co".into());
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
    let (endpoint, own) = (format!("http://{}", cluster.node(2).hub()), scratch.join("own"));
    checks.run("from the endpoint", || assert!(load(&client(&endpoint, &own)) == wanted));
    checks.finish();
}
