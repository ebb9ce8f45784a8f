//! Provides the test suites: installs crates in pinned versions below `target/tools`, and finds Debian
//! packages.

use crate::binary::target_dirs;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The program of a crate on crates.io, installed below `target/tools` if necessary.
pub fn from_crates_io(name: &str, version: &str) -> PathBuf {
    let root = target_dirs().0.join("tools");
    std::fs::create_dir_all(&root).expect("create target/tools");
    let guard = File::create(root.join("lock")).expect("create the lock of target/tools");
    guard.lock().expect("wait for the lock of target/tools");
    let program = root.join("bin").join(name);
    let list = std::fs::read_to_string(root.join(".crates.toml")).unwrap_or_default();
    if list.contains(&format!("\"{name} {version} ")) && program.is_file() {
        return program;
    }
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    // Outside the repository, whose flags would make a static binary. Optimising would take longer than it
    // saves.
    command
        .current_dir("/")
        .args(["install", "--quiet", "--locked", "--debug", "--version", &format!("={version}"), "--root"])
        .arg(&root)
        .arg(name);
    for (variable, _) in std::env::vars_os() {
        if variable.to_str().is_some_and(|n| n.starts_with("CARGO_PKG_") || n.starts_with("CARGO_MANIFEST")) {
            command.env_remove(&variable);
        }
    }
    let installed = command.status().expect("run cargo install");
    assert!(installed.success() && program.is_file(), "cargo install {name} {version}: {installed}");
    program
}

/// A program of a Debian package. If it is missing, panics with the command that installs it.
pub fn from_debian(name: &str, package: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    let found = dirs.map(|dir| dir.join(name)).find(|p| p.is_file());
    found.unwrap_or_else(|| panic!("{name} is missing: apt-get install {package}"))
}

/// Runs a program that must succeed.
pub fn call(program: &Path, args: &[&str]) {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output().expect("start a program");
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{} {}: {printed}", program.display(), args.join(" "));
}
