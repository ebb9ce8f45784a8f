//! Pins: what must stay. A pin is an empty file in the directory of a repository, so that all nodes, and
//! people with a shell, see the same ones.

use super::repo_id::{is_commit, split_path};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

const ALL: &str = "all";
const BRANCH: &str = "branch-";
const POD_NAME_MAX: usize = 63;
const ENCODED: &AsciiSet = &CONTROLS.add(b'%').add(b'/').add(b'@');

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Pinned {
    /// Every revision, also future ones.
    All,
    Commit(String),
    /// A branch, which stays at its commit.
    Branch(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pin {
    pub what: Pinned,
    /// Who has set the pin. Only known in a managed cache, where all files belong to root.
    pub owner: Option<u32>,
    /// Set instead of an owner if a pod has the commit as a volume. Then it cannot be removed either.
    pub pod: Option<PinningPod>,
    /// When it ends, in seconds since 1970. Only a pin with an owner has an end.
    pub until: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PinningPod {
    /// The node of Kubernetes.
    pub machine: String,
    pub namespace: String,
    pub name: String,
}

impl PinningPod {
    /// Names a pod; `None` unless all are names as in Kubernetes. Long ones are cut, so that together they
    /// fit into the name of a file.
    pub fn new(machine: &str, namespace: &str, name: &str) -> Option<Self> {
        let cut = |name: &str| {
            let is_valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
            (is_valid && !name.is_empty()).then(|| Self::shorten(name))
        };
        Some(Self { machine: cut(machine)?, namespace: cut(namespace)?, name: cut(name)? })
    }

    /// Names that differ stay different.
    pub fn shorten(name: &str) -> String {
        match name.get(..POD_NAME_MAX - 9) {
            Some(start) if name.len() > POD_NAME_MAX => {
                format!("{start}-{}", &blake3::hash(name.as_bytes()).to_hex()[..8])
            }
            _ => name.to_owned(),
        }
    }
}

impl fmt::Display for PinningPod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pod {}/{} on {}", self.namespace, self.name, self.machine)
    }
}

impl Pin {
    /// Parses the name of a pin's file; `None` for other files.
    pub fn parse(name: &str) -> Option<Self> {
        let mut until = None;
        let (name, owner, pod) = match name.split('@').collect::<Vec<_>>()[..] {
            [name] => (name, None, None),
            [name, uid] => (name, Some(uid.parse().ok()?), None),
            [name, uid, end] => {
                until = Some(end.parse().ok()?);
                (name, Some(uid.parse().ok()?), None)
            }
            [name, machine, namespace, pod] => (name, None, Some(PinningPod::new(machine, namespace, pod)?)),
            _ => return None,
        };
        let what = match name.strip_prefix(BRANCH) {
            Some(branch) => {
                let branch = percent_decode_str(branch).decode_utf8().ok()?;
                split_path(&branch)?;
                Pinned::Branch(branch.into_owned())
            }
            None if name == ALL => Pinned::All,
            None if is_commit(name) => Pinned::Commit(name.to_owned()),
            None => return None,
        };
        Some(Self { what, owner, pod, until })
    }

    pub fn file_name(&self) -> String {
        let name = match &self.what {
            Pinned::All => ALL.to_owned(),
            Pinned::Commit(commit) => commit.clone(),
            Pinned::Branch(branch) => format!("{BRANCH}{}", utf8_percent_encode(branch, ENCODED)),
        };
        match (&self.pod, self.owner) {
            (Some(pod), _) => format!("{name}@{}@{}@{}", pod.machine, pod.namespace, pod.name),
            (None, Some(uid)) => {
                format!("{name}@{uid}{}", self.until.map(|end| format!("@{end}")).unwrap_or_default())
            }
            (None, None) => name,
        }
    }
}

/// The pins of a repository, each with its commit; `None` is every commit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pins(pub Vec<(Pin, Option<String>)>);

impl Pins {
    /// Whether all revisions are pinned.
    pub fn all(&self) -> bool {
        self.0.iter().any(|(pin, _)| pin.what == Pinned::All)
    }

    pub fn keep(&self, commit: &str) -> bool {
        self.on(commit).next().is_some()
    }

    /// The pins that keep a commit.
    pub fn on<'a>(&'a self, commit: &'a str) -> impl Iterator<Item = &'a Pin> {
        self.0.iter().filter(move |(_, of)| of.as_ref().is_none_or(|of| of == commit)).map(|(pin, _)| pin)
    }

    /// The users who have pins. Pods and shared directories have no owners.
    pub fn owners(&self) -> BTreeSet<u32> {
        self.iter().filter_map(|pin| pin.owner).collect()
    }

    pub fn hold(&self, branch: &str) -> bool {
        self.iter().any(|pin| matches!(&pin.what, Pinned::Branch(held) if held == branch))
    }

    pub fn iter(&self) -> impl Iterator<Item = &Pin> {
        self.0.iter().map(|(pin, _)| pin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_names_stay_readable() {
        let commit = "1".repeat(40);
        for (name, what, owner) in [
            ("all", Pinned::All, None),
            ("all@7", Pinned::All, Some(7)),
            (&commit, Pinned::Commit(commit.clone()), None),
            ("branch-refs%2Fpr%2F1%40x@0", Pinned::Branch("refs/pr/1@x".into()), Some(0)),
        ] {
            let pin = Pin { what, owner, pod: None, until: None };
            assert_eq!((pin.file_name().as_str(), Pin::parse(name)), (name, Some(pin.clone())));
        }
        let timed = Pin { what: Pinned::All, owner: Some(7), pod: None, until: Some(1_800_000_000) };
        let name = "all@7@1800000000";
        assert_eq!((timed.file_name().as_str(), Pin::parse(name)), (name, Some(timed.clone())));
        let name = format!("{commit}@gpu1.example.org@team@serve-0");
        let pod = PinningPod::new("gpu1.example.org", "team", "serve-0");
        let pin = Pin { what: Pinned::Commit(commit.clone()), owner: None, pod, until: None };
        assert_eq!((pin.file_name(), Pin::parse(&name)), (name, Some(pin.clone())));
        let long = |end: &str| PinningPod::shorten(&("x".repeat(250) + end));
        assert!(long("a") != long("b") && long("a").len() == POD_NAME_MAX);
        for other in ["", "notes", "all@", "all@x", "all@a@b", "all@a@@c", "branch-", "branch-..%2Fx"] {
            assert_eq!(Pin::parse(other), None, "{other}");
        }
    }
}
