//! Names of repositories, revisions and files, and where they are in the cache. Pure.

use hfcache_base::limits::{NAME_MAX, SYMLINK_MAX};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;

/// Longest part of a repository's name.
const REPO_NAME_MAX: usize = 96;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RepoKind {
    Model,
    Dataset,
    Space,
    Kernel,
}

impl RepoKind {
    pub const ALL: [Self; 4] = [Self::Model, Self::Dataset, Self::Space, Self::Kernel];

    /// The plural, as in URLs and names of directories.
    pub const fn plural(self) -> &'static str {
        match self {
            Self::Model => "models",
            Self::Dataset => "datasets",
            Self::Space => "spaces",
            Self::Kernel => "kernels",
        }
    }

    pub fn singular(self) -> &'static str {
        self.plural().trim_end_matches('s')
    }

    pub fn from_plural(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.plural() == text)
    }

    /// Parses the singular, as clients send it and as `hf cache ls` prints it.
    pub fn from_singular(text: &str) -> Option<Self> {
        Self::from_plural(&format!("{text}s"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RepoId {
    pub kind: RepoKind,
    /// `NAME` or `NAMESPACE/NAME`.
    pub name: String,
}

impl RepoId {
    /// Checks a name; `None` if the Hub would not allow it. A valid one is a safe name for a directory.
    pub fn new(kind: RepoKind, name: &str) -> Option<Self> {
        let valid = name.split('/').count() <= 2 && name.split('/').all(is_repo_name);
        valid.then(|| Self { kind, name: name.to_owned() })
    }

    /// Letter case does not matter, as on the Hub.
    pub fn is_spelled_like(&self, other: &Self) -> bool {
        self.kind == other.kind && self.name.eq_ignore_ascii_case(&other.name)
    }

    /// The user or organization.
    pub fn namespace(&self) -> Option<&str> {
        self.name.split_once('/').map(|(namespace, _)| namespace)
    }

    /// The name of its directory in the cache.
    pub fn directory(&self) -> String {
        format!("{}--{}", self.kind.plural(), self.name.replace('/', "--"))
    }

    /// The repository in a directory of the cache; `None` if it is something else.
    pub fn from_directory(name: &[u8]) -> Option<Self> {
        let (kind, name) = std::str::from_utf8(name).ok()?.split_once("--")?;
        Self::new(RepoKind::from_plural(kind)?, &name.replacen("--", "/", 1))
    }
}

/// Writes the name of the repository's directory.
impl Serialize for RepoId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.directory())
    }
}

impl<'de> Deserialize<'de> for RepoId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let directory = String::deserialize(deserializer)?;
        Self::from_directory(directory.as_bytes())
            .ok_or_else(|| D::Error::custom("invalid name of a repository"))
    }
}

/// Shows the name as users write it: `org/name`, `datasets/org/name`, `spaces/org/name`.
impl fmt::Display for RepoId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            RepoKind::Model => f.write_str(&self.name),
            kind => write!(f, "{}/{}", kind.plural(), self.name),
        }
    }
}

/// A repository as users name it on the command line, with `@REVISION` if they mean only a part of it: a
/// branch, a tag, or a commit, also abbreviated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepoAt {
    pub id: RepoId,
    pub revision: Option<String>,
}

/// Prints a name that can be pasted into a command. The usual form would mean something else for a model in a
/// namespace such as `datasets`, or for a revision that ends with a space, so those get a longer form.
impl fmt::Display for RepoAt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = &self.id;
        let (usual, long) = match &self.revision {
            Some(revision) => {
                let encoded = utf8_percent_encode(revision, NON_ALPHANUMERIC);
                (format!("{id}@{revision}"), format!("hf://{}/{}@{encoded}", id.kind.plural(), id.name))
            }
            None => (id.to_string(), id.directory()),
        };
        let means_this = |text: &&String| text.parse().as_ref() == Ok(self);
        f.write_str([&usual, &long].into_iter().find(means_this).unwrap_or(&usual))
    }
}

impl FromStr for RepoAt {
    type Err = String;

