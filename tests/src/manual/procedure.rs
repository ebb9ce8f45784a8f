//! Follows pages of the manual like a reader, so that documentation and program stay in sync.
//!
//! A page consists of prose and code blocks. The paragraph before a block names the machines, and the user if
//! it is not root: `` On `node1` and `node2`: ``, `` As `alice`, on `node1`: ``. Without names, it is the
//! machine of the last block.
//!
//! - Blocks of type `sh` are run there in a terminal, and questions are answered with "y". Variables that a
//!   block sets are kept for the next one of the same user.
//! - Blocks of type `text` after the words `` `hfcache
//!   status` `` show what that must print eventually, with `…` for any text.
//! - Blocks marked `sh,untested` and of any other type are not run.
//!
//! `TOKEN` is the last join token that was printed.

use crate::machine::Machine;
use crate::wait::HANGS_AFTER;
use crate::{binary, wait};
use std::process::Stdio;

/// What the program says if the operator was too fast.
const TOO_EARLY: &str = "try again";
/// The users on the pages, apart from root.
const ALICE: &str = "alice";
const ALICES_ID: u32 = 1001;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Place {
    machines: Vec<String>,
    /// Whether the user is [`ALICE`].
    alice: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// Commands to run.
    Run(Place, String),
    /// Lines of a status.
    Shows(Place, Vec<String>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Procedure {
    page: String,
    steps: Vec<Step>,
}

impl Procedure {
    /// Reads the section with this heading in `docs/operations.md`.
    pub fn read(heading: &str) -> Self {
        Self::section("operations.md", heading)
    }

    /// Reads a section of a page in `docs`.
    pub fn section(page: &str, heading: &str) -> Self {
        let text = text(page);
        let start = format!("\n## {heading}\n");
        let (_, section) =
            text.split_once(&start).unwrap_or_else(|| panic!("{page} has no section {heading:?}"));
        Self::new(page, section.split("\n## ").next().unwrap_or_default())
    }

    /// Reads a page in `docs`.
    pub fn page(page: &str) -> Self {
        Self::new(page, &text(page))
    }

    fn new(page: &str, text: &str) -> Self {
        let steps = parse(text);
        assert!(!steps.is_empty(), "{page} has no commands to run");
        Self { page: page.to_owned(), steps }
    }

    /// Runs all steps. `machines` are listed with the names they have on the page.
    #[track_caller]
    pub fn follow(&self, machines: &[(&str, &Machine)]) {
        let mut token = String::new();
        // Replaces the names on the page with the real ones.
        let filled = |text: &str, token: &str| {
            let named = machines.iter().fold(text.replace("TOKEN", token), |text, (name, machine)| {
                text.replace(name, &format!("\0{}", machine.name()))
            });
            named.replace('\0', "")
        };
        let machine = |name: &String| {
            let found = machines.iter().find(|(of_page, _)| of_page == name);
            found.unwrap_or_else(|| panic!("{} mentions {name}, which does not exist", self.page)).1
        };
        // Pages without names are about any machine.
        let any = [machines[0].0.to_owned()];
        let named =
            |place: &Place| if place.machines.is_empty() { any.to_vec() } else { place.machines.clone() };
        for step in &self.steps {
            match step {
                Step::Run(place, script) => {
                    for on in named(place).iter().map(machine) {
                        let output = run(on, place.alice, &filled(script, &token));
                        if let Some(at) = output.find("hfc2.") {
                            token = output[at..].split_whitespace().next().unwrap_or_default().to_owned();
                        }
                    }
                }
                Step::Shows(place, lines) => {
                    let lines: Vec<String> = lines.iter().map(|line| filled(line, &token)).collect();
                    named(place).iter().map(machine).for_each(|on| shows(on, &lines));
                }
            }
        }
    }
}

fn text(page: &str) -> String {
    std::fs::read_to_string(binary::workspace().join("docs").join(page)).expect("read the page")
}

/// The home directory on a machine, which has it on its own disk.
pub fn home(alice: bool) -> &'static str {
    if alice { "/var/home/alice" } else { "/var/home/root" }
}

#[track_caller]
fn run(machine: &Machine, alice: bool, script: &str) -> String {
    println!(
        "  {} {} {}",
        machine.name(),
        if alice { "$" } else { "#" },
        script.trim_end().replace('\n', "\n    ")
    );
    let what = format!("{}: {script}", machine.name());
    let home = home(alice);
    let (user, owner) = if alice {
        (format!("setpriv --reuid={ALICES_ID} --regid={ALICES_ID} --clear-groups"), ALICES_ID)
    } else {
        (String::new(), 0)
    };
    machine.ok(&format!("mkdir -p {home}; chown {owner} {home}"));
    // The next block continues with the same variables.
    let session = format!(
        "set -eu; export HOME={home}; cd; if [ -e .session ]; then . ./.session; fi; {script}\nexport -p >{home}/.session"
    );
    wait::until(&what, || {
        // Like commands typed at a terminal, so that the program asks questions. At the end of its input,
        // `script` would wait for two seconds.
        let quoted = session.replace('\'', r"'\''");
        let mut command = machine.command(&format!(
            "rm -f /run/answers; mkfifo -m 666 /run/answers; exec 3<>/run/answers; printf 'y\\ny\\n' >&3; \
             {user} env SHELL=/bin/sh script --quiet --return --command '{quoted}' /dev/null <&3"
        ));
        command.stdin(Stdio::null());
        let output = crate::node::run(command, HANGS_AFTER).expect("the commands finish");
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            Ok(printed)
        } else if printed.contains(TOO_EARLY) {
            Err(printed)
        } else {
            panic!("{what}: {}\n{printed}\n{}", output.status, machine.log())
        }
    })
}

