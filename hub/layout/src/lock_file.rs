//! A lock file: which commit each name means for a job. docs/lock-files.md describes the text. Pure.

use super::branch::{BY_NAME, MAIN, short_name};
use super::repo_id::{RepoAt, RepoId, is_commit, is_short_commit};
use hfcache_base::seam::views::{LockId, RefMeaning};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::fmt;
use std::str::FromStr;

const ALLOW_OTHERS: &str = "allow others";
/// Linux allows 128 KiB for a variable.
pub const VARIABLE_MAX: usize = 100 << 10;
/// How the variable begins.
const STRICT: &str = "only";
const LENIENT: &str = "others";
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'/');

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockLine {
    /// The name that the job uses. Without a revision, the job names the commit itself, or its path.
    pub name: RepoAt,
    pub commit: String,
}

/// The default refuses everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockFile {
    lines: Vec<LockLine>,
    /// Whether the repositories that it does not name load as usual.
    allows_others: bool,
}

/// Whether a revision can only have this character in encoded form. Git does not allow it, or nobody can see it.
fn needs_encoding(c: char) -> bool {
    c.is_whitespace() || c.is_control() || "~^:?*[\\\u{200b}\u{200c}\u{200d}\u{2060}\u{feff}".contains(c)
}

impl LockLine {
    fn parse(words: &[&str]) -> Result<Self, String> {
        let wrong = || {
            "it must have a name and a commit with 40 or 64 digits, as in `org/model@main 0123…`".to_owned()
        };
        let [name, commit] = words else {
            return Err(match words.len() {
                count @ 3.. => format!(
                    "it has {count} words instead of a name and a commit. If two lines were joined, put a line \
                     break between them"
                ),
                _ => wrong(),
            });
        };
        let commit =
            Some(commit.to_ascii_lowercase()).filter(|commit| is_commit(commit)).ok_or_else(wrong)?;
        let revision = name.split_once('@').unwrap_or_default().1;
        if let Some(character) = revision.chars().find(|c| needs_encoding(*c)) {
            return Err(format!("no branch or tag can have the character {character:?}"));
        }
        let mut name: RepoAt = name.parse()?;
        if name.revision.take_if(|revision| is_commit(revision)).is_some_and(|named| named != commit) {
            return Err("a commit cannot mean another one".into());
        }
        Ok(Self { name, commit })
    }

    /// The entry at the end of a comment, which may have been the first line of another file. `is_alone` says that
    /// the comment has a line to itself.
    fn swallowed_by(comment: &[&str], is_alone: bool) -> Option<Self> {
        let [before @ .., name, commit] = comment else { return None };
        let is_commented_out = is_alone && before.iter().all(|word| word.trim_matches('#').is_empty());
        // The last word of the comment and the name have become one word.
        let name = name.rsplit(|c: char| !c.is_ascii_alphanumeric() && !"_-./@".contains(c)).next()?;
        let could_be_name = name.contains(['/', '@']) && is_commit(&commit.to_ascii_lowercase());
        if is_commented_out || !could_be_name {
            return None;
        }
        name.char_indices().find_map(|(at, _)| Self::parse(&[&name[at..], commit]).ok())
    }

    fn has_name_of(&self, other: &Self) -> bool {
        self.name.id.is_spelled_like(&other.name.id) && self.name.revision == other.name.revision
    }

    /// The repository at the commit.
    pub fn target(&self) -> RepoAt {
        RepoAt { id: self.name.id.clone(), revision: Some(self.commit.clone()) }
    }
}

impl fmt::Display for LockLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name.revision {
            // It could look like a comment, or like another line.
            Some(revision) if revision.contains(needs_encoding) => {
                let RepoId { kind, name } = &self.name.id;
                let revision = utf8_percent_encode(revision, ENCODED);
                write!(f, "hf://{}/{name}@{revision} {}", kind.plural(), self.commit)
            }
            _ => write!(f, "{} {}", self.name, self.commit),
        }
    }
}

impl LockFile {
    /// The variable through which a job takes its lock file along, to all of its processes and machines.
    pub const VARIABLE: &str = "HFCACHE_LOCK";

    /// Makes a lock file from what a job has loaded, in that order. If a branch has moved meanwhile, it means
    /// its first commit.
    pub fn of_loads(loads: impl IntoIterator<Item = LockLine>) -> Self {
        let mut lines: Vec<LockLine> = Vec::new();
        for mut line in loads {
            if lines.iter().any(|other| other.has_name_of(&line)) {
                line.name.revision = None;
            }
            lines.push(line);
        }
        lines.sort_by_cached_key(|line| {
            (line.name.id.clone(), line.name.revision.is_none(), line.to_string())
        });
        let mut lock = Self::default();
        for line in lines {
            let is_said = |other: &LockLine| other.name.id == line.name.id && other.commit == line.commit;
            if line.name.revision.is_some() || !lock.lines.iter().any(is_said) {
                lock.lines.push(line);
            }
        }
        lock
    }

