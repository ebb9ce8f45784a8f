//! Each documented promise names tests that exist, and one of them runs in CI, unless its row says that it is
//! checked daily.

use crate::tidy::{fail_with, files, short, text};
use hfcache_tests::binary::workspace;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const PAGES: [&str; 2] = ["docs/semantics.md", "docs/dev/security.md"];
/// In the last cell of a promise without a test in CI.
const DAILY: &str = "Checked daily:";
/// Split, so that this file does not match.
const IGNORE: &str = concat!("#[ignore", " = \"");

/// The level of each module or test in `levels.txt`.
fn listed_levels() -> BTreeMap<String, String> {
    let mut levels = BTreeMap::new();
    for line in text(&workspace().join(".ci/levels.txt")).lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<&str> = line.split_whitespace().collect();
        levels.insert(words[3].to_owned(), words[0].to_owned());
    }
    levels
}

/// The level that the reason for ignoring a test names: `daily cluster: why` is `daily-cluster`.
fn marked_level(reason: &str) -> Option<String> {
    let (level, _) = reason.split_once(": ")?;
    let is_level = level.starts_with("daily ") || level.starts_with("release ");
    is_level.then(|| level.replace(' ', "-"))
}

/// A function or a constant.
struct Item<'a> {
    name: &'a str,
    attributes: &'a str,
    /// With its attributes and comments.
    source: &'a str,
}

/// The items of a file, which `rustfmt` and our style separate by empty lines.
fn items(source: &str) -> Vec<Item<'_>> {
    let mut starts: Vec<(usize, &str, &str)> = Vec::new();
    let (mut at, mut paragraph) = (0, 0);
    for line in source.split_inclusive('\n') {
        let words = line.trim_start().trim_start_matches("pub ").trim_start_matches("async ");
        if let Some(rest) = words.strip_prefix("fn ").or_else(|| line.strip_prefix("const ")) {
            let name = rest.split(['(', '<', ':']).next().unwrap_or_default();
            starts.push((paragraph, name, &source[paragraph..at]));
            paragraph = at + line.len();
        } else if line.trim().is_empty() {
            paragraph = at;
        }
        at += line.len();
    }
    let ends = starts.iter().skip(1).map(|(start, ..)| *start).chain([source.len()]);
    let item = |(&(start, name, attributes), end)| Item { name, attributes, source: &source[start..end] };
    starts.iter().zip(ends).map(item).collect()
}

fn mentions(source: &str, name: &str) -> bool {
    source.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == name)
}

/// The tests in a file that have this name, or that run a check with this name, directly or not.
fn tests_with<'a>(items: &'a [Item<'a>], name: &'a str) -> Vec<&'a Item<'a>> {
    let mut tests = Vec::new();
    let mut seen = BTreeSet::from([name]);
    let mut todo = vec![name];
    while let Some(name) = todo.pop() {
        for item in items.iter().filter(|item| mentions(item.source, name)) {
            if item.attributes.contains("#[test]") || item.attributes.contains("#[tokio::test") {
                tests.push(item);
            } else if seen.insert(item.name) {
                todo.push(item.name);
            }
        }
    }
    tests
}

/// The levels at which a file runs a test or check. This follows `.ci/tests.py`.
fn levels_in(file: &str, name: &str, listed: &BTreeMap<String, String>) -> BTreeSet<String> {
    let source = text(&workspace().join(file));
    let (folder, inside) =
        file.rsplit_once("/src/").or_else(|| file.rsplit_once("/tests/")).expect("a crate");
    let folder = folder.rsplit('/').next().unwrap_or_default();
    let module = inside.trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::");
    if file.contains("/src/") {
        // Macros make some unit tests, and a crate runs all of them together.
        let level = listed.get(&format!("{folder}/hfcache_{folder}::{module}::{name}"));
        return [level.map_or("quick", String::as_str).to_owned()].into();
    }
    let module = format!("{folder}/{module}");
    let mut levels = BTreeSet::new();
    for test in tests_with(&items(&source), name) {
        if let Some((_, reason)) = test.attributes.split_once(IGNORE) {
            levels.extend(marked_level(reason));
        } else {
            let level = listed.get(&format!("{module}::{}", test.name)).or_else(|| listed.get(&module));
            levels.insert(level.map_or("full", String::as_str).to_owned());
        }
    }
    levels
}

