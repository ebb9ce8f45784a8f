//! Finds the commit from which the program is built. This is a macro for `main.rs`, because a build script
//! would make cargo compile the whole library again after each commit.

use proc_macro::TokenStream;
use std::path::{Path, PathBuf};
use std::process::Command;

/// `git archive` puts the commit here, see `.gitattributes`.
const ARCHIVED: &str = "$Format:%H$";
const DIGITS: usize = 8;

fn git(root: &Path, args: &[&str]) -> Option<String> {
    // Naming the directory keeps git from finding a repository around unpacked sources.
    let output = Command::new("git").current_dir(root).arg("--git-dir=.git").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Files of which at least one changes with the commit.
fn watched(root: &Path) -> Vec<PathBuf> {
    let mut names = Vec::from(["HEAD", "logs/HEAD", "reftable/tables.list"].map(String::from));
    names.extend(git(root, &["symbolic-ref", "HEAD"]));
    let paths = names.iter().filter_map(|name| git(root, &["rev-parse", "--git-path", name]));
    paths.map(|path| root.join(path)).filter(|path| path.is_file()).collect()
}

/// The start of the commit's hash, as an `Option<&str>`. `None` if the sources come from neither a clone nor
/// `git archive`.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    let root = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default()).join("..");
    let is_archived = !ARCHIVED.starts_with('$');
    let hash = if is_archived { Some(ARCHIVED.to_owned()) } else { git(&root, &["rev-parse", "HEAD"]) };
    let commit = hash.as_deref().and_then(|hash| hash.get(..DIGITS));
    // Cargo watches included files. Unused constants do not end up in the program.
    let include = |path: &PathBuf| format!("const _: &[u8] = include_bytes!({path:?});");
    let includes: String = watched(&root).iter().map(include).collect();
    format!("{{ {includes} {commit:?} }}").parse().expect("valid Rust")
}
