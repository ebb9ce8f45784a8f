//! Files for administrators, which set the same variables for all users.

use hfcache_node::units::quote;
use std::fmt::Write;
use std::path::Path;

/// How a file gets the variables.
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

/// A script for Prolog, TaskProlog and Epilog in `slurm.conf`. Slurm runs them without `PATH`.
pub(super) fn slurm(program: &Path, mount: &Path, variables: &Variables<'_>) -> String {
    let program = quote(program);
    let hub = quote(&mount.join("hub"));
    // Slurm takes the rest of the line as it is.
    let exports = match variables {
        Variables::Fixed(all) => {
            let lines: String = all.iter().map(|(name, value)| format!("export {name}={value}\n")).collect();
            format!("cat <<'END'\n{lines}END")
        }
        Variables::Asked(_) => {
            format!("timeout -s KILL 60 {program} env --mount {} --shell slurm", quote(mount))
        }
    };
    format!(
        "\
#!/bin/sh
# From `hfcache env --slurm`: one script for Prolog, TaskProlog and Epilog in slurm.conf.
PATH=/usr/sbin:/usr/bin:/sbin:/bin
case $SLURM_SCRIPT_CONTEXT in
prolog_slurmd)
  # After a reboot, the cache may need a moment. The job starts in any case: a failed prolog would drain the node.
  timeout -s KILL 60 sh -c 'until [ -d \"$1\" ]; do sleep 1; done' sh {hub}
  ;;
prolog_task)
  # Slurm adds these variables to the environment of the job.
  {exports}
  ;;
epilog_slurmd)
  # Without a running node of the cache, later jobs here would fail. A failed epilog drains the machine and affects no job.
  timeout -s KILL 30 {program} status >/dev/null 2>&1
  [ $? != 3 ] || exit 1
  ;;
esac
exit 0"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_quoted() {
        let variables = [("V", "/a \"$b\" [c]".to_owned())];
        let variables = Variables::Fixed(&variables);
        let text = module("/hf".as_ref(), &variables, &[]);
        assert!(text.contains(r#"setenv V "/a \"\$b\" \[c\]""#), "{text}");
        let text = slurm("/opt/hf cache".as_ref(), "/hf".as_ref(), &variables);
        assert!(text.contains("'/opt/hf cache' status") && text.contains("sh /hf/hub"), "{text}");
        assert!(text.contains("\nexport V=/a \"$b\" [c]\n"), "{text}");
    }
}