#[track_caller]
fn shows(machine: &Machine, lines: &[String]) {
    wait::until(&format!("the status of {} is as documented", machine.name()), || {
        let output = machine.sh("hfcache status");
        let out = String::from_utf8_lossy(&output.stdout);
        let err = String::from_utf8_lossy(&output.stderr);
        let shown = format!("{out}{err}");
        match lines.iter().find(|line| !shown.lines().any(|seen| matches(seen, line))) {
            None => Ok(()),
            Some(line) => Err(format!("no {line:?} in:\n{shown}")),
        }
    });
}

/// Whether a line is as described, with `…` for any text.
fn matches(seen: &str, line: &str) -> bool {
    let plain = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let seen = plain(seen);
    let line = plain(line);
    let mut rest = seen.as_str();
    for part in line.split('…') {
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    true
}

impl Place {
    /// The names in a paragraph.
    fn named(paragraph: &str) -> Self {
        let words = || paragraph.split('`').skip(1).step_by(2);
        let is_machine = |word: &&str| {
            word.strip_prefix("node").is_some_and(|n| !n.is_empty() && n.chars().all(|c| c.is_ascii_digit()))
        };
        Self {
            machines: words().filter(is_machine).map(str::to_owned).collect(),
            alice: words().any(|word| word == ALICE),
        }
    }
}

fn parse(text: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut place = Place::default();
    let mut paragraph = String::new();
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        let Some(kind) = line.strip_prefix("```") else {
            if !line.is_empty() {
                paragraph = format!("{paragraph}{line} ");
            } else if !lines.peek().is_some_and(|next| next.starts_with("```")) {
                // A block belongs to the paragraph before it.
                paragraph.clear();
            }
            continue;
        };
        let block: Vec<String> =
            lines.by_ref().take_while(|line| *line != "```").map(str::to_owned).collect();
        let named = Place::named(&paragraph);
        if !named.machines.is_empty() {
            place = named;
        }
        match kind {
            "sh" => steps.push(Step::Run(place.clone(), block.join("\n"))),
            "text" if paragraph.contains("`hfcache status`") => steps.push(Step::Shows(place.clone(), block)),
            _ => {}
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_is_taken_apart() {
        let place = |machines: &[&str], alice| Place {
            machines: machines.iter().map(|&name| name.to_owned()).collect(),
            alice,
        };
        let text = "Prose with `code`.\n\nOn `node1`, `hfcache status`\nshows:\n\n```text\n! node3 …: gone\n```\n\nThen on `node4` and\n\
                    `node5`:\n\n```sh\na\nb\n```\n\nOther `words`.\n\n```sh\nc\n```\n\n```sh,untested\nd\n```\n\n```text\ne\n```\n\n\
                    As `alice`, on `node1`:\n\n```sh\nf\n```\n";
        let run = |place: Place, script: &str| Step::Run(place, script.into());
        let expected = [
            Step::Shows(place(&["node1"], false), vec!["! node3 …: gone".into()]),
            run(place(&["node4", "node5"], false), "a\nb"),
            run(place(&["node4", "node5"], false), "c"),
            run(place(&["node1"], true), "f"),
        ];
        assert_eq!(parse(text), expected);
    }

    #[test]
    fn dots_stand_for_anything() {
        assert!(matches(
            "  ! node3 has not answered for 12 seconds. Run: x",
            "! node3 has not answered for …. Run: x"
        ));
        assert!(matches("HEALTHY", "HEALTHY"));
        assert!(!matches("  ! node3 has not answered", "! node3 … Run: x"));
    }
}
