//! Shows and changes the settings of a managed cache.

use crate::accounts::Database;
use crate::handlers::prelude::*;
use crate::units::span;
use hfcache_hub::{Evictable, ManagedSettings};

/// Output of `managed status --json`. Scripts depend on it: add fields, but never remove any.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ManagedStatus {
    managed: bool,
    /// Whether a node can download what is missing.
    pub gateway: bool,
    /// Gateways that do not respond.
    #[serde(default)]
    gateways_away: Vec<String>,
    settings: Option<ManagedSettings>,
}

impl ManagedStatus {
    async fn of(node: &RunningNode) -> Result<Self> {
        let settings = node.managed_writer()?.settings().await?;
        let gateways_away = match node.hub.get().and_then(|hub| hub.gateways.as_ref()) {
            Some(gateways) => gateways.away().await,
            None => Vec::new(),
        };
        Ok(Self {
            managed: settings.is_some(),
            gateway: node.gateways().await.is_some(),
            gateways_away,
            settings,
        })
    }

    pub fn describe(&self) -> String {
        let Some(settings) = &self.settings else {
            return "The cache is a shared directory. `hfcache managed on` lets the cluster manage it."
                .into();
        };
        let ManagedSettings { curators, evict, evict_above, evict_to, unused_for_seconds } = settings;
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
        format!("The cache is managed.\ncurators  {curators}\ngateway   {gateway}\neviction  {eviction}")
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
}

impl AdminRequest for SetManaged {
    const OP: &str = "managed-set";
    type Reply = ManagedStatus;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<ManagedStatus> {
        let managed_writer = node.authorized_writer()?;
        let old = managed_writer.require_managed().await?;
        let new = ManagedSettings {
            curators: if self.sets_curators { self.curators } else { old.curators },
            evict: self.evict.unwrap_or(old.evict),
            evict_above: self.evict_above.unwrap_or(old.evict_above),
            evict_to: self.evict_to.unwrap_or(old.evict_to),
            unused_for_seconds: self.unused_for_seconds.unwrap_or(old.unused_for_seconds),
        };
        if new.evict_to >= new.evict_above {
            let reason = format!(
                "--evict-to ({}) must be less than --evict-above ({})",
                new.evict_to, new.evict_above
            );
            return Err(Error::new(Kind::Invalid, reason));
        }
        managed_writer.put_settings(&new).await?;
        tracing::info!(target: "hfcache_audit", settings = ?new, "changed the settings of the managed cache");
        ManagedStatus::of(node).await
    }
}
