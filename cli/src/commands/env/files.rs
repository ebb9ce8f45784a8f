//! Files for administrators, which ask this program for the variables of each user.

use super::refusal::{self, NOWHERE};
use hfcache_node::units::quote;
use std::fmt::Write;
use std::path::Path;

/// The variable with the directories that Apptainer shows in containers.
pub(super) const APPTAINER: &str = "APPTAINER_BIND";

/// A modulefile in Tcl, which Environment Modules and Lmod understand.
pub(super) fn module(program: &Path, mount: &Path, for_containers: &[&Path]) -> String {
    let quoted = |path: &Path| word(&path.to_string_lossy());
    let mut text = fill(include_str!("module.tcl"), &quoted(program), &quoted(mount));
    // Users may have directories of their own there.
    for path in for_containers {
        let _ = write!(text, "\nappend-path --delim , {APPTAINER} {}", quoted(path));
    }
    text
}

/// Quotes text for Tcl.
pub(super) fn word(text: &str) -> String {
    let special = |c: char| "\\\"$[]{}".contains(c);
    format!(
        "\"{}\"",
        text.chars().flat_map(|c| special(c).then_some('\\').into_iter().chain([c])).collect::<String>()
    )
}

/// A script for Prolog, TaskProlog and Epilog in `slurm.conf`, and for the hooks of Enroot.
pub(super) fn slurm(program: &Path, mount: &Path) -> String {
    fill(include_str!("slurm.sh"), &quote(program), &quote(mount))
}

/// Code for the configuration of Jupyter, or for a startup file of IPython.
pub(super) fn python(program: &Path, mount: &Path) -> String {
    // Python reads a string of JSON.
    let [program, mount] = [program, mount].map(|path| serde_json::json!(path.to_string_lossy()).to_string());
    // The file to which it is added may lack its last newline.
    format!("\n{}", fill(include_str!("startup.py"), &program, &mount))
}

/// Each file has to refuse by itself if the program gives no answer.
fn fill(template: &str, program: &str, mount: &str) -> String {
    template
        .trim_end()
        .replace("@NO_ANSWER@", &refusal::endpoint("the program hfcache is missing or hangs"))
        .replace("@FAILED@", refusal::FAILED)
        .replace("@NOWHERE@", NOWHERE)
        .replace("\"@PROGRAM@\"", program)
        .replace("\"@MOUNT@\"", mount)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::env::unasked::MARK;

    #[test]
    fn values_are_quoted() {
        let module = module("/a \"$b\" [c]".as_ref(), "/hf".as_ref(), &[]);
        assert!(module.contains(r#""/a \"\$b\" \[c\]""#), "{module}");
        let slurm = slurm("/opt/hf cache".as_ref(), "/hf".as_ref());
        assert!(slurm.contains("\nprogram='/opt/hf cache' mount=/hf\n") && slurm.contains(MARK), "{slurm}");
        let python = python("/opt/\"hf\"".as_ref(), "/hf".as_ref());
        assert!(python.contains(r#"["/opt/\"hf\"", "env", "--mount", mount,"#), "{python}");
        assert!([module, slurm, python].iter().all(|text| text.contains(refusal::SAVED)));
    }
}
