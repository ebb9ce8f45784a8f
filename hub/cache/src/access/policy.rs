//! Decides by the withdrawals and the rules. Rules only decide what comes in, and a withdrawal also closes what is
//! there. Pure.

use crate::permits::{ReadPermit, StorePermit};
use hfcache_layout::card;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::entry::{Forbidden, Rules};
use hfcache_layout::withdrawal::{Withdrawal, Withdrawn};
use serde_json::Value;
use std::sync::Arc;

/// What a repository without a license has on the Hub.
const UNKNOWN: &str = "unknown";

/// A repository that was renamed has its new name in the description.
fn names(repo: &RepoId, about: &Value) -> Vec<RepoId> {
    let now = about["id"].as_str().and_then(|name| RepoId::new(repo.kind, name));
    [repo.clone()].into_iter().chain(now).collect()
}

/// The withdrawals and rules at one moment.
pub struct AccessPolicy {
    /// The rules that apply, beginning with those of the cluster.
    rules: Vec<Arc<Rules>>,
    pub withdrawn: Arc<Withdrawn>,
    /// How content comes in, for the message of a refusal.
    verb: &'static str,
}

impl AccessPolicy {
    pub fn new(rules: Arc<Rules>, withdrawn: Arc<Withdrawn>) -> Self {
        Self { rules: vec![rules], withdrawn, verb: "added" }
    }

    /// A gateway has rules of its own, too.
    pub fn of_gateway(mut self, own: &Arc<Rules>) -> Self {
        self.rules.push(Arc::clone(own));
        Self { verb: "downloaded", ..self }
    }

    /// Lets content out of a repository. `what` names it in a refusal.
    pub fn let_out(&self, repo: &RepoId, what: &str, etag: &str) -> Result<ReadPermit, Forbidden> {
        self.require_open(repo, &Value::Null)?;
        self.require_open_blob(what, etag).map(|()| ReadPermit::issue())
    }

    /// Lets content into a repository. The rules for licenses and paths are for commits, which have those.
    pub fn let_in(&self, repo: &RepoId, what: &str, etag: &str) -> Result<StorePermit, Forbidden> {
        self.let_out(repo, what, etag)?;
        self.check_name(repo).map(|()| StorePermit::issue(repo, etag))
    }

    pub fn has_licenses(&self) -> bool {
        self.rules.iter().any(|rules| rules.has_licenses())
    }

    pub fn check_name(&self, repo: &RepoId) -> Result<(), Forbidden> {
        self.check_rules(|rules| rules.allows_name(repo), repo, "")
    }

    /// Checks the names and the licenses of a repository with this description.
    pub fn check_repo(&self, repo: &RepoId, about: &Value) -> Result<(), Forbidden> {
        let names = names(repo, about);
        self.check_rules(|rules| names.iter().all(|name| rules.allows_name(name)), repo, "")?;
        let mut licenses = card::license_ids(about);
        if licenses.is_empty() {
            licenses.push(UNKNOWN);
        }
        licenses.into_iter().try_for_each(|id| {
            let name = card::license_name(about, id);
            let allows = |rules: &Rules| rules.allows_license(name) || rules.allows_license(id);
            self.check_rules(allows, repo, &format!(" because of its license ({name})"))
        })
    }

    pub fn check_file(&self, path: &str) -> Result<(), Forbidden> {
        self.check_rules(|rules| rules.allows_file(path), &path, " because of its type")
    }

    fn check_rules(
        &self,
        allow: impl Fn(&Rules) -> bool,
        what: &dyn std::fmt::Display,
        because: &str,
    ) -> Result<(), Forbidden> {
        let Some(broken) = self.rules.iter().find(|rules| !allow(rules)) else { return Ok(()) };
        let contacts = [broken].into_iter().chain(&self.rules).map(|rules| rules.contact());
        let mut contacts = contacts.filter(|contact| !contact.is_empty());
        let contact = contacts.next().unwrap_or("the administrators of this cluster");
        Err(Forbidden(format!(
            "{what} may not be {} to this cluster{because}; please ask {contact}",
            self.verb
        )))
    }

    /// Fails if a repository is withdrawn, also under the name in its description.
    pub fn require_open(&self, repo: &RepoId, about: &Value) -> Result<(), Forbidden> {
        let found = names(repo, about).iter().find_map(|name| self.withdrawn.of_repo(name));
        found.map_or(Ok(()), |withdrawal| Err(self.explain(withdrawal, None)))
    }

    /// Fails if a file has withdrawn content.
    pub fn require_open_blob(&self, path: &str, etag: &str) -> Result<(), Forbidden> {
        self.withdrawn.of_blob(etag).map_or(Ok(()), |withdrawal| Err(self.explain(withdrawal, Some(path))))
    }

