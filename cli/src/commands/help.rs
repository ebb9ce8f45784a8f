//! Groups the commands in `hfcache --help` by task. clap can only print them as one list.

use clap::Command;

/// What nearly everybody needs comes first. Commands that are easy to confuse stand next to each other.
pub(super) const GROUPS: [(&str, &[&str]); 9] = [
    ("Everyday commands", &["env", "ls", "pull", "status"]),
    ("Set up a cluster", &["demo", "doctor", "node", "token", "import"]),
    ("Work with models", &["downloads", "warm", "pin", "unpin", "folder", "log", "share", "alias"]),
    ("Work without internet access", &["wanted", "bundle"]),
    ("See what is used, and set limits", &["du", "space", "usage", "top", "quota", "rate"]),
    ("Remove models", &["rm", "prune", "evict", "withdraw", "trash"]),
    ("Find and repair damage", &["why", "verify", "fsck", "scrub", "meta", "recover"]),
    ("Change settings", &["managed", "config", "disk", "compress"]),
    ("Other", &["completions"]),
];

pub(super) fn with_groups(program: Command) -> Command {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (title, names) in GROUPS {
        template += &format!("\n{header}{title}:{header:#}\n");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().unwrap_or_default();
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    program.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::Cli;
    use clap::CommandFactory;

    /// Only the Helm chart and the packages run these. They still have manual pages.
    const UNLISTED: [&str; 2] = ["csi", "man"];

    #[test]
    fn every_command_is_in_one_group() {
        let program = Cli::command();
        let visible = program.get_subcommands().filter(|command| !command.is_hide_set());
        let mut all = Vec::from_iter(visible.map(Command::get_name).filter(|name| !UNLISTED.contains(name)));
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, all);
    }

    /// Nothing wraps these lines.
    #[test]
    fn the_list_begins_with_env_and_fits_a_terminal() {
        let help = with_groups(Cli::command()).render_help().to_string();
        let (_, list) = help.split_once("<COMMAND>\n\n").unwrap();
        let (list, _) = list.split_once("Options:").unwrap();
        assert!(list.starts_with("Everyday commands:\n  env  "), "{list}");
        assert!(list.lines().all(|line| line.len() <= 80), "{list}");
    }
}
