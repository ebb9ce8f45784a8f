//! Real Jupyter kernels and a real JupyterHub, after the steps of the manual.

use hfcache_tests::hf::{self, Pins};
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{binary, eventually};
use std::process::Command;

const MODEL: &str = "sentence-transformers/all-MiniLM-L6-v2";
const SHOW: &str = "'import os; print(os.environ.get(\"HF_HUB_CACHE\"))'";

/// The block of a page that has `hfcache env --python`.
fn step_in(page: &str) -> String {
    let text = std::fs::read_to_string(binary::workspace().join("docs").join(page)).expect("read the manual");
    let mut blocks = text.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    blocks.find(|block| block.contains("env --python")).expect("the page has the step").to_owned()
}

fn has_no_copy(user: &Login<'_>) {
    assert_eq!(user.ok("find . -type f -size +200k"), "");
}

#[test]
#[ignore = "daily clients: installs JupyterHub and downloads a model"]
fn notebooks_load_from_the_cache() {
    let modules = hf::node_modules("js/light");
    let Some(site) = Site::new("notebooks", 2, |repos| {
        let mut download = Command::new(Pins::Torch.program("hf"));
        download.args([
            "download",
            MODEL,
            "config.json",
            "model.safetensors",
            "tokenizer.json",
            "tokenizer_config.json",
        ]);
        hf::successful_output(
            &download.arg("--local-dir").arg(repos.join(MODEL)).output().expect("start hf"),
        );
        std::fs::remove_dir_all(repos.join(MODEL).join(".cache")).expect("remove the client's notes");
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    let load = format!("\"%run $TESTS/model_user.py {MODEL}\"");
    let knows_cats = |user: &Login<'_>, command: &str| {
        let similarity = &user.json(&format!("python $TESTS/jupyter_user.py {command} {load}"))["similarity"];
        assert!(similarity[1].as_f64() > Some(0.6) && similarity[2].as_f64() < Some(0.2), "{similarity}");
    };

    let carol = site.login("carol", 1).using(Pins::Jupyter);
    let cache_in_editor = || carol.ok(&format!("python $TESTS/jupyter_user.py own {SHOW}"));
    assert_eq!(cache_in_editor(), "None");
    carol.ok(&step_in("users.md"));
    knows_cats(&carol, "own");
    has_no_copy(&carol);

    let root = site.login("root", 1).using(Pins::Jupyter);
    root.ok(&step_in("slurm.md"));
    root.ok(&format!(
        "PATH=$PATH:{}/.bin setsid python $TESTS/jupyter_user.py serve >jupyterhub.log 2>&1 </dev/null &",
        modules.display()
    ));
    eventually("JupyterHub runs", || root.run("curl -sf 127.0.0.1:8000/hub/api").status.success());
    for user in ["alice", "bob"] {
        knows_cats(&root, &format!("hub {user}"));
        has_no_copy(&site.login(user, 1));
    }
    assert_eq!(site.hub.count(&format!("BYTES {MODEL}/model.safetensors")), 90_868_376);

    root.ok("systemctl stop hfcache");
    assert_eq!(
        cache_in_editor(),
        "/dev/null/hfcache-is-not-running/hub",
        "a kernel starts, but loads nothing"
    );
}