    pub const fn allows_others(&self) -> bool {
        self.allows_others
    }

    pub fn lines(&self) -> &[LockLine] {
        &self.lines
    }

    /// The commit that a name means. `is_alias` tells the other names of its repository.
    pub fn commit_of(&self, name: &RepoAt, is_alias: impl Fn(&RepoId) -> bool) -> Option<String> {
        let lines = self.about(|id| id.is_spelled_like(&name.id) || is_alias(id));
        lines.commit(name.revision.as_deref().unwrap_or(MAIN)).map(str::to_owned)
    }

    /// The locked commits, each once.
    pub fn targets(&self) -> Vec<RepoAt> {
        let mut targets = Vec::new();
        for target in self.lines.iter().map(LockLine::target) {
            targets.extend((!targets.contains(&target)).then_some(target));
        }
        targets
    }

    /// The value of [`Self::VARIABLE`]. No shell or batch system treats any of its characters specially.
    pub fn to_variable(&self) -> String {
        let line = |LockLine { name, commit }: &LockLine| {
            let revision = utf8_percent_encode(name.revision.as_deref().unwrap_or_default(), ENCODED);
            format!("+{}@{revision}@{commit}", name.id.directory())
        };
        let start = if self.allows_others { LENIENT } else { STRICT };
        [start.to_owned()].into_iter().chain(self.lines.iter().map(line)).collect()
    }

    /// A value that is not understood refuses everything, because a job must never run unlocked by mistake.
    pub fn from_variable(value: &str) -> Self {
        let line = |text: &str| {
            let [directory, revision, commit] = text.split('@').collect::<Vec<_>>()[..] else { return None };
            let revision = percent_decode_str(revision).decode_utf8().ok()?.into_owned();
            if !is_commit(commit) {
                return None;
            }
            let id = RepoId::from_directory(directory.as_bytes())?;
            let name = RepoAt { id, revision: Some(revision).filter(|revision| !revision.is_empty()) };
            Some(LockLine { name, commit: commit.to_owned() })
        };
        let mut parts = value.split('+');
        let start =
            parts.next().filter(|start| [STRICT, LENIENT].contains(start) && value.len() <= VARIABLE_MAX);
        let lock = |(start, lines)| Self { lines, allows_others: start == LENIENT };
        start.zip(parts.map(line).collect()).map(lock).unwrap_or_default()
    }

    /// Identifies it in the path of the cache, and in the address of the endpoint.
    pub fn id(&self) -> LockId {
        let hash = blake3::hash(self.to_variable().as_bytes());
        LockId(std::array::from_fn(|at| hash.as_bytes()[at]))
    }

    /// What it says about the repository that has these names.
    pub fn about(&self, is_name: impl Fn(&RepoId) -> bool) -> RepoLines {
        let lines = self.lines.iter().filter(|line| is_name(&line.name.id));
        let lines = lines.map(|line| (line.name.revision.clone(), line.commit.clone()));
        RepoLines { lines: lines.collect(), allows_others: self.allows_others }
    }
}

impl FromStr for LockFile {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut lock = Self::default();
        let mut in_comments = Vec::new();
        for (number, line) in (1..).zip(text.lines().flat_map(|line| line.split('\r'))) {
            // Each of several files that were joined may begin with a byte order mark.
            let words: Vec<_> = line.trim_start_matches('\u{feff}').split_whitespace().collect();
            let (words, comment) =
                words.split_at(words.iter().position(|word| word.starts_with('#')).unwrap_or(words.len()));
            in_comments.extend(LockLine::swallowed_by(comment, words.is_empty()).map(|line| (number, line)));
            if words.join(" ").eq_ignore_ascii_case(ALLOW_OTHERS) {
                lock.allows_others = true;
            } else if !words.is_empty() {
                let line = LockLine::parse(words).map_err(|problem| format!("line {number}: {problem}"))?;
                let differs = |other: &LockLine| other.has_name_of(&line) && other.commit != line.commit;
                if line.name.revision.is_some() && lock.lines.iter().any(differs) {
                    return Err(format!(
                        "line {number}: {} has another commit in an earlier line",
                        line.name
                    ));
                }
                lock.lines.extend((!lock.lines.contains(&line)).then_some(line));
            }
            // Each line takes more bytes than its commit.
            if lock.lines.len() > VARIABLE_MAX / 40 {
                break;
            }
        }
        // Without `allow others`, the job is told about a line that is missing.
        let is_free = |line: &LockLine| lock.about(|id| id.is_spelled_like(&line.name.id)).is_free();
        if let Some((number, _)) = in_comments.iter().find(|(_, line)| is_free(line)) {
            return Err(format!(
                "line {number}: its comment ends with a name and a commit. If two lines were joined, put a line \
                 break between them; otherwise, reword the comment"
            ));
        }
        match lock.to_variable().len() {
            _ if lock.lines.is_empty() => Err("it names no repository".into()),
            ..=VARIABLE_MAX => Ok(lock),
            _ => Err("it is too long for the environment of a job; keep it below 1,000 lines".into()),
        }
    }
}