    /// `path` is a file of another repository that has its weights.
    fn explain(&self, withdrawal: &Withdrawal, path: Option<&str>) -> Forbidden {
        let Withdrawal { repo, reason, contact, .. } = withdrawal;
        // The name of the other repository may be private.
        let what = path
            .map_or_else(|| repo.to_string(), |path| format!("{path} has the content of a repository that"));
        let contact = [self.rules[0].contact(), contact].into_iter().find(|contact| !contact.is_empty());
        let ask = contact.map(|contact| format!("; please ask {contact}")).unwrap_or_default();
        Forbidden(format!("{what} was withdrawn from this cluster: {}{ask}", reason.trim_end_matches('.')))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_layout::managed::SiteRules;
    use hfcache_layout::repo_id::RepoKind;
    use serde_json::json;

    fn compiled(change: impl FnOnce(&mut SiteRules)) -> Arc<Rules> {
        let mut rules = SiteRules::default();
        change(&mut rules);
        Arc::new(Rules::new(&rules).unwrap())
    }

    fn rules(change: impl FnOnce(&mut SiteRules)) -> AccessPolicy {
        AccessPolicy::new(compiled(change), Arc::default())
    }

    fn list(patterns: &[&str]) -> Vec<String> {
        patterns.iter().map(|pattern| (*pattern).to_owned()).collect()
    }

    #[test]
    fn repositories_are_allowed_and_denied_by_name() {
        let model = RepoId::new(RepoKind::Model, "Acme/tiny").unwrap();
        let data = RepoId::new(RepoKind::Dataset, "acme/rows").unwrap();
        let may = |rules: &AccessPolicy, repo: &RepoId| rules.check_repo(repo, &Value::Null).is_ok();
        let all = rules(|_| ());
        assert!(may(&all, &model) && may(&all, &data));
        let some = rules(|rules| rules.allow = list(&["acme/*"]));
        assert!(may(&some, &model) && !may(&some, &data));
        let others = rules(|rules| rules.deny = list(&["acme/t*", "datasets/*"]));
        assert!(!may(&others, &model) && !may(&others, &data));
        let renamed = json!({ "id": "evil/tiny" });
        assert!(some.check_repo(&model, &renamed).is_err());
        let denied = rules(|rules| {
            rules.deny = list(&["evil/*"]);
            rules.contact = "hpc@example.org".into();
        });
        let Forbidden(reason) = denied.check_repo(&model, &renamed).unwrap_err();
        assert!(reason.ends_with("please ask hpc@example.org"), "{reason}");
        assert!(SiteRules { deny: list(&["a[b"]), ..SiteRules::default() }.check().is_err());
    }

    #[test]
    fn every_license_must_be_allowed() {
        let model = RepoId::new(RepoKind::Model, "acme/tiny").unwrap();
        let some = rules(|rules| rules.licenses = list(&["mit", "Apache 2.0"]));
        let may = |tags: Value| some.check_repo(&model, &json!({ "tags": tags })).is_ok();
        assert!(may(json!(["x", "license:mit"])) && may(json!(["license:apache-2.0", "license:mit"])));
        assert!(!may(json!(["license:mit", "license:other"])) && !may(json!([])));
        assert!(rules(|rules| rules.licenses = list(&["unknown"])).check_repo(&model, &Value::Null).is_ok());
    }

    #[test]
    fn a_license_that_the_hub_does_not_list_has_its_own_name() {
        let model = RepoId::new(RepoKind::Model, "acme/tiny").unwrap();
        let may = |allowed: &str, name: &str| {
            let about = json!({ "cardData": { "license": "other", "license_name": name } });
            rules(|rules| rules.licenses = list(&[allowed])).check_repo(&model, &about).is_ok()
        };
        assert!(may("open-model", "Open-Model") && may("other", "non-commercial"));
        assert!(!may("open-model", "non-commercial") && !may("unknown", "open-model"));
    }

    #[test]
    fn files_must_pass_the_rules_of_the_cluster_and_of_the_gateway() {
        let own = compiled(|rules| rules.deny_files = list(&["*.bin"]));
        let safe = rules(|rules| rules.deny_files = list(&["*.pkl"])).of_gateway(&own);
        let may = |path| safe.check_file(path).is_ok();
        assert!(may("model.safetensors") && !may("pytorch_model.BIN") && !may("data/x.pkl"));
        let model = RepoId::new(RepoKind::Model, "acme/tiny.pkl").unwrap();
        assert!(safe.check_repo(&model, &Value::Null).is_ok());
    }
}