/// The levels at which `FILE::NAME` runs. It is empty if there is no such test or check.
fn levels_of(test: &str, listed: &BTreeMap<String, String>) -> BTreeSet<String> {
    let Some((file, name)) = test.split_once("::") else { return BTreeSet::new() };
    let source = std::fs::read_to_string(workspace().join(file)).unwrap_or_default();
    if !source.contains(&format!("fn {name}(")) && !source.contains(&format!("run(\"{name}\"")) {
        return BTreeSet::new();
    }
    let mut levels = levels_in(file, name, listed);
    if levels.is_empty() {
        // A file may only have checks, which a test next to it runs.
        let folder = workspace().join(Path::new(file).parent().expect("a file has a directory"));
        for other in files(&["rs"]).iter().filter(|path| path.parent() == Some(&folder)) {
            levels.extend(levels_in(&short(other), name, listed));
        }
    }
    levels
}

/// What is wrong with the last cell of a promise.
fn faults_of(cell: &str, listed: &BTreeMap<String, String>) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut levels = BTreeSet::new();
    for test in cell.split('`').skip(1).step_by(2) {
        let found = levels_of(test, listed);
        if found.is_empty() {
            wrong.push(format!("there is no test {test}"));
        }
        levels.extend(found);
    }
    let is_in_ci = levels.contains("quick") || levels.contains("full");
    let is_daily = levels.iter().any(|level| level.starts_with("daily-"));
    match (is_in_ci, is_daily, cell.starts_with(DAILY)) {
        (true, _, false) | (false, true, true) => {}
        (true, _, true) => wrong.push(format!("CI checks this promise, so remove {DAILY:?}")),
        (false, true, false) => wrong.push(format!("move a test into CI, or begin the cell with {DAILY:?}")),
        (false, false, _) => wrong.push("neither CI nor the daily run checks this promise".into()),
    }
    wrong
}

#[test]
fn every_promise_is_checked_in_ci_or_says_that_it_is_checked_daily() {
    let listed = listed_levels();
    let mut wrong = Vec::new();
    for page in PAGES {
        let mut rows = 0;
        for (i, line) in text(&workspace().join(page)).lines().enumerate() {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            if cells.len() < 4 || cells[1].starts_with("---") || cells[1] == "promise" {
                continue;
            }
            rows += 1;
            wrong.extend(
                faults_of(cells[3], &listed).iter().map(|fault| format!("{page}:{}: {fault}", i + 1)),
            );
        }
        assert!(rows > 5, "found too few promises in {page}");
    }
    fail_with(wrong);
}

#[test]
fn a_promise_that_ci_does_not_check_would_be_found() {
    let check = "`tests/tests/posix/holes.rs::holes_are_found`";
    let faults = |level: &str, cell: &str| {
        faults_of(cell, &[("tests/posix::appends_and_holes".into(), level.into())].into()).len()
    };
    let daily = format!("{DAILY} {check}");
    assert_eq!([faults("full", check), faults("daily-cluster", &daily)], [0, 0]);
    assert_eq!([faults("daily-cluster", check), faults("full", &daily)], [1, 1]);
    assert_eq!([faults("release-cluster", &daily), faults("full", "")], [1, 1]);
    assert_eq!(faults("full", &format!("{check} `tests/tests/posix/holes.rs::renamed`")), 1);
}

#[test]
fn every_level_is_run_and_other_ignored_tests_are_measurements() {
    let mut wrong = Vec::new();
    let mut levels: BTreeSet<String> = listed_levels().into_values().collect();
    for path in files(&["rs"]) {
        for reason in text(&path).split(IGNORE).skip(1).filter_map(|rest| rest.split('"').next()) {
            if let Some(level) = marked_level(reason) {
                levels.insert(level);
            } else if !reason.contains("measure") {
                wrong.push(format!(
                    "{}: ignored, but has no level and is no measurement: {reason}",
                    short(&path)
                ));
            }
        }
    }
    let groups = text(&workspace().join("scripts/groups.sh"));
    for level in levels {
        if !["quick", "full"].contains(&level.as_str()) && !groups.contains(&format!("--level {level}")) {
            wrong.push(format!("scripts/groups.sh does not run the level {level}"));
        }
    }
    fail_with(wrong);
}
