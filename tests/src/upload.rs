//! Uploads with `curl`, which starts faster than the Python client and can run as any user in any namespace.

use crate::pattern::hex;
use crate::wait::HANGS_AFTER;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::io::Write;
use std::process::{Command, Stdio};

/// Adds the options that all requests need to a command that runs `curl`.
pub fn curl(mut command: Command) -> Command {
    command.args(["-q", "-sS", "--noproxy", "*", "--max-time", &HANGS_AFTER.as_secs().to_string()]);
    command
}

/// Sends a request with a command from [`curl`]. Returns the status and the body of the reply.
pub fn ask(mut curl: Command, method: &str, url: &str, body: &[u8]) -> (u16, Vec<u8>) {
    curl.args(["-w", "%{http_code}", "-X", method, url]);
    curl.args(["-H", "Content-Type: application/json", "--data-binary", "@-"]);
    let mut curl = curl.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("start curl");
    curl.stdin.take().expect("a pipe").write_all(body).expect("pass the body to curl");
    let mut output = curl.wait_with_output().expect("wait for curl");
    assert!(output.status.success(), "{method} {url}: {}", output.status);
    let status = output.stdout.split_off(output.stdout.len() - 3);
    (String::from_utf8_lossy(&status).parse().expect("a status"), output.stdout)
}

/// Creates a repository with these weights as `model.safetensors`.
pub fn model(curl: impl Fn() -> Command, endpoint: &str, repo: &str, weights: &[u8]) {
    let send = |method: &str, url: &str, body: &[u8]| -> Value {
        let (status, reply) = ask(curl(), method, url, body);
        assert_eq!(status, 200, "{method} {url}: {}", String::from_utf8_lossy(&reply));
        serde_json::from_slice(&reply).unwrap_or_default()
    };
    let post = |path: &str, body: String| send("POST", &format!("{endpoint}/{path}"), body.as_bytes());
    let (owner, name) = repo.split_once('/').expect("a namespace");
    post("api/repos/create", json!({ "organization": owner, "name": name }).to_string());
    let (oid, size) = (hex(&Sha256::digest(weights)), weights.len());
    let batch = json!({ "operation": "upload", "objects": [{ "oid": oid, "size": size }] });
    let batch = post(&format!("{repo}.git/info/lfs/objects/batch"), batch.to_string());
    send("PUT", batch["objects"][0]["actions"]["upload"]["href"].as_str().expect("an address"), weights);
    let header = json!({ "key": "header", "value": { "summary": "Add the weights" } });
    let added = json!({ "path": "model.safetensors", "algo": "sha256", "oid": oid, "size": size });
    let added = json!({ "key": "lfsFile", "value": added });
    post(&format!("api/models/{repo}/commit/main"), format!("{header}\n{added}"));
}
