//! Which namespaces may use which repositories and directories. Whatever no rule allows is refused.

use super::source::{TreePath, failed};
use crate::parse::read_text;
use anyhow::{Context, Result, bail};
use hfcache_layout::{PatternList, RepoId, name_patterns, words};
use serde::Deserialize;
use std::path::Path;
use tonic::Status;

/// A ConfigMap is no larger.
const FILE_MAX: u64 = 1 << 20;
/// The placeholder in a path for the namespace of the pod.
const NAMESPACE: &str = "{namespace}";

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Rule {
    namespaces: Vec<String>,
    /// Repositories that may be used if all users of the cluster may read them.
    repos: Vec<String>,
    /// Repositories that may be used even if only some users of the cluster may read them.
    private: Vec<String>,
    read: Vec<String>,
    write: Vec<String>,
}

/// What one namespace may use.
#[derive(Debug)]
pub struct Permissions {
    namespace: String,
    repos: Vec<String>,
    private: Vec<String>,
    read: Vec<TreePath>,
    write: Vec<TreePath>,
}

fn matches(patterns: &[String], name: &str) -> bool {
    name_patterns(patterns).is_ok_and(|patterns| patterns.is_match(name))
}

fn namespace_patterns(typed: &[String]) -> Result<Vec<String>> {
    let patterns = words(&typed.join("\n"));
    let is_possible = |c: char| c.is_ascii_alphanumeric() || "-*?[]!^{},".contains(c);
    if let Some(wrong) = patterns.iter().find(|pattern| !pattern.chars().all(is_possible)) {
        bail!("no namespace can match {wrong:?}");
    }
    name_patterns(&patterns)?;
    Ok(patterns)
}

impl Permissions {
    /// Reads the file each time, so that changes need no restart.
    pub fn load(file: &Path, namespace: &str) -> Result<Self> {
        let load = || Self::parse(&read_text(file, FILE_MAX)?, namespace);
        load().with_context(|| format!("read the rules in {}", file.display()))
    }

    pub fn of(file: &Path, namespace: &str) -> Result<Self, Status> {
        Self::load(file, namespace).map_err(|e| failed(e.context("an administrator has to correct `rules`")))
    }

    pub(super) fn parse(text: &str, namespace: &str) -> Result<Self> {
        let rules: Option<Vec<Rule>> = serde_saphyr::from_str(text)?;
        let (repos, private, read, write) = Default::default();
        let mut all = Self { namespace: namespace.to_owned(), repos, private, read, write };
        for rule in rules.unwrap_or_default() {
            let namespaces = namespace_patterns(&rule.namespaces)?;
            let repos = PatternList::AllowedRepos.parse(&rule.repos)?;
            let private = PatternList::AllowedRepos.parse(&rule.private)?;
            let paths = |paths: &[String]| -> Result<Vec<TreePath>> {
                paths.iter().map(|path| path.replace(NAMESPACE, namespace).parse()).collect()
            };
            let read = paths(&rule.read)?;
            let write = paths(&rule.write)?;
            if matches(&namespaces, namespace) {
                all.repos.extend(repos);
                all.private.extend(private);
                all.read.extend(read);
                all.write.extend(write);
            }
        }
        Ok(all)
    }

    fn refuse(&self, what: &str, key: &str) -> Status {
        self.refuse_with(
            what,
            &format!("Ask an administrator to add it to `{key}` in the `rules` of the chart"),
        )
    }

    fn refuse_with(&self, what: &str, advice: &str) -> Status {
        Status::permission_denied(format!("namespace {} may not {what}. {advice}", self.namespace))
    }

    pub fn has_private(&self, repo: &RepoId) -> bool {
        matches(&self.private, &repo.to_string())
    }

    pub fn require_repo(&self, repo: &RepoId, is_private: bool) -> Result<(), Status> {
        match (self.has_private(repo), is_private) {
            (true, _) => Ok(()),
            (false, true) => Err(self.refuse(&format!("use {repo}, which is private or gated"), "private")),
            (false, false) if matches(&self.repos, &repo.to_string()) => Ok(()),
            (false, false) => Err(self.refuse(&format!("use {repo}"), "repos")),
        }
    }

