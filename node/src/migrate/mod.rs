//! Converts what earlier releases have stored in the cache, once. docs/dev/conversions.md explains how to add to it.
//!
//! Other code only knows today's formats, so no node mounts while a conversion is due without which a job would get
//! a wrong result. Each conversion can be repeated after a crash, and a mark on the cache says which ones are done.
//!
//! ```text
//! (here)       runs the conversions, and keeps the mark
//! conversions  lists them
//! evicted      the commits that 0.4.0 has evicted
//! lost         the files that 0.4.0 has found to be lost
//! private      the private uploads that 0.3.0 has opened to a primary group
//! wanted       the records of requests that 0.1.0 has written
//! ```

mod conversions;
mod evicted;
mod lost;
pub mod private;
#[cfg(test)]
mod tests;
mod wanted;

use conversions::Conversion;
use futures::future::join_all;
use hfcache_base::seam::MetaView;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_cache::AccountNames;
use hfcache_cache::accounts::Unknown;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::CacheIo;
use hfcache_layout::HUB;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tracing::{debug, info, warn};

/// On the directory of the cache: its [`Mark`].
const MARK: &[u8] = b"trusted.hfcache.migration";
/// Held by the node that converts while the others wait.
const LOCK: &str = ".locks/migration.lock";
const CONCURRENT_PARTS: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a waiting node leaves the work to the leader, which may be read-only or mount another directory.
const LEADERS_TURN: Duration = Duration::from_secs(5);

/// How far the conversions have come, by their names.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Mark {
    done: BTreeSet<String>,
    /// Why the last attempt has left something over.
    failed: BTreeMap<String, String>,
    running: Option<Running>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Running {
    name: String,
    converted: usize,
    parts: usize,
}

/// The directory of the cache in `root`, if there is one, and its mark.
fn read_mark(view: &dyn MetaView, root: InodeId) -> Result<Option<(InodeId, Mark)>> {
    let Some(hub) = if_found(view.lookup(root, HUB.as_bytes()))? else { return Ok(None) };
    let mark = view.xattr(hub.ino, MARK)?.and_then(|json| serde_json::from_slice(&json).ok());
    Ok(Some((hub.ino, mark.unwrap_or_default())))
}

/// The conversions that the mount has to wait for. One that has failed is not among them, because an administrator
/// needs the mount to make room.
fn urgent(view: &dyn MetaView, root: InodeId) -> Result<Vec<Conversion>> {
    let Some((hub, mark)) = read_mark(view, root)? else { return Ok(Vec::new()) };
    let mut urgent = Vec::new();
    for conversion in Conversion::ALL {
        let was_tried = mark.done.contains(conversion.name()) || mark.failed.contains_key(conversion.name());
        if !was_tried && if_found(conversion.is_urgent(view, hub))? == Some(true) {
            urgent.push(conversion);
        }
    }
    Ok(urgent)
}

/// Whether jobs may use the cache in `root`.
pub fn may_mount(view: &dyn MetaView, root: InodeId) -> Result<bool> {
    Ok(urgent(view, root)?.is_empty())
}

/// Lines for the status, which everybody can read.
pub fn notes(view: &dyn MetaView, root: InodeId) -> Result<Vec<String>> {
    let Some((_, mark)) = read_mark(view, root)? else { return Ok(Vec::new()) };
    let mut notes = Vec::new();
    if !may_mount(view, root)? {
        notes.push("nodes mount once the cache of an earlier release is converted".to_owned());
    }
    for conversion in Conversion::ALL {
        let task = conversion.task();
        if let Some(reason) = mark.failed.get(conversion.name()) {
            notes.push(format!(
                "upgrade: {task} has failed ({reason}), and is tried again; see the leader's log"
            ));
        } else if let Some(Running { name, converted, parts }) = &mark.running
            && name == conversion.name()
        {
            notes.push(format!("upgrade: {task}, {converted} of {parts} done"));
        }
    }
    Ok(notes)
}

/// The conversion of one cache.
pub struct Migration {
    store: Store,
    accounts: Arc<dyn AccountNames>,
}

impl Migration {
    pub fn new(store: &Store) -> Self {
        Self { store: store.as_root(), accounts: Arc::new(Unknown) }
    }

    pub async fn is_done(&self) -> Result<bool> {
        let is_done = |mark: Mark| Conversion::ALL.iter().all(|each| mark.done.contains(each.name()));
        Ok(self.mark().await?.is_none_or(|(_, mark)| is_done(mark)))
    }