    /// Parses `org/name@revision`. Also accepts addresses from a browser, `hf://` URLs, names of directories
    /// in a cache, and `model/org/name` as `hf cache ls` prints it.
    fn from_str(typed: &str) -> Result<Self, String> {
        let wrong = || {
            format!(
                "{typed:?} is not a repository; use ORG/NAME, datasets/ORG/NAME or its address on the Hub, and add @REVISION for \
                 a branch, tag or commit"
            )
        };
        let text = typed.trim_start_matches('\u{feff}').trim().trim_end_matches('/');
        if let Some(id) = RepoId::from_directory(text.as_bytes()) {
            return Ok(Self { id, revision: None });
        }
        let web = web_path(text);
        // The end of an address is ignored, so a name that follows it would be lost.
        let has_another = |path: &str| {
            let page = path.split(['?', '#']).next().unwrap_or_default();
            path.contains(char::is_whitespace)
                || ["://", "hf.co/", "huggingface.co/"].iter().any(|start| page.contains(start))
        };
        if web.is_some_and(has_another) {
            return Err(format!(
                "{typed:?} is more than one address; give each by itself, and write a space in a file's name as %20"
            ));
        }
        let url = web.or_else(|| text.strip_prefix("hf://"));
        let (name, revision) = match (web, url.unwrap_or(text)) {
            (Some(path), _) => split_page(path.split(['?', '#']).next().unwrap_or_default()),
            (None, rest) => rest.split_once('@').map_or((rest, None), |(name, at)| (name, Some(at))),
        };
        let (kind, name) = match name.split_once('/') {
            Some((first, rest)) => match RepoKind::from_plural(first) {
                Some(kind) => (kind, rest),
                // A namespace may have such a name, too.
                None if rest.contains('/') => (RepoKind::from_singular(first).ok_or_else(wrong)?, rest),
                None => (RepoKind::Model, name),
            },
            None => (RepoKind::Model, name),
        };
        if RepoKind::from_plural(name).is_some() {
            return Err(wrong());
        }
        let id = RepoId::new(kind, name).ok_or_else(wrong)?;
        let decode = |revision: &str| match url {
            // Slashes are encoded there.
            Some(_) => percent_decode_str(revision).decode_utf8().map(Into::into).map_err(|_| wrong()),
            None => Ok(revision.to_owned()),
        };
        let revision = revision.map(decode).transpose()?;
        if revision.as_ref().is_some_and(|revision| split_path(revision).is_none()) {
            return Err(wrong());
        }
        Ok(Self { id, revision })
    }
}

/// What follows the host, if this is an address from a browser.
pub(crate) fn web_path(text: &str) -> Option<&str> {
    match text.split_once("://") {
        Some(("http" | "https", address)) => Some(address.split_once('/').map_or("", |(_, path)| path)),
        _ => ["huggingface.co/", "www.huggingface.co/", "hf.co/"]
            .iter()
            .find_map(|host| text.strip_prefix(host)),
    }
}

/// The repository and the revision in the path of a web page, or of a git remote.
pub(crate) fn split_page(path: &str) -> (&str, Option<&str>) {
    let page = |(at, _): (usize, &str)| {
        let mut rest = path[at + 1..].split('/');
        let is_page = |word: &&str| ["tree", "blob", "resolve", "commit"].contains(word);
        rest.next().filter(is_page)?;
        // A repository may have such a name, too.
        Some((&path[..at], Some(rest.next().filter(|revision| !is_page(revision) || rest.next().is_none())?)))
    };
    path.match_indices('/')
        .find_map(page)
        .unwrap_or((path.trim_end_matches('/').trim_end_matches(".git"), None))
}

fn is_repo_name(name: &str) -> bool {
    let edge = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric() || c == '_');
    name.len() <= REPO_NAME_MAX
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
        && edge(name.chars().next())
        && edge(name.chars().next_back())
        && !name.contains("--")
        && !name.contains("..")
}

/// Splits the path of a file in a repository, or the name of a branch. `None` if it would lead elsewhere, or
/// cannot exist.
pub fn split_path(path: &str) -> Option<Vec<&str>> {
    if path.len() > SYMLINK_MAX {
        return None;
    }
    let names: Vec<&str> = path.split('/').collect();
    let possible =
        |name: &&str| !matches!(*name, "" | "." | "..") && name.len() <= NAME_MAX && !name.contains('\0');
    names.iter().all(possible).then_some(names)
}

