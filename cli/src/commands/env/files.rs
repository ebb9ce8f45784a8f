//! Files for administrators, which set the same variables for all users.

use hfcache_node::units::quote;
use std::fmt::Write;
use std::path::Path;

/// How a modulefile gets the variables.
pub(super) enum Variables<'a> {
    Fixed(&'a [(&'static str, String)]),
    /// They depend on the user, so the file asks this program.
    Asked(&'a Path),
}

/// The variable with the directories that Apptainer shows in containers.
pub(super) const APPTAINER: &str = "APPTAINER_BIND";

/// Apptainer passes such a variable on even with `--cleanenv`.
pub(super) fn for_apptainer(name: &str) -> String {
    format!("APPTAINERENV_{name}")
}

/// A modulefile in Tcl, which Environment Modules and Lmod understand.
pub(super) fn module(mount: &Path, variables: &Variables<'_>, for_containers: &[&Path]) -> String {
    let about = word(&format!("Shared Hugging Face cache in {}", mount.display()));
    let mut text = format!("#%Module1.0\n# From `hfcache env --module`.\nmodule-whatis {about}\n");
    match variables {
        Variables::Fixed(all) => {
            for (name, value) in *all {
                let _ = writeln!(text, "setenv {name} {1}\nsetenv {0} {1}", for_apptainer(name), word(value));
            }
        }
        Variables::Asked(program) => {
            let [program, mount] = [program, mount].map(|path| word(&path.to_string_lossy()));
            let _ = writeln!(text, "eval [exec {program} env --mount {mount} --shell tcl 2>@stderr]");
        }
    }
    // Users may have directories of their own there.
    for path in for_containers {
        let _ = writeln!(text, "append-path --delim , {APPTAINER} {}", word(&path.to_string_lossy()));
    }
    text.trim_end().to_owned()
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

fn fill(template: &str, program: &str, mount: &str) -> String {
    template.trim_end().replace("\"@PROGRAM@\"", program).replace("\"@MOUNT@\"", mount)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::env::unasked::MARK;

    #[test]
    fn values_are_quoted() {
        let variables = [("V", "/a \"$b\" [c]".to_owned())];
        let variables = Variables::Fixed(&variables);
        let text = module("/hf".as_ref(), &variables, &[]);
        assert!(text.contains(r#"setenv V "/a \"\$b\" \[c\]""#), "{text}");
        let text = slurm("/opt/hf cache".as_ref(), "/hf".as_ref());
        assert!(text.contains("\nprogram='/opt/hf cache' mount=/hf\n") && text.contains(MARK), "{text}");
        let text = python("/opt/\"hf\"".as_ref(), "/hf".as_ref());
        assert!(text.contains(r#"["/opt/\"hf\"", "env", "--mount", "/hf","#), "{text}");
    }
}
