//! Builds the program in `tests/hf/rust`, which uses the crate `hf-hub`.

use crate::{binary, node, wait};
use serde_json::Value;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

/// The first build downloads and compiles about 300 crates.
const BUILD: Duration = wait::HANGS_AFTER.saturating_mul(3);

static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// The program, built once per test process with exactly the versions in its Cargo.lock.
pub fn hub_user() -> &'static Path {
    PROGRAM.get_or_init(build)
}

fn build() -> PathBuf {
    let base = binary::target_dirs().0.join("hfcache-tests");
    std::fs::create_dir_all(&base).expect("create a directory for the build");
    let guard = File::create(base.join("hub-user.lock")).expect("create the build lock");
    guard.lock().expect("wait for the build lock");
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command
        .current_dir(super::sources().join("rust"))
        .args(["build", "--locked", "--quiet", "--message-format", "json", "--target-dir"])
        .arg(base.join("hub-user"));
    // These were set by the test runner for another package.
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|n| n.starts_with("CARGO_PKG_") || n.starts_with("CARGO_MANIFEST")) {
            command.env_remove(&name);
        }
    }
    let built =
        node::run(command, BUILD).unwrap_or_else(|| panic!("building hub-user took longer than {BUILD:?}"));
    assert!(
        built.status.success(),
        "build tests/hf/rust with crates from crates.io: {}",
        String::from_utf8_lossy(&built.stderr)
    );
    // The path depends on cargo's configuration.
    String::from_utf8_lossy(&built.stdout)
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .find_map(|message| Some(PathBuf::from(message["executable"].as_str()?)))
        .expect("cargo prints the path of the program")
}