impl fmt::Display for LockFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines: Vec<_> = self.lines.iter().map(LockLine::to_string).collect();
        if self.allows_others {
            lines.push(ALLOW_OTHERS.to_owned());
        }
        f.write_str(&lines.join("\n"))
    }
}

/// The revisions and commits that a lock file has for one repository.
pub struct RepoLines {
    lines: Vec<(Option<String>, String)>,
    allows_others: bool,
}

impl RepoLines {
    /// Those of a repository that loads as it does without a lock file.
    pub const FREE: Self = Self { lines: Vec::new(), allows_others: true };

    pub const fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// Whether the repository loads as it does without a lock file.
    pub const fn is_free(&self) -> bool {
        self.lines.is_empty() && self.allows_others
    }

    /// Whether a job may not load a commit, or without one, may not load any.
    pub fn excludes(&self, commit: Option<&str>) -> bool {
        !self.is_free() && !self.commits().any(|locked| commit.is_none_or(|commit| commit == locked))
    }

    pub fn commits(&self) -> impl Iterator<Item = &str> {
        self.lines.iter().map(|(_, commit)| commit.as_str())
    }

    /// The branches and tags that have a meaning, with their commits.
    pub fn refs(&self) -> Vec<(String, String)> {
        let named = self.lines.iter().filter_map(|(name, _)| name.as_deref());
        let names = named.filter(|name| ![MAIN, BY_NAME].contains(name)).chain([MAIN]);
        names.filter_map(|name| Some((name.to_owned(), self.commit(name)?.to_owned()))).collect()
    }

    pub fn meaning(&self, revision: &str) -> RefMeaning {
        match self.commit(revision) {
            Some(commit) => RefMeaning::Locked(commit.to_owned()),
            None if self.is_free() => RefMeaning::AsStored,
            None => RefMeaning::Refused,
        }
    }

    /// Whether a line names this very revision.
    pub fn has(&self, revision: &str) -> bool {
        self.lines.iter().any(|(name, _)| name.as_deref().map(short_name) == Some(revision))
    }

