//! Compares the configuration with the running node, and changes its log level.

use super::prelude::*;
use crate::data::config::Config;
use crate::data::config::file::{difference, table};
use crate::log;
use crate::running::metadata::Metadata;
use crate::startup::{self, Occupied};
use hfcache_base::blocking;

#[derive(Serialize, Deserialize)]
pub struct SetLogLevel {
    pub level: String,
}

impl AdminRequest for SetLogLevel {
    const OP: &str = "log-level";
    type Reply = Self;

    async fn handle(self, _: &Arc<RunningNode>, _: &Progress) -> Result<Self> {
        log::set_level(&self.level).map_err(|e| Error::new(Kind::Invalid, format!("{e:#}")))?;
        tracing::info!(level = self.level, "changed the log level");
        Ok(self)
    }
}

#[derive(Serialize, Deserialize)]
pub struct CheckStart {
    /// The configuration, as in `hfcache.toml`.
    pub config: String,
}

impl AdminRequest for CheckStart {
    const OP: &str = "check-start";
    type Reply = ();

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<()> {
        // A newer program may know more keys. Then it checks them by itself.
        let config = Config::parse(&self.config).map_err(|e| Error::new(Kind::Protocol, format!("{e:#}")))?;
        let invalid = |e| Error::new(Kind::Invalid, format!("{e:#}"));
        startup::check_name(node.meta.as_ref(), node.net.me(), &config).map_err(invalid)?;
        match node.metadata {
            Metadata::Light(_) if !config.light => {
                return Err(Error::new(Kind::Invalid, startup::STAYS_LIGHT));
            }
            Metadata::Replica(_) if config.light => node.may_become_light(node.net.me())?,
            _ => {}
        }
        // The root needs no quorum, and a wrong setting may be the reason why there is none.
        if config.mount.subdir.file_name().is_some() {
            startup::shown_root(node.meta.as_ref(), &config).await.map_err(invalid)?;
        }
        let node = Arc::clone(node);
        blocking::run(move || {
            let occupied =
                Occupied { running: Some(&node.config), mount: Some(&node.config.mount.point), ports: &[] };
            startup::check_machine(&node.data, &config, occupied).map_err(invalid)
        })
        .await
    }
}

#[derive(Serialize, Deserialize)]
pub struct GetOutdated {}

#[derive(Serialize, Deserialize)]
pub struct Outdated {
    /// What has changed since the node was started: `program`, and keys of `hfcache.toml`.
    pub restart: Vec<String>,
}

impl AdminRequest for GetOutdated {
    const OP: &str = "outdated";
    type Reply = Outdated;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Outdated> {
        let used = Config { disks: node.disks.lock().await.clone(), ..node.config.clone() };
        let compare =
            || -> anyhow::Result<_> { Ok(difference(&table(&used)?, &table(&Config::load(&node.data)?)?)) };
        let keys = compare().map_err(|e| Error::new(Kind::Invalid, format!("{e:#}")))?;
        let program = was_replaced().then(|| "program".to_owned());
        Ok(Outdated { restart: program.into_iter().chain(keys).collect() })
    }
}

/// Whether the file of this program has been replaced or deleted. Package managers do not write into the old
/// file.
fn was_replaced() -> bool {
    let running = std::fs::read_link("/proc/self/exe");
    running.is_ok_and(|path| path.as_os_str().as_encoded_bytes().ends_with(b" (deleted)"))
}
