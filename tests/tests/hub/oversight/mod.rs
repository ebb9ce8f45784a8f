//! Who has used what, and what may be used: the record, withdrawals, rules and lock files.

mod datasets;
mod directory;
mod failed_env;
mod locks;
mod looks;
mod loopholes;
mod pages;
mod record;
mod rules;
mod secrets;
mod unfinished;
mod withdrawals;
mod workers;

use hfcache_tests::hf::Pins;
use hfcache_tests::site::{Login, Site};
use std::path::Path;

const LOCK: &str = "eval \"$(hfcache env --lock models.lock)\"";
/// What Slurm does with the output of its `TaskProlog`.
const PROLOG: &str = r#"[ -e prolog ] || hfcache env --slurm >prolog; SLURM_SCRIPT_CONTEXT=prolog_task sh prolog >orders
    while read -r verb rest; do case $verb in export | unset) $verb "$rest";; esac; done <orders"#;
/// Shell functions. `load REPO FILE [REVISION]` prints the first line of a file that it loads by name.
const FUNCTIONS: &str = r#"
load() { python -c '
import sys
from huggingface_hub import hf_hub_download
print(open(hf_hub_download(*sys.argv[1:3], revision=(sys.argv + [None])[3])).readline().strip())' "$@"; }
offline() { HF_HUB_OFFLINE=1 load "$@"; }"#;

/// Weights that begin with a line of text, and are large enough for LFS.
fn weights(text: &str) -> String {
    format!("{text}\n{}", "0".repeat(2 << 20))
}

fn publish(repos: &Path, repo: &str, license: &str, file: &str, text: &str) {
    let dir = repos.join(repo);
    std::fs::create_dir_all(&dir).expect("create a repository");
    let card = format!("---\nlicense: {license}\n---\n");
    for (path, content) in [("README.md", card), ("config.json", "{}\n".into()), (file, weights(text))] {
        std::fs::write(dir.join(path), content).expect("write a file");
    }
}

/// The first machine is the gateway. Carol is a curator.
fn site(name: &str, size: usize) -> Option<Site> {
    let site = Site::new(name, size, |repos| {
        publish(repos, "acme/good", "mit", "model.safetensors", "good");
        publish(repos, "acme/evil", "other", "pytorch_model.bin", "evil");
        publish(repos, "copycat/evil", "mit", "model.safetensors", "evil");
    })?;
    site.start("--upstream $HUB");
    site.login("root", 0).ok("hfcache managed set --curators librarians --contact hpc@example.org");
    Some(site)
}

fn job<'a>(site: &'a Site, user: &'static str, machine: usize) -> Login<'a> {
    site.login(user, machine).job(Pins::Hub2).after("export HF_TOKEN=hf_any").after(FUNCTIONS)
}

/// Gives `main` of `acme/good` new weights on the Hub, and in the cache. Returns the commit.
fn move_main(site: &Site, text: &str) -> String {
    publish(&site.dir("upstream").join("repos"), "acme/good", "mit", "model.safetensors", text);
    site.hub.get("/_reload?repo=acme/good");
    site.login("root", 0).ok("hfcache pull acme/good >&2; cat /hf/hub/models--acme--good/refs/main")
}
