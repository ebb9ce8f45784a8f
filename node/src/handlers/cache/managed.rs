//! Shows and changes the settings of a managed cache.

use crate::accounts::Database;
use crate::handlers::prelude::*;
use crate::units::span;
use crate::units::{count, escape};
use hfcache_layout::rules::entry::Rules;
use hfcache_layout::{Evictable, ManagedSettings, SiteRules};

/// Output of `managed status --json`. Scripts depend on it: add fields, but never remove any.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ManagedStatus {
    managed: bool,
    /// Whether a node can download what is missing.
    pub gateway: bool,
    /// Gateways that do not respond.
    gateways_away: Vec<String>,
    settings: Option<ManagedSettings>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    dry_run: bool,
    /// The first of the cached repositories that break the rules, if those have just changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    violations: Option<Vec<RuleViolation>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    violation_count: Option<u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct RuleViolation {
    repo: String,
    reason: String,
}

/// Most of them to list.
const VIOLATIONS_MAX: usize = 10_000;

impl ManagedStatus {
    async fn of(node: &RunningNode) -> Result<Self> {
        let settings = node.managed_writer()?.settings().await?;
        let gateways_away = match node.gateway_client().await {
            Some(gateways) => gateways.away().await,
            None => Vec::new(),
        };
        Ok(Self {
            managed: settings.is_some(),
            gateway: node.gateways().await.is_some(),
            gateways_away,
            settings,
            dry_run: false,
            violations: None,
            violation_count: None,
        })
    }

    pub fn describe(&self) -> String {
        let Some(settings) = &self.settings else {
            return "The cache is a shared directory. `hfcache managed on` lets the cluster manage it."
                .into();
        };
        let ManagedSettings {
            curators,
            evict,
            evict_above,
            evict_to,
            unused_for_seconds,
            keep_usage_seconds,
            rules,
        } = settings;
        let curators =
            curators.map_or_else(|| "only root".into(), |gid| format!("group {}", Database::Group.name(gid)));
        let gateway = match (self.gateway, self.gateways_away.join(", ").as_str()) {
            (true, "") => "yes".into(),
            (true, away) => format!("yes; not responding: {away}"),
            (false, "") => "none; import what `hfcache wanted` lists".into(),
            (false, away) => format!("not responding: {away}; jobs wait for what is missing"),
        };
        let when = format!(
            "from {evict_above}% full down to {evict_to}%, if unused for {}",
            span(*unused_for_seconds)
        );
        let eviction = match evict {
            Evictable::Nothing => "off".into(),
            Evictable::Downloads if !self.gateway => {
                "nothing, because nothing could be downloaded again".into()
            }
            Evictable::Downloads => format!("what can be downloaded again, {when}"),
            Evictable::Imports => format!("everything except uploads, {when}"),
            Evictable::All => format!("everything, {when}"),
        };
        let usage = if *keep_usage_seconds == 0 {
            "not recorded".into()
        } else {
            format!("kept for {}", span(*keep_usage_seconds))
        };
        let mut lines = vec![format!(
            "The cache is managed.\ncurators  {curators}\ngateway   {gateway}\neviction  {eviction}\nusage     {usage}"
        )];
        let SiteRules { allow, deny, licenses, deny_files, contact } = rules;
        let texts = [("allow", allow), ("deny", deny), ("licenses", licenses), ("no files", deny_files)];
        let texts = texts
            .map(|(title, list)| (title, list.join(" ")))
            .into_iter()
            .chain([("contact", contact.clone())]);
        lines.extend(
            texts
                .filter(|(_, text)| !text.is_empty())
                .map(|(title, text)| format!("{title:<9} {}", escape(&text))),
        );
        lines.extend(rules.check().err().map(|problem| escape(&format!("problem   {problem}"))));
        lines.extend(self.describe_violations());
        if self.dry_run {
            lines.push("Nothing was changed.".into());
        }
        lines.join("\n")
    }

