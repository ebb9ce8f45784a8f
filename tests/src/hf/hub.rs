//! A small Hub to download from, in its own process.

use crate::pattern::Pattern;
use crate::{netns, upload, wait};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

/// Files of a repository, by path.
pub type Files<'a> = [(&'a str, Pattern)];

/// See `tests/hf/hub.py`.
#[derive(Debug)]
pub struct Hub {
    child: Child,
    address: String,
    repos: PathBuf,
    namespace: Option<String>,
}

impl Hub {
    /// Serves a directory of repositories: `DIR/NAMESPACE/NAME/FILES`, and
    /// `DIR/datasets/NAMESPACE/NAME/FILES`.
    pub fn start(repos: &Path) -> Self {
        Self::start_in(repos, None)
    }

    /// Like [`Hub::start`], where only programs in a network namespace can reach it.
    pub fn start_in(repos: &Path, namespace: Option<&str>) -> Self {
        let ready = repos.with_extension("port");
        let child = netns::command_in_any(namespace, super::system_python())
            .arg(super::sources().join("hub.py"))
            .arg("--repos")
            .arg(repos)
            .arg("--ready")
            .arg(&ready)
            .stdin(Stdio::null())
            .spawn()
            .expect("start the Hub (it needs python3)");
        let mut hub = Self {
            child,
            address: String::new(),
            repos: repos.to_owned(),
            namespace: namespace.map(str::to_owned),
        };
        // It first hashes all files, which can take half a minute for each GiB.
        hub.address = wait::until("the Hub is ready", || {
            let text = std::fs::read_to_string(&ready).map_err(|e| e.to_string())?;
            text.strip_suffix('\n').map(str::to_owned).ok_or_else(|| "half written".into())
        });
        hub
    }

    /// Writes files of a repository, replacing existing ones. The Hub commits them when it starts, and on
    /// [`Hub::commit`].
    pub fn put(repos: &Path, repo: &str, files: &Files<'_>) {
        for (path, content) in files {
            let path = repos.join(repo).join(path);
            std::fs::create_dir_all(path.parent().expect("a file has a directory"))
                .expect("create a directory of the repository");
            let _ = std::fs::remove_file(&path);
            content.write(&path).expect("write a file of the repository");
        }
    }

    /// Adds a commit with new or changed files to a repository.
    pub fn commit(&self, repo: &str, files: &Files<'_>) {
        Self::put(&self.repos, repo, files);
        self.get(&format!("/_reload?repo={repo}"));
    }

    /// For `HF_ENDPOINT`.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The number of requests, by `"GET NAMESPACE/NAME/PATH"` and the like.
    pub fn counts(&self) -> Value {
        let body = self.get("/_counts");
        serde_json::from_str(&body).expect("the Hub's counts are JSON")
    }

    pub fn count(&self, what: &str) -> u64 {
        self.counts()[what].as_u64().unwrap_or(0)
    }

    /// The body of a plain GET request.
    pub fn get(&self, path: &str) -> String {
        let mut curl = upload::curl(netns::command_in_any(self.namespace.as_deref(), "curl"));
        curl.args(["--fail", "--globoff"]).arg(self.endpoint() + path);
        super::successful_output(&curl.output().expect("run curl"))
    }
}

impl Drop for Hub {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