    /// Returns the depth of the nearest directory that a rule names.
    pub fn require_path(&self, path: &TreePath, to_write: bool) -> Result<usize, Status> {
        let depth = |allowed: &[TreePath]| {
            allowed
                .iter()
                .filter(|top| path.names().starts_with(top.names()))
                .map(|top| top.names().len())
                .max()
        };
        match (depth(&self.read), depth(&self.write)) {
            (_, Some(depth)) if to_write => Ok(depth),
            (Some(_), None) if to_write => Err(self.refuse_with(
                &format!("write to {path}"),
                "Set readOnly: true in the volume or ReadOnlyMany in the claim, or ask an administrator to add it to \
                 `write` in the `rules` of the chart",
            )),
            (read, write) => read.max(write).ok_or_else(|| {
                self.refuse(&format!("use {path}"), if to_write { "write" } else { "read" })
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_layout::RepoAt;

    const RULES: &str = "
- namespaces: ['team-*']
  repos: ['org/*']
  read: [/data]
  write: ['/teams/{namespace}']
- namespaces: [team-a]
  private: [secret/model]
";

    #[test]
    fn only_what_a_rule_names_is_allowed() {
        let repo = |namespace, name: &str, is_private| {
            let id = name.parse::<RepoAt>().unwrap().id;
            Permissions::parse(RULES, namespace).unwrap().require_repo(&id, is_private).is_ok()
        };
        assert!(repo("team-b", "Org/model", false) && repo("team-a", "secret/model", true));
        assert!(!repo("other", "org/model", false) && !repo("team-b", "secret/model", false));
        assert!(!repo("team-a", "org/model", true) && !repo("team-a", "datasets/org/rows", false));
        let team = Permissions::parse(RULES, "team-a").unwrap();
        let path = |path: &str, to_write| team.require_path(&path.parse().unwrap(), to_write).ok();
        assert_eq!([path("data/x", false), path("/teams/team-a/", true)], [Some(1), Some(2)]);
        for (other, to_write) in
            [("/data", true), ("/database", false), ("/", false), ("/teams/team-ab", true)]
        {
            assert_eq!(path(other, to_write), None, "{other}");
        }
    }

    #[test]
    fn lists_and_addresses_mean_their_names() {
        let rules = "- {namespaces: ['a b'], repos: ['x/y https://huggingface.co/org/model']}";
        let id = "org/model".parse::<RepoAt>().unwrap().id;
        assert!(Permissions::parse(rules, "b").unwrap().require_repo(&id, false).is_ok());
        for unmatched in ["- {namespaces: [a], private: [org/model/*]}", "- {namespaces: [team_a]}"] {
            assert!(Permissions::parse(unmatched, "b").is_err(), "{unmatched}");
        }
    }

    /// A pod chooses its user, so whoever may mount the cache can read all that is in it.
    #[test]
    fn the_examples_open_no_private_repository() {
        let values = include_str!("../../../deploy/helm/values.yaml").split("rules: []\n").nth(1).unwrap();
        let in_values = values.split("\n\n").next().unwrap().lines().map(|line| format!("{}\n", &line[1..]));
        let manual = include_str!("../../../docs/kubernetes.md").split("\nrules:\n").nth(1).unwrap();
        let id = "org/model".parse::<RepoAt>().unwrap().id;
        for example in [in_values.collect::<String>().as_str(), manual.split("```").next().unwrap()] {
            let team = Permissions::parse(example, "team-a").unwrap();
            assert!(team.require_repo(&id, false).is_ok() && team.require_repo(&id, true).is_err());
            for path in ["/", "/hub", "/hub/models--org--model", "/datasets"] {
                assert!(team.require_path(&path.parse().unwrap(), false).is_err(), "{path} in {example}");
            }
        }
    }

    #[test]
    fn mistakes_are_errors_in_every_namespace() {
        for wrong in
            ["- namespace: [a]", "- {namespaces: [a], repos: ['[']}", "- {namespaces: [a], read: [..]}", "a"]
        {
            assert!(Permissions::parse(wrong, "b").is_err(), "{wrong}");
        }
        for none in ["", "[]", "null"] {
            assert!(
                Permissions::parse(none, "b").unwrap().require_path(&TreePath::default(), false).is_err()
            );
        }
    }
}
