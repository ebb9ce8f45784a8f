//! Git only replaces a pointer by its file if a `.gitattributes` says so, and says nothing otherwise. Uploads and
//! imports often lack those lines. Pure.

use crate::upload::attributes::{ATTRIBUTES, large_files};
use hfcache_layout::paths::split_last;
use hfcache_layout::tree::{RepoFile, Tree, directories_above};
use ignore::gitignore::Gitignore;
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// The content of each `.gitattributes`, by its directory.
pub(super) type Attributes = BTreeMap<String, Vec<u8>>;

pub(super) fn is_attributes(file: &RepoFile) -> bool {
    split_last(&file.path).1 == ATTRIBUTES
}

fn ending(file: &RepoFile) -> Option<&str> {
    let (_, ending) = file.path.rsplit_once('.')?;
    ending.bytes().all(|byte| byte.is_ascii_alphanumeric()).then_some(ending)
}

/// The pattern for one path below the directory of its rule.
fn exactly(path: &str) -> String {
    let escape = |c: char| match c {
        ' ' | '\t' | '\n' | '\r' => "[[:space:]]".to_owned(),
        '*' | '?' | '[' | '\\' => format!("\\{c}"),
        c => c.to_string(),
    };
    format!("/{}", path.chars().map(escape).collect::<String>())
}

/// Adds the lines that are missing for a commit.
pub(super) fn complete(list: &Tree, attributes: &mut Attributes) {
    let parse = |text| large_files(&String::from_utf8_lossy(text)).unwrap_or_else(|_| Gitignore::empty());
    let rules: BTreeMap<_, _> = attributes.iter().map(|(dir, text)| (dir.clone(), parse(text))).collect();
    let files = || list.files.iter().filter(|file| file.size > 0 && !is_attributes(file));
    let small_endings: HashSet<_> = files().filter(|file| !file.is_large()).filter_map(ending).collect();
    let mut missing = BTreeSet::new();
    for file in files() {
        let below = |dir: &str| file.path[dir.len()..].trim_start_matches('/');
        // The nearest file with a matching line decides.
        let above = || directories_above(&file.path).chain([""]).filter_map(|dir| rules.get_key_value(dir));
        let found =
            above().map(|(dir, rules)| rules.matched(below(dir), false)).find(|found| !found.is_none());
        let dir = above().next().map_or("", |(dir, _)| dir.as_str());
        let line = match (file.is_large(), found.is_some_and(|found| found.is_ignore())) {
            (true, false) => {
                // Git tries each line on each file, so a dataset must not get a line for each picture.
                let shared = ending(file).filter(|ending| !small_endings.contains(ending));
                let pattern = shared.map_or_else(|| exactly(below(dir)), |ending| format!("*.{ending}"));
                format!("{pattern} filter=lfs diff=lfs merge=lfs -text\n")
            }
            // Git would take the file for changed. A commit of the Hub stays as it is, because no content is missing.
            (false, true) if list.is_local() => format!("{} -filter\n", exactly(below(dir))),
            _ => continue,
        };
        missing.insert((dir, line));
    }
    for (dir, line) in missing {
        let text = attributes.entry(dir.to_owned()).or_default();
        if text.last().is_some_and(|last| *last != b'\n') {
            text.push(b'\n');
        }
        text.extend_from_slice(line.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Files whose paths have a capital letter are large.
    fn completed(paths: &[&str], before: &[(&str, &str)]) -> Vec<(String, String)> {
        let file = |path: &&str| {
            let digits = if path.contains(char::is_uppercase) { 64 } else { 40 };
            RepoFile::of_blob((*path).into(), "0".repeat(digits), 1)
        };
        let list = Tree::new(paths.iter().map(file).collect(), json!({ "commit": {} }));
        let mut all: Attributes = before.iter().map(|(dir, text)| ((*dir).into(), (*text).into())).collect();
        complete(&list, &mut all);
        let short = |text| String::from_utf8(text).unwrap().replace(" diff=lfs merge=lfs -text", "");
        all.into_iter().map(|(dir, text)| (dir, short(text))).collect()
    }

    #[test]
    fn only_missing_lines_are_added() {
        let at_top = |text: &str| vec![(String::new(), text.to_owned())];
        let right = "*.bin filter=lfs\nA[[:space:]]b filter=lfs";
        assert_eq!(completed(&["A b", "a.txt", "x/A.bin"], &[("", right)]), at_top(right));
        assert_eq!(completed(&["a.txt"], &[]), []);
        assert_eq!(completed(&["A.png", "x/B.png"], &[]), at_top("*.png filter=lfs\n"));
        assert_eq!(completed(&["A [1].txt", "a.txt"], &[]), at_top("/A[[:space:]]\\[1].txt filter=lfs\n"));
        let after = "*.bin filter=lfs\n/a.bin -filter\n";
        assert_eq!(completed(&["A.bin", "a.bin"], &[("", "*.bin filter=lfs")]), at_top(after));
        // Git knows no braces, and the rule for a directory is none for its files.
        let wrong = "*.{pt,bin} filter=lfs\nx filter=lfs\n";
        assert_eq!(completed(&["x/A.pt"], &[("", wrong)]), at_top(&format!("{wrong}*.pt filter=lfs\n")));
        let nested = completed(&["x/y/A"], &[("", "* filter=lfs\n"), ("x", "* -filter\n")]);
        assert_eq!(nested[1].1, "* -filter\n/y/A filter=lfs\n");
    }
}
