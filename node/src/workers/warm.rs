//! Fulfils the standing orders for this node.

use super::{Next, Worker};
use crate::running::RunningNode;
use crate::running::orders::{KeptStatus, Order};
use crate::running::read_ahead::{add, walk, warm};
use hfcache_base::meta::{Attr, Subject, Usage};
use hfcache_base::seam::{Chunks, LocalKey, MetaView, MonotonicTime};
use hfcache_base::{InodeId, Result};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A light member has to ask for the usage of a directory.
const LIGHT_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Files can change, and copies can get lost, without any effect on the usage of their directory.
const WALK_INTERVAL: Duration = Duration::from_secs(600);
/// The pause after a change or a failure, as a multiple of the time that the last walk took.
const RESTS: u32 = 10;

/// How a directory was at its last walk.
struct Walked {
    usage: Usage,
    ended: MonotonicTime,
    took: Duration,
    is_complete: bool,
}

pub struct KeepWarm {
    node: Arc<RunningNode>,
    walked: BTreeMap<InodeId, Walked>,
}

impl Worker for KeepWarm {
    const NAME: &str = "keep-warm";

    fn hurry(&mut self) {
        self.walked.clear();
    }

    async fn step(&mut self) -> Result<Next> {
        let own = |view: &dyn MetaView| {
            let own = Order::all(view)?.into_iter().filter(|order| order.is_for(&self.node.config.name));
            Ok(own
                .filter_map(|order| Some((order.dir, view.usage(Subject::Tree(order.dir)).ok()?)))
                .collect())
        };
        let dirs: Vec<(InodeId, Usage)> = self.node.meta.read_known(own).await?;
        let every = if self.node.metadata.is_light() && !dirs.is_empty() {
            LIGHT_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        };
        self.walked.retain(|dir, _| dirs.iter().any(|(other, _)| other == dir));
        self.node.kept.lock().retain(|kept| self.walked.contains_key(&InodeId(kept.directory)));
        for (dir, usage) in dirs {
            let is_due = self.walked.get(&dir).is_none_or(|last| {
                let rest = last.took * RESTS;
                let has_work = last.usage != usage || !last.is_complete;
                self.node.clock.now().since(last.ended)
                    >= if has_work { rest } else { rest.max(WALK_INTERVAL) }
            });
            if is_due {
                let (took, kept) = self.keep(dir).await;
                self.report(dir, |info| info.error = kept.as_ref().err().map(ToString::to_string));
                // A cache that is too small is not tried again and again.
                let took = if kept.is_ok() { took } else { took.max(POLL_INTERVAL) };
                self.walked.insert(
                    dir,
                    Walked { usage, ended: self.node.clock.now(), took, is_complete: kept.is_ok() },
                );
            }
        }
        Ok(Next::Every(every))
    }
}

impl KeepWarm {
    pub const fn new(node: Arc<RunningNode>) -> Self {
        Self { node, walked: BTreeMap::new() }
    }

    /// Fetches the files below a directory that have no local copy. Also returns how long it took to find
    /// them.
    async fn keep(&self, dir: InodeId) -> (Duration, Result<()>) {
        let RunningNode { meta, net, store, clock, .. } = self.node.as_ref();
        let began = clock.now();
        let mut missing = Vec::new();
        let mut bytes = 0;
        let mut of = 0;
        let look = |&Attr { ino, size, .. }: &Attr| {
            let content = meta.read_stale().content(ino);
            of += size;
            if content.is_ok_and(|(attr, content)| {
                !content.extents.is_empty() && !store.has_copy(LocalKey::of(&attr, &content))
            }) {
                add(&mut missing, ino, size)
            } else {
                bytes += size;
            }
        };
        let walked = walk(meta.as_ref(), dir, look).await;
        let took = clock.now().since(began);
        self.report(dir, |info| {
            info.bytes = bytes;
            info.of = of;
        });
        let done = |bytes| self.report(dir, |info| info.bytes += bytes);
        (took, walked.and(warm(net.as_ref(), net.me(), &missing, &done).await))
    }

    fn report(&self, dir: InodeId, change: impl FnOnce(&mut KeptStatus)) {
        let mut all = self.node.kept.lock();
        let at = all.iter().position(|kept| kept.directory == dir.0).unwrap_or(all.len());
        if at == all.len() {
            all.push(KeptStatus { directory: dir.0, ..KeptStatus::default() });
        }
        change(&mut all[at]);
    }
}
