//! The commands of the program, as its help lists them.

use crate::binary::hfcache;
use std::collections::BTreeMap;
use std::process::Command;

/// The help of each command, such as `node init`. That of the program itself has an empty name.
pub fn all() -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    let mut todo = vec![String::new()];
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
    // They are between the usage and the arguments or options, under one heading or several.
    let sections = help.split("\n\n").skip_while(|section| !section.starts_with("Usage:")).skip(1);
    let lines = sections.flat_map(str::lines).take_while(|line| !["Arguments:", "Options:"].contains(line));
    // Continued lines are indented further.
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| !name.is_empty() && *name != "help")
}
