//! What `hfcache env` prints if its arguments cannot be parsed. A shell evaluates that like any other output.

use super::lock::LockFailure;
use super::shell::Shell;
use super::{Env, print_lines};
use clap::ValueEnum;
use std::io::IsTerminal;

/// Prints the refusal if this process was meant to be `hfcache env`.
pub fn refuse(error: &clap::Error) {
    let args: Vec<String> =
        std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned()).collect();
    // On a terminal, nothing evaluates the output, and it would distract from the message.
    if !error.use_stderr() || std::io::stdout().is_terminal() {
        return;
    }
    let Some((env, lock)) = guess(&args) else { return };
    let message = error.to_string();
    let reason = message.lines().next().unwrap_or_default().trim_start_matches("error: ");
    let _closed = print_lines(&env.refusal(reason, Some(lock)));
}

/// The options that decide how a refusal looks. `None` for another command.
fn guess(args: &[String]) -> Option<(Env, LockFailure)> {
    let words: Vec<&str> = args.iter().flat_map(|arg| arg.splitn(2, '=')).collect();
    let has = |word: &str| words.contains(&word);
    // The options may have been put before the command.
    if !words.first().is_some_and(|first| *first == "env" || first.starts_with('-') && has("env")) {
        return None;
    }
    let value = |option: &str| words.windows(2).find(|pair| pair[0] == option).map(|pair| pair[1]);
    let as_shell = |word: &str| Shell::from_str(word, true).ok();
    let shell = value("--shell").and_then(as_shell);
    let hints_at_shell =
        |word: &&str| word.starts_with("--sh") || as_shell(word.trim_start_matches('-')).is_some();
    let env = Env {
        data: value("--data").map(Into::into),
        mount: value("--mount").map(Into::into),
        json: has("--json"),
        module: has("--module"),
        slurm: has("--slurm"),
        python: has("--python"),
        shell: shell.unwrap_or_default(),
        may_be_any_shell: shell.is_none() && words.iter().any(hints_at_shell),
        ..Env::default()
    };
    let names_lock = |word: &&str| {
        let word = word.to_ascii_lowercase();
        word.ends_with(".lock") || word.trim_start_matches('-').starts_with("lock")
    };
    Some((env, if words.iter().any(names_lock) { LockFailure::Asked } else { LockFailure::Possible }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guessed(line: &str) -> Option<(Shell, bool, LockFailure)> {
        let args: Vec<String> = line.split(' ').map(String::from).collect();
        guess(&args).map(|(env, lock)| (env.shell, env.may_be_any_shell, lock))
    }

    #[test]
    fn wrong_arguments_still_tell_the_shell_and_the_lock() {
        assert_eq!(guessed("env --lock --shell=fish"), Some((Shell::Fish, false, LockFailure::Asked)));
        assert_eq!(guessed("--mount /hf env a.lock"), Some((Shell::Bash, false, LockFailure::Asked)));
        for line in ["env --shell", "env --shel tcsh", "env --shell /bin/tcsh", "env csh", "env --fish"] {
            assert_eq!(guessed(line), Some((Shell::Bash, true, LockFailure::Possible)), "{line}");
        }
        assert_eq!(guessed("pull env --colour"), None);
    }
}
