//! What a volume shows, as the author of a pod has written it.

use crate::client::patterns::Patterns;
use anyhow::bail;
use globset::Glob;
use hfcache_layout::{HUB, RepoAt, words};
use hfcache_node::chart;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use tonic::Status;

/// The name by which pods ask for a volume.
pub const DRIVER: &str = "hfcache";
pub const ALL_FORMATS: &str = "allFormats";
/// Most bytes of `include`, and of `exclude`.
const PATTERNS_MAX: usize = 4 << 10;

/// The kubelet tries again after this error, and shows it as an event.
pub fn failed(error: impl Into<anyhow::Error>) -> Status {
    Status::unavailable(chart::reword(&format!("{:#}", error.into())))
}

/// A path from the root of the mount that cannot lead out of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreePath(Vec<String>);

impl TreePath {
    pub fn names(&self) -> &[String] {
        &self.0
    }

    pub fn below(&self, mount: &Path) -> PathBuf {
        self.0.iter().fold(mount.to_owned(), |path, name| path.join(name))
    }

    /// Whether the whole cache is in it.
    pub fn has_cache(&self) -> bool {
        self.0.is_empty() || self.0 == [HUB]
    }

    /// Converts a path that starts at the directory of the cache.
    pub fn in_cache(path: &str) -> Self {
        Self([HUB].into_iter().chain(path.split('/')).map(str::to_owned).collect())
    }
}

impl FromStr for TreePath {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let names: Vec<String> =
            text.split('/').filter(|name| !matches!(*name, "" | ".")).map(Into::into).collect();
        if names.iter().any(|name| name == ".." || name.contains(char::is_control)) {
            bail!("the path {text:?} may not contain .. or control characters");
        }
        Ok(Self(names))
    }
}

impl fmt::Display for TreePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/{}", self.0.join("/"))
    }
}

/// Which files of a commit a volume has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeFiles {
    pub patterns: Patterns,
    /// `None` means all formats of the weights if the cluster has them or can get them, and else one.
    pub all_formats: Option<bool>,
}

/// Patterns are separated by spaces or commas. A comma in braces belongs to its pattern.
fn globs(text: &str) -> anyhow::Result<Vec<Glob>> {
    if text.len() > PATTERNS_MAX {
        bail!("it may have at most {PATTERNS_MAX} bytes");
    }
    words(text).iter().map(|pattern| Ok(pattern.parse()?)).collect()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeContent {
    Commit(RepoAt, VolumeFiles),
    Directory { path: TreePath, create: bool },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeSource {
    pub content: VolumeContent,
    /// Copy it to the disk of this machine first.
    pub warm: bool,
}

impl VolumeSource {
    pub fn parse(attributes: &BTreeMap<String, String>) -> Result<Self, Status> {
        let invalid = |reason: String| Status::invalid_argument(reason);
        let known: &[&str] = if attributes.contains_key("repo") {
            &["repo", "revision", "include", "exclude", ALL_FORMATS, "warm"]
        } else {
            &["path", "create", "warm"]
        };
        if let Some(other) = attributes.keys().find(|key| !known.contains(&key.as_str())) {
            return Err(invalid(format!(
                "the attribute {other:?} does not belong here; use either repo with revision, include, \
                 exclude and allFormats, or path with create; warm goes with both"
            )));
        }
        let flag = |name: &str| match attributes.get(name).map(String::as_str) {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(other) => Err(invalid(format!("{name} must be \"true\" or \"false\", not {other:?}"))),
        };
        let content = match (attributes.get("repo"), attributes.get("revision")) {
            (Some(repo), revision) => {
                let at: RepoAt = repo.parse().map_err(invalid)?;
                let at = match revision {
                    None => at,
                    Some(_) if at.revision.is_some() => {
                        return Err(invalid("name the revision either in repo or in revision".into()));
                    }
                    Some(revision) => format!("{}@{revision}", at.id).parse().map_err(invalid)?,
                };
                let list = |name: &str| {
                    globs(attributes.get(name).map_or("", String::as_str))
                        .map_err(|e| invalid(format!("{name}: {e}")))
                };
                let patterns = Patterns { include: list("include")?, exclude: list("exclude")? };
                let chooses = patterns.is_given() || attributes.contains_key(ALL_FORMATS);
                let all_formats = chooses.then_some(flag(ALL_FORMATS)?);
                VolumeContent::Commit(at, VolumeFiles { patterns, all_formats })
            }
            (None, _) => {
                let path = attributes.get("path").map_or("/", String::as_str).parse();
                VolumeContent::Directory {
                    path: path.map_err(|e| invalid(format!("{e}")))?,
                    create: flag("create")?,
                }
            }
        };
        Ok(Self { content, warm: flag("warm")? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Option<VolumeContent> {
        let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
        VolumeSource::parse(&pairs.map(|(k, v)| (k.into(), v.into())).collect())
            .ok()
            .map(|source| source.content)
    }

    #[test]
    fn a_mistake_is_never_taken_for_the_whole_cache() {
        assert_eq!(parse(""), Some(VolumeContent::Directory { path: TreePath::default(), create: false }));
        assert_eq!(parse("repo=org/model revision=v1 warm=true"), parse("repo=org/model@v1"));
        assert_eq!(parse("path=a//b/."), parse("path=/a/b"));
        assert_eq!(
            globs("*.{a,b}, c\nd").unwrap(),
            ["*.{a,b}", "c", "d"].map(|text| Glob::new(text).unwrap())
        );
        for wrong in [
            "rep=org/model",
            "revision=main",
            "repo=",
            "repo=org/model path=/",
            "repo=org/model@a revision=b",
            "repo=org/model revision=../x",
            "path=a/../..",
            "warm=yes",
            "repo=org/model include=[",
            "path=/ include=*",
        ] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
