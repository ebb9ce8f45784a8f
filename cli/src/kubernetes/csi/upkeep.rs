//! Keeps pins and mounts in line with the records, whatever has failed in between.

use super::mounts;
use super::volumes::Volumes;
use crate::kubernetes::local::blocking;
use anyhow::Result;
use hfcache_fuse::kernel::{mount_point, mountinfo};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::{debug, info, warn};

const INTERVAL: Duration = Duration::from_secs(10);
/// How often to look at all repositories, for the pins of an earlier machine with this name.
const ALL_PINS_INTERVAL: Duration = Duration::from_secs(3_600);

pub async fn run(volumes: Arc<Volumes>) {
    let mut all_pinned: Option<Instant> = None;
    loop {
        volumes.fetches.forget_old();
        let mending = volumes.clone();
        if let Err(e) = blocking(move || repair_mounts(&mending)).await {
            warn!(error = format!("{e:#}"), "check the volumes");
        }
        let outdated = std::mem::take(&mut *volumes.outdated.lock());
        let is_due = all_pinned.is_none_or(|time| time.elapsed() > ALL_PINS_INTERVAL);
        for only in outdated.iter().map(Some).chain(is_due.then_some(None)) {
            match volumes.pin(only).await {
                Ok(true) if only.is_none() => all_pinned = Some(Instant::now()),
                Ok(_) => {}
                Err(e) => debug!(error = format!("{e:#}"), "update the pins of pods"),
            }
        }
        let _in_time = tokio::time::timeout(INTERVAL, volumes.has_outdated.notified()).await;
    }
}

/// Forgets the volumes of pods that are gone. If the node has made a new mount, mounts the others again, so
/// that their containers work when they restart.
fn repair_mounts(volumes: &Volumes) -> Result<()> {
    let mount = volumes.node.mount().ok();
    let mounted = mountinfo::mounts()?;
    for record in volumes.records.all()? {
        let target = &record.asked.target;
        let pod = &record.asked.pod;
        let is_gone = target.parent().is_some_and(|dir| dir.try_exists().is_ok_and(|exists| !exists));
        let old = mounted.iter().rfind(|old| old.point == *target && old.kind == mount_point::TYPE);
        let newer = mount.as_ref().filter(|mount| old.is_some_and(|old| old.device != mount.device));
        let Some(_turn) = (is_gone || newer.is_some()).then(|| volumes.turn(target).ok()).flatten() else {
            continue;
        };
        let mended = match newer {
            _ if volumes.records.get(target).is_none() => continue,
            Some(mount) => (mount.open(&record.path, usize::MAX, false).map_err(Into::into))
                .and_then(|dir| mounts::bind(&dir, &volumes.records.place(target), &record))
                .inspect(|()| info!(%pod, "mounted a volume again; its containers have to restart")),
            None => volumes.take_away(target),
        };
        if let Err(e) = mended {
            warn!(%pod, error = format!("{e:#}"), "mend a volume");
        }
    }
    Ok(())
}