pub fn is_hex(text: &str, len: usize) -> bool {
    text.len() == len && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

/// Git has the formats SHA-1 and SHA-256.
pub fn is_commit(text: &str) -> bool {
    is_hex(text, 40) || is_hex(text, 64)
}

/// Whether this may be an abbreviated commit.
pub(crate) fn is_short_commit(text: &str) -> bool {
    (7..40).contains(&text.len()) && is_hex(text, text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repositories_and_their_directories() {
        for (kind, name, directory) in [
            (RepoKind::Model, "gpt2", "models--gpt2"),
            (RepoKind::Model, "meta-llama/Llama-3.1-8B", "models--meta-llama--Llama-3.1-8B"),
            (RepoKind::Dataset, "acme/rows", "datasets--acme--rows"),
            (RepoKind::Space, "acme/_demo", "spaces--acme--_demo"),
        ] {
            let repo = RepoId::new(kind, name).unwrap();
            assert_eq!(repo.directory(), directory);
            assert_eq!(RepoId::from_directory(directory.as_bytes()), Some(repo));
        }
        for other in [
            "blobs",
            ".locks",
            "models--",
            "models--a--b--c",
            "buckets--a--b",
            "models--a--..",
            "version.txt",
        ] {
            assert_eq!(RepoId::from_directory(other.as_bytes()), None, "{other}");
        }
    }

    #[test]
    fn repositories_as_users_name_them() {
        for (text, kind, name, revision) in [
            ("gpt2", RepoKind::Model, "gpt2", None),
            ("org/name", RepoKind::Model, "org/name", None),
            ("org/name@refs/pr/1", RepoKind::Model, "org/name", Some("refs/pr/1")),
            ("datasets/squad@v1.0", RepoKind::Dataset, "squad", Some("v1.0")),
            ("spaces/org/name", RepoKind::Space, "org/name", None),
            ("model/org/name", RepoKind::Model, "org/name", None),
            ("kernels/org/name@v1", RepoKind::Kernel, "org/name", Some("v1")),
            ("\u{feff} org/name/\r", RepoKind::Model, "org/name", None),
            ("datasets--org--name/", RepoKind::Dataset, "org/name", None),
            ("hf.co/org/name", RepoKind::Model, "org/name", None),
            ("https://huggingface.co/org/name.git", RepoKind::Model, "org/name", None),
            ("https://huggingface.co/org/name?library=vllm#usage", RepoKind::Model, "org/name", None),
            (
                "https://huggingface.co/datasets/org/name/tree/main/data",
                RepoKind::Dataset,
                "org/name",
                Some("main"),
            ),
            (
                "https://mirror/org/name/blob/refs%2Fpr%2F1/tree/x",
                RepoKind::Model,
                "org/name",
                Some("refs/pr/1"),
            ),
            ("model/name", RepoKind::Model, "model/name", None),
            ("hf://datasets/org/name@refs%2Fpr%2F1", RepoKind::Dataset, "org/name", Some("refs/pr/1")),
            ("hf://org/name@main%20", RepoKind::Model, "org/name", Some("main ")),
            ("models/datasets/name@v1", RepoKind::Model, "datasets/name", Some("v1")),
            ("models--hf.co--name", RepoKind::Model, "hf.co/name", None),
            ("models--spaces", RepoKind::Model, "spaces", None),
        ] {
            let found: RepoAt = text.parse().unwrap();
            let id = RepoId::new(kind, name).unwrap();
            assert_eq!(found, RepoAt { id, revision: revision.map(str::to_owned) }, "{text}");
            assert_eq!(found.to_string().parse(), Ok(found), "{text}");
        }
        for text in [
            "",
            "@main",
            "org/name@",
            "org/name@../x",
            "org/name/config.json",
            "datasets/",
            "hf://",
            "hf://org/name@%ff",
            "https://huggingface.co",
        ] {
            assert!(text.parse::<RepoAt>().unwrap_err().contains("datasets/ORG/NAME"), "{text}");
        }
    }

    #[test]
    fn names_that_lead_elsewhere_are_refused() {
        for name in [
            "", "/", "a/", "/a", "a/b/c", "..", "a/..", ".a", "a-", "a--b", "a..b", "a b", "a\0", "ä", "a\\b",
        ] {
            assert_eq!(RepoId::new(RepoKind::Model, name), None, "{name:?}");
        }
        assert_eq!(RepoId::new(RepoKind::Model, &"a".repeat(97)), None);
        for path in [
            "",
            "/etc/passwd",
            "a//b",
            "a/../b",
            "./a",
            "a/",
            "..",
            "a\0b",
            &"a".repeat(256),
            &"a/".repeat(3_000),
        ] {
            assert_eq!(split_path(path), None, "{path:?}");
        }
        assert_eq!(split_path("onnx/mo del.onnx"), Some(vec!["onnx", "mo del.onnx"]));
    }

    #[test]
    fn commits() {
        let commit = "0123456789abcdef0123456789abcdef01234567";
        assert!(is_commit(commit) && !is_commit(&commit[1..]) && !is_commit(&commit.to_uppercase()));
        assert!(is_short_commit(&commit[..7]) && !is_short_commit("main") && !is_short_commit("abc"));
        assert!(!is_short_commit(commit));
    }
}
