//! What gateways may download, by the rules of an administrator. Pure.

use super::error::{Cause, DownloadError};
use crate::layout::repo_id::RepoId;
use globset::{GlobBuilder, GlobSet, GlobSetBuilder};
use hfcache_base::{Error, Kind, Result};
use serde_json::Value;

/// What a repository without a license has on the Hub.
const UNKNOWN: &str = "unknown";

/// As an administrator writes them. Empty lists restrict nothing. In patterns, `*` also matches slashes.
#[derive(Clone, Debug, Default)]
pub struct DownloadRules {
    /// Repositories, such as `org/*` or `datasets/org/*`.
    pub allow: Vec<String>,
    pub deny: Vec<String>,
    pub licenses: Vec<String>,
    /// Files, such as `*.pkl`.
    pub deny_files: Vec<String>,
    /// Whom users should ask.
    pub contact: String,
}

/// The rules of a gateway, ready to use.
#[derive(Clone, Debug)]
pub(crate) struct Rules {
    allow: GlobSet,
    deny: GlobSet,
    licenses: Vec<String>,
    deny_files: GlobSet,
    contact: String,
}

/// Patterns in which letter case does not matter, and `*` also matches slashes.
pub fn globs(patterns: &[String]) -> Result<GlobSet> {
    let mut set = GlobSetBuilder::new();
    let invalid = |e| Error::new(Kind::Invalid, "invalid pattern").with_source(e);
    for pattern in patterns {
        // The Hub ignores the case of names, too.
        set.add(GlobBuilder::new(pattern).case_insensitive(true).build().map_err(invalid)?);
    }
    set.build().map_err(invalid)
}

/// The licenses that the Hub knows from the model card.
fn licenses(about: &Value) -> Vec<&str> {
    let tags = about["tags"].as_array().into_iter().flatten();
    let found: Vec<&str> = tags.filter_map(|tag| tag.as_str()?.strip_prefix("license:")).collect();
    if found.is_empty() { vec![UNKNOWN] } else { found }
}

/// The Hub calls "Apache 2.0" `apache-2.0`.
fn license_id(name: &str) -> String {
    Vec::from_iter(name.split_whitespace()).join("-").to_lowercase()
}

impl DownloadRules {
    /// Fails if a pattern is invalid.
    pub fn check(&self) -> Result<()> {
        Rules::new(self).map(drop)
    }
}

impl Rules {
    pub(crate) fn new(rules: &DownloadRules) -> Result<Self> {
        Ok(Self {
            allow: globs(&rules.allow)?,
            deny: globs(&rules.deny)?,
            licenses: rules.licenses.iter().map(|license| license_id(license)).collect(),
            deny_files: globs(&rules.deny_files)?,
            contact: rules.contact.clone(),
        })
    }

    pub(crate) fn contact(&self) -> &str {
        &self.contact
    }

    pub(crate) const fn has_licenses(&self) -> bool {
        !self.licenses.is_empty()
    }

    /// Refuses what may not be downloaded: a repository with this description, or one of its files.
    pub(crate) fn check(
        &self,
        repo: &RepoId,
        about: &Value,
        path: Option<&str>,
    ) -> Result<(), DownloadError> {
        // A repository that was renamed has its new name in the description.
        let now = about["id"].as_str().and_then(|name| RepoId::new(repo.kind, name));
        let names: Vec<String> =
            [Some(repo), now.as_ref()].into_iter().flatten().map(RepoId::to_string).collect();
        let is_allowed = self.allow.is_empty() || names.iter().all(|name| self.allow.is_match(name));
        let license = licenses(about).into_iter().find(|license| {
            !self.licenses.is_empty() && !self.licenses.iter().any(|allowed| *allowed == license_id(license))
        });
        let reason = if !is_allowed || names.iter().any(|name| self.deny.is_match(name)) {
            format!("{repo} may not be downloaded to this cluster")
        } else if let Some(license) = license {
            format!("{repo} may not be downloaded to this cluster because of its license ({license})")
        } else {
            return path.map_or(Ok(()), |path| self.check_file(path));
        };
        self.refuse(&reason)
    }

    pub(crate) fn check_file(&self, path: &str) -> Result<(), DownloadError> {
        if !self.deny_files.is_match(path) {
            return Ok(());
        }
        self.refuse(&format!("{path} may not be downloaded to this cluster because of its type"))
    }

    fn refuse(&self, reason: &str) -> Result<(), DownloadError> {
        let contact = match self.contact.as_str() {
            "" => "the administrators of this cluster",
            contact => contact,
        };
        Err(DownloadError::new(Cause::SiteRule, format!("{reason}; please ask {contact}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::repo_id::RepoKind;
    use serde_json::json;

    fn rules(change: impl FnOnce(&mut DownloadRules)) -> Rules {
        let mut rules = DownloadRules::default();
        change(&mut rules);
        Rules::new(&rules).unwrap()
    }

    fn list(patterns: &[&str]) -> Vec<String> {
        patterns.iter().map(|pattern| (*pattern).to_owned()).collect()
    }

    #[test]
    fn repositories_are_allowed_and_denied_by_name() {
        let model = RepoId::new(RepoKind::Model, "Acme/tiny").unwrap();
        let data = RepoId::new(RepoKind::Dataset, "acme/rows").unwrap();
        let may = |rules: &Rules, repo: &RepoId| rules.check(repo, &Value::Null, None).is_ok();
        let all = rules(|_| ());
        assert!(may(&all, &model) && may(&all, &data));
        let some = rules(|rules| rules.allow = list(&["acme/*"]));
        assert!(may(&some, &model) && !may(&some, &data));
        let others = rules(|rules| rules.deny = list(&["acme/t*", "datasets/*"]));
        assert!(!may(&others, &model) && !may(&others, &data));
        let renamed = json!({ "id": "evil/tiny" });
        assert!(some.check(&model, &renamed, None).is_err());
        let denied = rules(|rules| {
            rules.deny = list(&["evil/*"]);
            rules.contact = "hpc@example.org".into();
        });
        let error = denied.check(&model, &renamed, None).unwrap_err();
        assert!(error.message.ends_with("please ask hpc@example.org"), "{}", error.message);
        assert!(DownloadRules { deny: list(&["a[b"]), ..DownloadRules::default() }.check().is_err());
    }

    #[test]
    fn every_license_must_be_allowed() {
        let model = RepoId::new(RepoKind::Model, "acme/tiny").unwrap();
        let some = rules(|rules| rules.licenses = list(&["mit", "Apache 2.0"]));
        let may = |tags: Value| some.check(&model, &json!({ "tags": tags }), None).is_ok();
        assert!(may(json!(["x", "license:mit"])) && may(json!(["license:apache-2.0", "license:mit"])));
        assert!(!may(json!(["license:mit", "license:other"])) && !may(json!([])));
        assert!(rules(|rules| rules.licenses = list(&["unknown"])).check(&model, &Value::Null, None).is_ok());
    }

    #[test]
    fn files_are_denied_by_type() {
        let model = RepoId::new(RepoKind::Model, "acme/tiny").unwrap();
        let safe = rules(|rules| rules.deny_files = list(&["*.pkl", "*.bin"]));
        let may = |path| safe.check(&model, &Value::Null, Some(path)).is_ok();
        assert!(may("model.safetensors") && !may("pytorch_model.BIN") && !may("data/x.pkl"));
        assert!(safe.check(&model, &Value::Null, None).is_ok());
    }
}
