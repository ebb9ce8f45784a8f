//! Finds the `hfcache` binary under test and builds it if necessary.

use crate::skip;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

static BINARY: OnceLock<PathBuf> = OnceLock::new();

/// `HFCACHE_BIN`, or the binary of the same profile next to the test executable. The latter is rebuilt first
/// if necessary, once per test process, so that tests never run against an old build.
pub fn hfcache() -> &'static Path {
    BINARY.get_or_init(|| match std::env::var_os("HFCACHE_BIN") {
        Some(path) => {
            let path = PathBuf::from(path);
            assert!(path.is_file(), "HFCACHE_BIN is not a file: {}", path.display());
            path
        }
        None => build(),
    })
}

/// The released `hfcache`, to upgrade from: `HFCACHE_PREVIOUS`.
pub fn previous() -> Option<PathBuf> {
    older("HFCACHE_PREVIOUS")
}

/// The older `hfcache` that a variable names. The scripts that run the tests build it from the history.
pub fn older(variable: &str) -> Option<PathBuf> {
    let Some(path) = std::env::var_os(variable).map(PathBuf::from) else {
        skip!("{variable} names no older program; see docs/dev/testing.md");
    };
    assert!(path.is_file(), "{variable} is not a file: {}", path.display());
    Some(path)
}

/// The root of the repository.
pub fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the tests are a directory of the workspace")
}

/// `target/`, wherever it is configured to be, and the directory of this profile in it.
pub fn target_dirs() -> (PathBuf, PathBuf) {
    let exe = std::env::current_exe().expect("find the running test");
    // TARGET[/TRIPLE]/PROFILE/build/PACKAGE/HASH/out/NAME, or TARGET[/TRIPLE]/PROFILE/NAME for a binary.
    let mut profile = exe.parent().expect("a file has a directory");
    if profile.ends_with("out") {
        profile = profile.ancestors().nth(4).expect("a build is in the profile's directory");
    }
    let up = profile.parent().expect("a profile is in the target directory");
    // Cargo's own marks are absent if a script has created the directory first.
    let is_triple = up.file_name().is_some_and(|name| name.to_string_lossy().contains("-linux-"));
    let target = up.parent().filter(|_| is_triple).unwrap_or(up);
    (target.to_owned(), profile.to_owned())
}

fn build() -> PathBuf {
    let (target, profile_dir) = target_dirs();
    let binary = profile_dir.join("hfcache");
    let profile = match profile_dir.file_name().and_then(|n| n.to_str()) {
        Some("debug") | None => "dev",
        Some(other) => other,
    };
    let guard = File::create(target.join("hfcache-tests.lock")).expect("create the build lock");
    guard.lock().expect("wait for the build lock");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    // Selecting the workspace gives the same features as the run that built this test, so nothing is built
    // twice.
    let mut command = Command::new(cargo);
    command.current_dir(workspace()).args([
        "build",
        "--workspace",
        "--bin",
        "hfcache",
        "--quiet",
        "--profile",
        profile,
    ]);
    // Test runners set these for the test's package. For another package they would only force a rebuild.
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|n| n.starts_with("CARGO_PKG_") || n.starts_with("CARGO_MANIFEST")) {
            command.env_remove(&name);
        }
    }
    let built = command.status().expect("run cargo build");
    assert!(built.success(), "cargo build of hfcache failed: {built}");
    assert!(binary.is_file(), "cargo did not build {}", binary.display());
    binary
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_directory_is_found() {
        let (target, profile) = target_dirs();
        assert!(profile.starts_with(&target));
        let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        cargo.current_dir(workspace()).args(["metadata", "--format-version", "1", "--no-deps", "--offline"]);
        let told: serde_json::Value = serde_json::from_slice(&cargo.output().unwrap().stdout).unwrap();
        assert_eq!(target, Path::new(told["target_directory"].as_str().unwrap()).canonicalize().unwrap());
        assert!(workspace().join("deny.toml").is_file());
    }
}