    pub fn commit(&self, revision: &str) -> Option<&str> {
        let named = |is_it: &dyn Fn(&str) -> bool| {
            let lines = self.lines.iter().filter(|(name, _)| name.as_deref().is_some_and(is_it));
            let mut commits = lines.map(|(_, commit)| commit.as_str());
            // Two names of the lock file may have come to mean one repository.
            commits.next().filter(|first| commits.all(|other| other == *first))
        };
        let is_hash = is_commit(revision) || is_short_commit(revision);
        let by_hash = || self.commits().find(|commit| is_hash && commit.starts_with(revision));
        // A job that has loaded by path is often repeated by name, and the other way round.
        let is_default = |name: &str| [MAIN, BY_NAME].contains(&short_name(name));
        let only = || if matches!(self.lines[..], [(None, _)]) { self.commits().next() } else { None };
        let default = || if is_default(revision) { named(&is_default).or_else(only) } else { None };
        named(&|name| name == revision)
            .or_else(|| named(&|name| short_name(name) == revision || name == short_name(revision)))
            .or_else(by_hash)
            .or_else(default)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commit(digit: char) -> String {
        digit.to_string().repeat(40)
    }

    fn meaning(lock: &LockFile, name: &str) -> RefMeaning {
        let RepoAt { id, revision } = name.parse().unwrap();
        lock.about(|other| other.is_spelled_like(&id)).meaning(&revision.unwrap())
    }

    #[test]
    fn each_name_means_its_commit_and_others_are_refused() {
        let [a, b, c] = ['a', 'b', 'c'].map(commit);
        let text = format!("# job 7\r\norg/m@main {a}\r\n\torg/m@v1   {b} # the paper\ndatasets/org/d {c}\n");
        let lock: LockFile = text.parse().unwrap();
        for (name, of) in [
            ("Org/M@main", &a),
            ("org/m@refs/heads/main", &a),
            ("org/m@by-name", &a),
            ("org/m@refs/tags/v1", &b),
            ("org/m@bbbbbbb", &b),
            ("datasets/org/d@main", &c),
        ] {
            assert_eq!(meaning(&lock, name), RefMeaning::Locked(of.clone()), "{name}");
        }
        let lenient: LockFile = format!("{text}Allow  others").parse().unwrap();
        for name in ["org/m@dev", &format!("org/m@{c}"), "datasets/org/d@v1"] {
            assert_eq!([&lock, &lenient].map(|lock| meaning(lock, name)), [const { RefMeaning::Refused }; 2]);
        }
        assert_eq!(meaning(&lock, "org/d@main"), RefMeaning::Refused);
        assert_eq!(meaning(&lenient, "org/d@main"), RefMeaning::AsStored);
    }

    #[test]
    fn text_and_variable_keep_any_name() {
        let line = |revision: &str| LockLine {
            name: RepoAt { id: "org/m".parse::<RepoAt>().unwrap().id, revision: Some(revision.into()) },
            commit: commit('a'),
        };
        let lock = LockFile::of_loads(
            ["a+b@c", "x #y", "one\ntwo", "refs/pr/1", "größe", "a:b", "$(id)'"].map(line),
        );
        assert_eq!(lock.to_string().parse(), Ok(lock.clone()));
        assert_eq!(LockFile::from_variable(&lock.to_variable()), lock);
        assert!(lock.to_variable().chars().all(|c| c.is_ascii_alphanumeric() || "+@%-._/".contains(c)));
        for damaged in ["others+", "models--a@@", "yes", &lock.to_variable()[..30]] {
            assert_eq!(LockFile::from_variable(damaged), LockFile::default(), "{damaged}");
        }
    }

    #[test]
    fn a_branch_that_has_moved_during_the_job_means_its_first_commit() {
        let [a, b] = ['a', 'b'].map(commit);
        let loads = [format!("org/m {b}"), format!("org/m@main {b}"), format!("org/m@main {a}")];
        let lock = LockFile::of_loads(
            loads.map(|line| LockLine::parse(&line.split(' ').collect::<Vec<_>>()).unwrap()),
        );
        assert_eq!(lock.to_string(), format!("org/m@main {b}\norg/m {a}"));
    }

    #[test]
    fn files_that_are_joined_mean_the_same_or_are_refused() {
        let [a, b] = ['a', 'b'].map(commit);
        let last_lines = [
            format!("org/base@main {a}"),
            format!("org/base {a}"),
            format!("org/base@main {a} # the paper"),
            format!("org/base@main {a} #1"),
            "# Use it with: eval \"$(hfcache env --lock FILE)\"".into(),
            "# That is all.".into(),
            ALLOW_OTHERS.into(),
        ];
        let first_lines = [format!("org/m@main {b}"), format!("datasets/org/d {b}"), format!("gpt2@v1 {b}")];
        for (last, first) in
            last_lines.iter().flat_map(|last| first_lines.iter().map(move |first| (last, first)))
        {
            let joined =
                |between| format!("org/c {a}\n{last}{between}{first}\nallow others").parse::<LockFile>();
            assert_eq!(joined("\r\n\u{feff}").unwrap(), joined("\n").unwrap());
            for between in ["", " ", "\u{feff}", "\u{2028}"] {
                let problem = joined(between).unwrap_err();
                assert!(problem.starts_with("line 2: ") && problem.contains("were joined"), "{problem}");
            }
        }
        let commented =
            format!("org/m@main {a} # was org/m@main {b}\n# org/d@main {b}\n# see {b}\nallow others");
        assert_eq!(commented.parse::<LockFile>().unwrap().lines().len(), 1);
    }

    #[test]
    fn a_wrong_file_names_its_line() {
        let [a, b] = ['a', 'b'].map(commit);
        for (text, problem) in [
            (String::new(), "names no repository"),
            ("allow others".into(), "names no repository"),
            ("\norg/m@main aaaaaaa".into(), "line 2: it must have"),
            (format!("org/m@main {a}\nORG/m@main {b}"), "line 2: ORG/m@main has another commit"),
            (format!("<<<<<<< {a}"), "line 1"),
            (format!("org/m@{a} {b}"), "cannot mean another one"),
            (format!("org/m@main {a} {b}"), "line 1: it has 3 words"),
            (format!("org/m@main: {a}"), "line 1: no branch or tag can have the character ':'"),
            (format!("org/m@v* {a}"), "the character '*'"),
            (format!("org/m@main\u{200b} {a}"), "the character '\\u{200b}'"),
            (format!("org/m@main {a}\nallow other"), "line 2: it must have"),
            ((0..3_000).map(|n| format!("org/m{n}@main {a}\n")).collect(), "too long"),
        ] {
            assert!(text.parse::<LockFile>().unwrap_err().contains(problem), "{problem}");
        }
    }
}
