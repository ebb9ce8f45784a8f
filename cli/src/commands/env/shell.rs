//! How each shell sets and removes a variable.

use super::{Change, NO_PROXY, files, trust};
use clap::ValueEnum;

/// The syntax for setting variables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum Shell {
    #[value(aliases = ["sh", "dash", "ksh", "zsh"])]
    #[default]
    Bash,
    Fish,
    #[value(alias = "tcsh")]
    Csh,
    /// For the file from --module
    #[value(hide = true)]
    Tcl,
    /// For the files from --slurm and --python
    #[value(hide = true)]
    Slurm,
}

impl Shell {
    /// One word for bash, fish or csh.
    pub(super) fn quote(self, text: &str) -> String {
        let escaped = match self {
            Self::Fish => text.replace('\\', "\\\\").replace('\'', "\\'"),
            Self::Csh => text.replace('\'', "'\\''").replace('!', "\\!"),
            _ => text.replace('\'', "'\\''"),
        };
        format!("'{escaped}'")
    }
}

pub(super) fn lines(shell: Shell, changes: &[Change]) -> Vec<String> {
    let line = |(name, value): &Change| match value {
        Some(value) => export(shell, name, value),
        None => unset(shell, name),
    };
    changes.iter().map(line).collect()
}

fn unset(shell: Shell, name: &str) -> String {
    match shell {
        Shell::Bash => format!("unset {name};"),
        Shell::Fish => format!("set -e {name}; true;"),
        Shell::Csh => format!("unsetenv {name};"),
        Shell::Tcl => format!("unsetenv {name}"),
        Shell::Slurm => format!("unset {name}"),
    }
}

/// With a semicolon, because an unquoted `eval $(hfcache env)` joins all lines.
fn export(shell: Shell, name: &str, value: &str) -> String {
    match shell {
        Shell::Bash => format!("export {name}={};", shell.quote(value)),
        Shell::Fish => format!("set -gx {name} {};", shell.quote(value)),
        Shell::Csh => format!("setenv {name} {};", shell.quote(value)),
        // Unloading the module would remove the user's own hosts and authorities, too.
        Shell::Tcl if NO_PROXY.contains(&name) || trust::VARIABLES.contains(&name) => {
            format!("if {{[module-info mode load]}} {{setenv {name} {}}}", files::word(value))
        }
        Shell::Tcl => format!("setenv {name} {}", files::word(value)),
        // Slurm takes the rest of the line as it is.
        Shell::Slurm => format!("export {name}={}", value.replace('\n', " ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_survive_a_shell() {
        let mount = "/tmp/it's \"$HOME\" `x`";
        let script = format!("{} printf %s \"$V\"", export(Shell::Bash, "V", mount));
        let out = std::process::Command::new("sh").arg("-c").arg(script).output().unwrap();
        assert_eq!(String::from_utf8(out.stdout).unwrap(), mount);
    }
}