    /// Returns when jobs may use the cache. Until then, this node does the work if it `may_change` the cache and no
    /// other node does.
    pub async fn before_mount(&self, may_change: bool, is_leader: impl Fn() -> bool) -> Result<()> {
        let (root, clock) = (self.store.root, self.store.files.clock());
        let began = clock.now();
        let mut has_told = false;
        loop {
            let attempt = async {
                let due = self.store.files.unlimited().meta().read_known(|view| urgent(view, root)).await?;
                if due.is_empty() {
                    return Ok(true);
                }
                if !std::mem::replace(&mut has_told, true) {
                    info!("waiting until the cache of an earlier release is converted");
                }
                if may_change && (is_leader() || clock.now().since(began) > LEADERS_TURN) {
                    self.run_alone(&due).await?;
                }
                Ok::<_, Error>(false)
            };
            match attempt.await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) if error.kind().is_transient() => debug!(%error, "convert the cache"),
                // Not even the mark can be stored, and only the mount lets an administrator make room.
                Err(error) if error.kind().is_full() => {
                    warn!(%error, "cannot convert the cache of an earlier release yet");
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
            clock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Does nothing while another node converts.
    async fn run_alone(&self, conversions: &[Conversion]) -> Result<()> {
        let _lock = match self.store.lock(LOCK, false).await {
            Err(error) if error.kind() == Kind::WouldBlock => return Ok(()),
            // The lock only saves work, so a full cache does without.
            Err(error) if error.kind().is_full() => None,
            lock => Some(lock?),
        };
        self.run(conversions).await
    }

    /// Tries each conversion that is not done yet. Only those that no mount waits for need the accounts.
    pub async fn run_all(&self, accounts: Arc<dyn AccountNames>) -> Result<()> {
        Self { store: self.store.clone(), accounts }.run(&Conversion::ALL).await
    }

    async fn run(&self, conversions: &[Conversion]) -> Result<()> {
        let Some((hub, mut mark)) = self.mark().await? else { return Ok(()) };
        let mut has_changed = false;
        for conversion in conversions {
            let name = conversion.name().to_owned();
            if mark.done.contains(&name) {
                continue;
            }
            if let Some(failure) = self.convert(*conversion, hub, &mut mark).await? {
                let reason = match failure {
                    full if full.is_full() => "a quota or the cluster is full".to_owned(),
                    other => Error::from(other).to_string(),
                };
                mark.failed.insert(name, reason);
            } else {
                mark.failed.remove(&name);
                mark.done.insert(name);
            }
            (mark.running, has_changed) = (None, true);
        }
        if has_changed { self.put_mark(hub, &mark).await } else { Ok(()) }
    }

    /// Converts all parts that it can. Returns why one has failed, unless that error passes by itself.
    async fn convert(&self, conversion: Conversion, hub: InodeId, mark: &mut Mark) -> Result<Option<Kind>> {
        let parts = match conversion.parts(&self.store).await {
            Err(error) if !error.kind().leaves_outcome_unknown() => {
                warn!(%error, "upgrade: {} has failed", conversion.task());
                return Ok(Some(error.kind()));
            }
            parts => parts?,
        };
        let mut failure = None;
        for (number, some) in parts.chunks(CONCURRENT_PARTS).enumerate() {
            let (name, converted) = (conversion.name().to_owned(), number * CONCURRENT_PARTS);
            mark.running = Some(Running { name, converted, parts: parts.len() });
            self.put_mark(hub, mark).await?;
            let work: Vec<_> =
                some.iter().map(|part| conversion.convert(&self.store, &self.accounts, part)).collect();
            for (part, result) in some.iter().zip(join_all(work).await) {
                let Err(error) = result else { continue };
                if error.kind().leaves_outcome_unknown() {
                    return Err(error);
                }
                warn!(part, %error, "upgrade: {} has failed", conversion.task());
                failure = Some(error.kind());
            }
        }
        if failure.is_none() && !parts.is_empty() {
            info!(parts = parts.len(), "upgrade: finished {}", conversion.task());
        }
        Ok(failure)
    }

    async fn mark(&self) -> Result<Option<(InodeId, Mark)>> {
        let root = self.store.root;
        self.store.files.view(move |view| read_mark(view, root)).await
    }

    /// The mark is never ahead of the work, whatever happens to this machine.
    async fn put_mark(&self, hub: InodeId, mark: &Mark) -> Result<()> {
        make_durable(&self.store).await?;
        self.store.put_attribute(hub, MARK, mark).await?;
        make_durable(&self.store).await
    }
}

/// Waits until all changes of this node are in the log, also those that it has decided alone.
async fn make_durable(store: &Store) -> Result<()> {
    store.files.unlimited().meta().recorded().await
}
