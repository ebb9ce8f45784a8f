//! Turns the lists that people type or paste into the patterns that they mean. Pure.

use crate::repo_id::{RepoAt, RepoId, RepoKind, split_page, split_path, web_path};
use crate::weights::{can_run_code, is_weights};
use globset::Glob;
use hfcache_base::{Error, Kind, Result};
use percent_encoding::percent_decode_str;
use std::collections::BTreeSet;

/// The pages of a repository that name no revision.
const TABS: [&str; 5] = ["/commits/", "/discussions/", "/raw/", "/settings/", "/viewer/"];
/// Further endings that people write without a star. Other names with a dot, such as `.env`, are hidden files.
const DATA_ENDINGS: [&str; 18] = [
    "7z", "arrow", "csv", "dll", "exe", "gz", "json", "jsonl", "md", "parquet", "rar", "sh", "so", "tar",
    "tgz", "txt", "xz", "zip",
];
const QUOTES: [char; 6] = ['"', '\'', '“', '”', '‘', '’'];

/// What the entries of a list stand for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatternList {
    AllowedRepos,
    /// Here, a name without a slash also means the organisation of that name.
    DeniedRepos,
    Licenses,
    Files,
}

impl PatternList {
    /// Fails if an entry is empty, or if no name can match one of its patterns.
    pub fn parse(self, typed: &[String]) -> Result<Vec<String>> {
        let mut patterns = Vec::new();
        for entry in typed {
            let meanings = self.meanings(entry);
            if meanings.is_empty() {
                return Err(Error::new(Kind::Invalid, format!("{entry:?} names nothing")));
            }
            for meaning in meanings {
                patterns.extend(meaning?);
            }
        }
        let mut seen = BTreeSet::new();
        patterns.retain(|pattern| seen.insert(pattern.clone()));
        Ok(patterns)
    }

