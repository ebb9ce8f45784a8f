//! The commands and options of the program, as its help lists them.

use crate::binary::hfcache;
use std::collections::BTreeMap;
use std::process::Command;

/// The help of each command, such as `node init`. That of the program itself has an empty name.
pub fn all() -> BTreeMap<String, String> {
    let (mut found, mut todo) = (BTreeMap::new(), vec![String::new()]);
    while let Some(command) = todo.pop() {
        let output = Command::new(hfcache()).args(command.split_whitespace()).arg("--help").output();
        let help = String::from_utf8(output.expect("run hfcache").stdout).expect("the help is text");
        todo.extend(subcommands(&help).map(|name| format!("{command} {name}").trim().to_owned()));
        found.insert(command, help);
    }
    found
}

/// The commands that a help lists.
pub fn subcommands(help: &str) -> impl Iterator<Item = &str> {
    let listed = help.split_once("\nCommands:\n").map_or("", |(_, rest)| rest);
    let lines = listed.lines().take_while(|line| !line.is_empty());
    // Continued lines are indented further.
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| !name.is_empty() && *name != "help")
}

/// The options that a help lists, short and long. `--name=` takes a value, and `--name=word` accepts this one.
pub fn options(help: &str) -> Vec<String> {
    let listed = help.split_once("\nOptions:\n").map_or("", |(_, rest)| rest);
    let (mut found, mut last) = (Vec::new(), String::new());
    for line in listed.lines().take_while(|line| line.is_empty() || line.starts_with(' ')) {
        if line.starts_with("  -") || line.starts_with("      --") {
            let head = line.trim().split("  ").next().unwrap_or_default();
            let value = if head.contains('<') { "=" } else { "" };
            for name in head.split([' ', ',', '[']).filter(|word| word.starts_with('-')) {
                last = format!("{}{value}", name.trim_end_matches('.'));
                found.push(last.clone());
            }
        } else if let Some(choice) = line.trim().strip_prefix("- ") {
            found.push(format!("{last}{}", choice.split(':').next().unwrap_or_default()));
        }
    }
    found
}
