//! The rules of the administrators about what may enter the cache. Pure.

use super::patterns::PatternList;
use crate::managed::SiteRules;
use crate::repo_id::RepoId;
use globset::{GlobBuilder, GlobSet, GlobSetBuilder};
use hfcache_base::{Error, Kind, Result};

/// Why something is not allowed, in words for a user.
#[derive(Debug, PartialEq, Eq)]
pub struct Forbidden(pub String);

impl From<Forbidden> for Error {
    fn from(Forbidden(reason): Forbidden) -> Self {
        Self::new(Kind::NotPermitted, reason)
    }
}

/// The rules of a cluster or a gateway, ready to use.
#[derive(Debug)]
pub struct Rules {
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

/// The Hub calls "Apache 2.0" `apache-2.0`.
fn license_id(name: &str) -> String {
    name.split_whitespace().collect::<Vec<_>>().join("-").to_lowercase()
}

impl SiteRules {
    /// Fails if no name can match one of the patterns.
    pub fn check(&self) -> Result<()> {
        PatternList::AllowedRepos.parse(&self.allow)?;
        PatternList::DeniedRepos.parse(&self.deny)?;
        PatternList::Licenses.parse(&self.licenses)?;
        PatternList::Files.parse(&self.deny_files)?;
        Rules::new(self).map(drop)
    }
}

impl Rules {
    pub fn new(rules: &SiteRules) -> Result<Self> {
        Ok(Self {
            allow: globs(&PatternList::AllowedRepos.expand(&rules.allow))?,
            deny: globs(&PatternList::DeniedRepos.expand(&rules.deny))?,
            licenses: PatternList::Licenses
                .expand(&rules.licenses)
                .iter()
                .map(|license| license_id(license))
                .collect(),
            deny_files: globs(&PatternList::Files.expand(&rules.deny_files))?,
            contact: rules.contact.clone(),
        })
    }

    pub fn contact(&self) -> &str {
        &self.contact
    }

    pub fn allows_name(&self, repo: &RepoId) -> bool {
        let name = repo.to_string();
        (self.allow.is_empty() || self.allow.is_match(&name)) && !self.deny.is_match(&name)
    }

    pub fn allows_file(&self, path: &str) -> bool {
        !self.deny_files.is_match(path)
    }

    pub fn has_licenses(&self) -> bool {
        !self.licenses.is_empty()
    }

    pub fn allows_license(&self, license: &str) -> bool {
        self.licenses.is_empty() || self.licenses.contains(&license_id(license))
    }
}