    /// For a stored list, which must apply whatever is in it. Each entry also stays as it is, so a list of what is
    /// allowed never becomes empty, which would allow everything.
    pub fn expand(self, stored: &[String]) -> Vec<String> {
        let meant = stored.iter().flat_map(|entry| self.meanings(entry)).flatten().flatten();
        meant.chain(stored.iter().cloned()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn meanings(self, entry: &str) -> Vec<Result<Vec<String>>> {
        let names = phrases(entry).into_iter().flat_map(|phrase| self.names_in(phrase));
        let meaning = |name: String| match self {
            Self::AllowedRepos | Self::DeniedRepos => repos(&name, self == Self::DeniedRepos),
            Self::Licenses => license(&name).map(|id| vec![id]),
            Self::Files => file(&name).map(|pattern| vec![pattern]),
        };
        names.map(meaning).collect()
    }

    /// A space separates two names, but those of licences and files can also contain one.
    fn names_in(self, mut words: Vec<String>) -> Vec<String> {
        let is_version = |word: &String| word.starts_with(|c: char| c.is_ascii_digit());
        match self {
            Self::Licenses if words.iter().skip(1).any(is_version) => vec![words.join("-")],
            Self::Files if words.len() > 1 && !words.iter().all(|word| is_whole_file_name(word)) => {
                let together = words.join("\\ ");
                words.retain(|word| !word.trim_matches('*').is_empty());
                words.push(together);
                words
            }
            _ => words,
        }
    }
}

/// The names in a list that has commas, spaces or line breaks between them.
pub fn words(text: &str) -> Vec<String> {
    phrases(text).concat()
}

/// The words between two commas or line breaks. Braces, brackets and a backslash keep a pattern together, and
/// `#` begins a comment.
fn phrases(text: &str) -> Vec<Vec<String>> {
    let (mut phrases, mut phrase, mut word) = (Vec::new(), Vec::new(), String::new());
    let mut braces = 0_usize;
    let mut rest = text.chars().filter(|c| *c != '\u{feff}');
    while let Some(c) = rest.next() {
        match c {
            '\\' => word.extend([c].into_iter().chain(rest.next())),
            '[' => {
                word.push(c);
                while !word.ends_with(']')
                    && let Some(inside) = rest.next()
                {
                    word.push(inside);
                }
            }
            '{' => {
                braces += 1;
                word.push(c);
            }
            ',' | '}' if braces > 0 => {
                braces -= usize::from(c == '}');
                word.truncate(word.trim_end().len());
                word.push(c);
            }
            _ if braces > 0 && c.is_whitespace() && word.ends_with(['{', ',']) => {}
            _ if braces > 0 => word.push(c),
            '#' if word.is_empty() => {
                rest.find(|c| *c == '\n');
                phrases.push(std::mem::take(&mut phrase));
            }
            ',' | ';' | '|' | '\n' | '\r' | '\t' => {
                phrase.push(std::mem::take(&mut word));
                phrases.push(std::mem::take(&mut phrase));
            }
            _ if c.is_whitespace() => phrase.push(std::mem::take(&mut word)),
            _ => word.push(c),
        }
    }
    phrase.push(word);
    phrases.push(phrase);
    let unquoted = |phrase: Vec<String>| -> Vec<String> {
        let words = phrase.iter().map(|word| word.trim_matches(QUOTES));
        words.filter(|word| !word.is_empty()).map(str::to_owned).collect()
    };
    phrases.into_iter().map(unquoted).collect()
}

/// Whether a word makes sense without its neighbours, unlike the first in `my notes.txt` or `* copy.bin`.
fn is_whole_file_name(word: &str) -> bool {
    let has_ending = word.rsplit_once('.').is_some_and(|(_, ending)| ending.starts_with(char::is_alphabetic));
    has_ending || word.contains('*') && !word.trim_matches('*').is_empty()
}

fn unmatched(typed: &str, what: &str, examples: &str) -> Error {
    Error::new(Kind::Invalid, format!("no {what} can match {typed:?}; write it like {examples}"))
}

/// One name that a pattern matches. `None` if it is a regular expression, or a list in brackets.
fn example(pattern: &str) -> Result<Option<String>> {
    Glob::new(pattern).map_err(|e| Error::new(Kind::Invalid, "invalid pattern").with_source(e))?;
    let is_list = pattern.starts_with('[') && pattern.find(']') == Some(pattern.len() - 1);
    if is_list || pattern.starts_with('^') || pattern.ends_with('$') || pattern.contains('"') {
        return Ok(None);
    }
    let mut name = String::new();
    let mut braces = 0_usize;
    let mut rest = pattern.chars();
    while let Some(c) = rest.next() {
        match c {
            '\\' => name.extend(rest.next()),
            '*' | '?' => name.push('a'),
            '[' => name.extend(rest.find(|c| *c == ']').and(Some('a'))),
            '{' => braces += 1,
            '}' => braces = braces.saturating_sub(1),
            // The first alternative stands for all.
            ',' if braces > 0 => braces -= usize::from(rest.any(|c| c == '}')),
            _ => name.push(c),
        }
    }
    Ok(Some(name))
}

/// The repository or organisation to which a page of the Hub belongs.
fn owner_of_page(path: &str) -> String {
    let path = format!("{}/", split_page(path.split(['?', '#']).next().unwrap_or_default()).0);
    // A repository may have the name of a tab, too.
    let is_repo = |name: &&str| name.parse::<RepoAt>().is_ok_and(|at| at.id.namespace().is_some());
    let before_tab = TABS.iter().filter_map(|tab| Some(&path[..path.rfind(tab)?])).find(is_repo);
    let name = before_tab.unwrap_or(&path).trim_end_matches('/');
    let is_kind = |word| RepoKind::from_plural(word).is_some();
    match name.split('/').collect::<Vec<_>>()[..] {
        ["organizations", organisation, ..] => organisation,
        [organisation, list] if is_kind(list) && !is_kind(organisation) => organisation,
        _ => name,
    }
    .to_owned()
}

fn repos(typed: &str, is_denied: bool) -> Result<Vec<String>> {
    let wrong = || unmatched(typed, "repository", "org/name, org/* or datasets/org/*");
    let page = web_path(typed).map(owner_of_page);
    let text = page.as_deref().unwrap_or_else(|| typed.trim_start_matches("hf://").trim_end_matches(".git"));
    if let Some((name, revision)) = text.split_once('@') {
        let reason = format!("a rule holds for whole repositories; write {name} without @{revision}");
        return Err(Error::new(Kind::Invalid, reason));
    }
    let is_directory = text.split_once("--").is_some_and(|(kind, _)| RepoKind::from_plural(kind).is_some());
    let text = if is_directory { text.replacen("--", "/", 2) } else { text.to_owned() };
    let whole = text.trim_matches('/');
    let (first, rest) = whole.split_once('/').unwrap_or((whole, ""));
    let kind = RepoKind::from_plural(&first.to_lowercase())
        .or_else(|| if rest.contains('/') { RepoKind::from_singular(first) } else { None });
    let (prefix, name) = match kind {
        // The names of models have no prefix, so no pattern means all models and nothing else.
        Some(RepoKind::Model) if rest.is_empty() || rest.starts_with('*') => return Err(wrong()),
        Some(RepoKind::Model) => (String::new(), rest),
        Some(kind) => (format!("{}/", kind.plural()), if rest.is_empty() { "*" } else { rest }),
        None => (String::new(), whole),
    };
    let example = example(name)?.ok_or_else(wrong)?;
    // In `*/org/name`, the wildcard stands for the kind.
    let may_name_kind = kind.is_none() && first.contains(['*', '?', '[', '{']);
    let below_kind =
        example.split_once('/').map(|(_, below)| below).filter(|below| may_name_kind && below.contains('/'));
    RepoId::new(RepoKind::Model, below_kind.unwrap_or(&example)).ok_or_else(wrong)?;
    let (itself, organisation) = (format!("{prefix}{name}"), format!("{prefix}{name}/*"));
    Ok(if name.contains(['/', '*']) {
        vec![itself]
    } else if text.ends_with('/') {
        vec![organisation]
    } else if is_denied || page.is_some() {
        vec![itself, organisation]
    } else {
        vec![itself]
    })
}

fn license(typed: &str) -> Result<String> {
    // The Hub shows a licence as a tag with this prefix, also in the address of a search.
    let id = typed.rsplit("license:").next().unwrap_or(typed).to_lowercase();
    let is_valid = !id.is_empty() && id.chars().all(|c| c.is_alphanumeric() || "-._+".contains(c));
    if is_valid { Ok(id) } else { Err(unmatched(typed, "license", "mit or apache-2.0")) }
}

/// The pattern for the file or folder that a page of the Hub shows.
fn file_on_page(path: &str) -> Option<String> {
    let path = path.split(['?', '#']).next()?;
    let (repo, revision) = split_page(path);
    let (page, rest) = path[repo.len()..].strip_prefix('/')?.split_once('/')?;
    let inside = rest.strip_prefix(revision?)?.trim_matches('/');
    let pattern = globset::escape(&percent_decode_str(inside).decode_utf8_lossy()).replace(' ', "\\ ");
    (!inside.is_empty()).then(|| if page == "tree" { pattern + "/*" } else { pattern })
}

fn file(typed: &str) -> Result<String> {
    let wrong = || unmatched(typed, "file", "*.pkl, config.json or onnx/*");
    let path = typed.trim_start_matches("./").trim_start_matches('/');
    let with_ending = format!("*.{}", path.trim_start_matches('.'));
    let is_data = DATA_ENDINGS.contains(&&with_ending[2..]);
    let is_ending = !with_ending[2..].contains(['.', '/'])
        && (is_data || is_weights(&with_ending) || can_run_code(&with_ending));
    let pattern = match web_path(typed) {
        Some(page) => file_on_page(page).ok_or_else(wrong)?,
        None if is_ending => with_ending,
        None if path.ends_with('/') => format!("{path}*"),
        None => path.to_owned(),
    };
    let example = example(&pattern)?.ok_or_else(wrong)?;
    if split_path(&example).is_some() { Ok(pattern) } else { Err(wrong()) }
}

#[cfg(test)]
mod tests {
    use super::PatternList::{AllowedRepos, DeniedRepos, Files, Licenses};
    use super::*;
    use crate::SiteRules;
    use crate::rules::entry::Rules;

    #[test]
    fn lists_mean_what_the_person_meant() {
        for (list, typed, meant) in [
            (AllowedRepos, "a/b c/*,d/e;f/g", "a/b,c/*,d/e,f/g"),
            (AllowedRepos, "\u{feff}# old ones\r\n\"a/b\"\r\n\r\nc/d # too\n", "a/b,c/d"),
            (AllowedRepos, "a/{b, c} {a/d,e/f} */a/b a/[bc]?", "a/{b,c},{a/d,e/f},*/a/b,a/[bc]?"),
            (AllowedRepos, "gpt2 org/ datasets a/b/", "gpt2,org/*,datasets/*,a/b"),
            (AllowedRepos, "models/a/b dataset/a/b hf://a/c spaces--a--*", "a/b,datasets/a/b,a/c,spaces/a/*"),
            (DeniedRepos, "org datasets/org *-bad", "org,org/*,datasets/org,datasets/org/*,*-bad"),
            (DeniedRepos, "https://huggingface.co/a/b?x=1#y hf.co/a/c/tree/main/x", "a/b,a/c"),
            (DeniedRepos, "https://huggingface.co/datasets/a/b/viewer/x hf.co/a/raw/", "datasets/a/b,a/raw"),
            (AllowedRepos, "https://huggingface.co/org/ http://mirror/b/*", "org,org/*,b/*"),
            (
                DeniedRepos,
                "hf.co/a/models hf.co/organizations/b/activity c/d.git c/models",
                "a,a/*,b,b/*,c/d,c/models",
            ),
            (Files, ".zip .tar,zip", "*.zip,*.tar"),
            (Licenses, "MIT license:llama3\nApache 2.0, CC BY 4.0", "mit,llama3,apache-2.0,cc-by-4.0"),
            (Files, "*.bin *.{pt, pkl}\nconfig.json|a*", "*.bin,*.{pt,pkl},config.json,a*"),
            (Files, ".pkl,bin,.env,./a.py,/b.py,onnx/", "*.pkl,*.bin,.env,a.py,b.py,onnx/*"),
            (Files, "LICENSE *.bin, * copy.txt", "LICENSE,*.bin,LICENSE\\ *.bin,copy.txt,*\\ copy.txt"),
            (Files, "https://huggingface.co/a/b/blob/main/x/my%20w.pkl?download=true", "x/my\\ w.pkl"),
            (Files, "https://huggingface.co/a/b/tree/main/onnx", "onnx/*"),
        ] {
            let patterns = list.parse(&[typed.into()]).unwrap();
            assert_eq!(patterns.join(","), meant, "{typed}");
            assert_eq!(list.parse(&patterns).unwrap(), patterns, "they can be typed again");
        }
    }

    #[test]
    fn what_no_name_can_match_is_refused() {
        for (list, wrong) in [
            (
                DeniedRepos,
                &["a/b/c", "a/b/*", "a--b", "a/b@v1", "a/.*", "^a/b", "a:b", "a[b", "models/*"][..],
            ),
            (DeniedRepos, &["https://huggingface.co", "https://huggingface.co/collections/a/b", "[a/b,c/d]"]),
            (AllowedRepos, &["", " , ", "# nothing", "a/b a/ü"]),
            (Licenses, &["cc-*", "https://opensource.org/mit"]),
            (Files, &["", "../a", "a//b", ".*\\.pkl$", r#"["*.a", "*.b"]"#, "https://huggingface.co/a/b"]),
        ] {
            for typed in wrong {
                assert!(list.parse(&[(*typed).into()]).is_err(), "{typed}");
            }
        }
    }

    #[test]
    fn stored_rules_apply_as_they_were_meant() {
        let stored = r#"{"deny": ["a/b\nhttps://huggingface.co/a/c a/b/c"], "licenses": ["mit apache-2.0", "Open Model"],
            "deny_files": ["*.bin *.pkl", "a.b c.d"]}"#;
        let rules = Rules::new(&serde_json::from_str(stored).unwrap()).unwrap();
        let repo = |name| RepoId::new(RepoKind::Model, name).unwrap();
        assert_eq!(["a/b", "a/c", "a/d"].map(|name| rules.allows_name(&repo(name))), [false, false, true]);
        assert_eq!(["x.pkl", "a.b c.d", "x.json"].map(|path| rules.allows_file(path)), [false, false, true]);
        assert_eq!(["mit", "open-model", "gpl"].map(|id| rules.allows_license(id)), [true, true, false]);
        let nonsense = SiteRules { allow: vec!["a/b/c".into()], ..SiteRules::default() };
        assert!(nonsense.check().is_err() && !Rules::new(&nonsense).unwrap().allows_name(&repo("a/b")));
    }
}