    fn describe_violations(&self) -> Vec<String> {
        let heading = match self.violation_count {
            None => return Vec::new(),
            Some(0) => "No cached repository breaks these rules.".into(),
            Some(all) => format!(
                "{} these rules. What is cached still loads, unless you block it with `hfcache withdraw`:",
                count(all, "cached repository breaks", "cached repositories break")
            ),
        };
        let listed = self.violations.iter().flatten();
        let listed = listed.map(|RuleViolation { repo, reason }| format!("  {repo}, by {}", escape(reason)));
        [String::new(), heading].into_iter().chain(listed).collect()
    }
}

#[derive(Serialize, Deserialize)]
pub struct GetManaged {}

impl AdminRequest for GetManaged {
    const OP: &str = "managed-status";
    type Reply = ManagedStatus;

    fn for_user(self, _: &User) -> Result<Self> {
        Ok(self)
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<ManagedStatus> {
        ManagedStatus::of(node).await
    }
}

/// `None` leaves a setting as it is.
#[derive(Debug, Serialize, Deserialize)]
pub struct SetManaged {
    pub sets_curators: bool,
    pub curators: Option<u32>,
    pub evict: Option<Evictable>,
    pub evict_above: Option<u8>,
    pub evict_to: Option<u8>,
    pub unused_for_seconds: Option<u64>,
    pub keep_usage_seconds: Option<u64>,
    pub allow: Option<Vec<String>>,
    pub deny: Option<Vec<String>>,
    pub licenses: Option<Vec<String>>,
    pub deny_files: Option<Vec<String>>,
    pub contact: Option<String>,
    pub dry_run: bool,
}

impl AdminRequest for SetManaged {
    const OP: &str = "managed-set";
    type Reply = ManagedStatus;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<ManagedStatus> {
        let managed_writer = node.authorized_writer()?;
        let old = managed_writer.require_managed().await?;
        let names_rules =
            [&self.allow, &self.deny, &self.licenses, &self.deny_files].iter().any(|list| list.is_some());
        let rules = SiteRules {
            allow: self.allow.unwrap_or(old.rules.allow),
            deny: self.deny.unwrap_or(old.rules.deny),
            licenses: self.licenses.unwrap_or(old.rules.licenses),
            deny_files: self.deny_files.unwrap_or(old.rules.deny_files),
            contact: self.contact.unwrap_or(old.rules.contact),
        };
        Rules::new(&rules)?;
        let new = ManagedSettings {
            curators: if self.sets_curators { self.curators } else { old.curators },
            evict: self.evict.unwrap_or(old.evict),
            evict_above: self.evict_above.unwrap_or(old.evict_above),
            evict_to: self.evict_to.unwrap_or(old.evict_to),
            unused_for_seconds: self.unused_for_seconds.unwrap_or(old.unused_for_seconds),
            keep_usage_seconds: self.keep_usage_seconds.unwrap_or(old.keep_usage_seconds),
            rules,
        };
        if new.evict_to >= new.evict_above {
            let reason = format!(
                "--evict-to ({}) must be less than --evict-above ({})",
                new.evict_to, new.evict_above
            );
            return Err(Error::new(Kind::Invalid, reason));
        }
        if !self.dry_run {
            managed_writer.put_settings(&new).await?;
            tracing::info!(target: "hfcache_audit", settings = ?new, "changed the settings of the managed cache");
            if self.keep_usage_seconds.is_some() {
                progress.during(node.access_control()?.record.tidy()).await?;
            }
        }
        let mut status = ManagedStatus { dry_run: self.dry_run, ..ManagedStatus::of(node).await? };
        if names_rules || self.dry_run {
            let found = progress.during(managed_writer.entry_check().violations(&new.rules)).await?;
            status.violation_count = Some(found.len() as u64);
            let listed =
                found.into_iter().map(|(repo, reason)| RuleViolation { repo: repo.to_string(), reason });
            status.violations = Some(listed.take(VIOLATIONS_MAX).collect());
        }
        Ok(ManagedStatus { settings: Some(new), ..status })
    }
}
