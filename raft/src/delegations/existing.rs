//! Asks for existing directories in which this node changes much.

use super::Delegations;
use super::own::OwnDelegations;
use crate::state::StateView;
use hfcache_base::limits::{DELEGATE_MAX, DIRECTORIES_MAX, RECALL_OPEN_TIMEOUT};
use hfcache_base::meta::{FileKind, Op};
use hfcache_base::seam::{MetaView, MonotonicTime};
use hfcache_base::{InodeId, Result};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How many changes below a directory, within what time, make it worth asking for its delegation.
const BUSY: (u32, Duration) = (8, Duration::from_secs(1));
/// If the next change is beside such a directory, and no later than this, the node asks for all around it.
const SIBLING_WINDOW: Duration = Duration::from_secs(10);
/// Most directories to ask for at a time.
const ASK_MAX: usize = DIRECTORIES_MAX / 4;
/// The directories in one that has more are only asked for after changes in so many of them. Otherwise, one
/// upload would take all repositories of a cache, or all snapshots of one, away from other nodes.
const WIDTH_MAX: u32 = 16;
/// A directory that another node needed is not asked for again for this long. Doubles each time, up to the
/// maximum.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(64);
/// Most directories to remember for each of these rules.
const NOTES_MAX: usize = 4_096;

/// The parent of a directory, except the root: nobody asks for everything.
fn above(view: &dyn MetaView, dir: InodeId) -> Option<InodeId> {
    view.parent(dir).ok().filter(|parent| *parent != InodeId::ROOT)
}

/// The last one first. None if there are more than `most`.
fn subdirectories(view: &dyn MetaView, dir: InodeId, most: u32) -> Result<Vec<InodeId>> {
    // Without any, only its entry and `.` refer to it.
    if dir == InodeId::ROOT || !(1..=most).contains(&view.attr(dir)?.nlink.saturating_sub(2)) {
        return Ok(Vec::new());
    }
    let rows = view.readdir(dir, 0, DELEGATE_MAX)?.into_iter().rev().map(|row| row.attr);
    Ok(rows.filter(|attr| attr.kind == FileKind::Directory).map(|attr| attr.ino).collect())
}

impl OwnDelegations {
    /// Records that another node needs this directory, and gives it back.
    pub(super) fn recalled(&mut self, dir: InodeId, now: MonotonicTime) {
        self.allowances.recalled(dir, now);
        self.give_back(dir);
        if self.needed_elsewhere.len() < NOTES_MAX {
            let (times, at) = self.needed_elsewhere.entry(dir).or_default();
            *times += 1;
            *at = now;
        }
    }

    /// Whether another node has needed this directory so recently that it is left alone.
    fn is_needed_elsewhere(&self, dir: InodeId, now: MonotonicTime) -> bool {
        let needed = self.needed_elsewhere.get(&dir);
        needed.is_some_and(|(times, at)| now.since(*at) < BACKOFF_MIN * (1 << (*times).min(7)))
    }

    /// Records a change in a directory. Returns the lowest directory around it in which there were many
    /// recently.
    fn busy_around(&mut self, dir: InodeId, view: &dyn MetaView, now: MonotonicTime) -> Option<InodeId> {
        let mut at = dir;
        loop {
            let (count, since) = self.busy.entry(at).or_insert((0, now));
            if now.since(*since) >= BUSY.1 {
                *count = 0;
                *since = now;
            }
            *count += 1;
            if *count >= BUSY.0 {
                return Some(at);
            }
            let parent = above(view, at)?;
            self.visit(parent, at, now);
            at = parent;
        }
    }

    /// Records a change in or below `child`.
    fn visit(&mut self, parent: InodeId, child: InodeId, now: MonotonicTime) {
        let (children, since) = self.visited.entry(parent).or_insert_with(|| (BTreeSet::new(), now));
        if now.since(*since) >= SIBLING_WINDOW {
            children.clear();
            *since = now;
        }
        if children.len() < WIDTH_MAX as usize {
            children.insert(child);
        }
    }

    /// Whether a program seems to go through all directories in this one.
    fn is_walked(&self, dir: InodeId) -> bool {
        self.visited.get(&dir).is_some_and(|(children, _)| children.len() >= WIDTH_MAX as usize)
    }
}

impl Delegations {
    /// Counts this node's changes in these directories through the log. Asks for the directories where it
    /// changes much, with all that is below them: whoever unpacks or deletes a tree changes little in each
    /// directory.
    pub(super) fn record_changes(self: &Arc<Self>, dirs: &BTreeSet<InodeId>) {
        if !self.enabled.load(Ordering::Relaxed) {
            return;
        }
        let now = self.clock.now();
        let mut own = self.own.lock();
        let view = StateView::new(self.host.state());
        if own.busy.len() > NOTES_MAX {
            own.busy.retain(|_, (_, since)| now.since(*since) < BUSY.1);
        }
        if own.visited.len() > NOTES_MAX {
            own.visited.retain(|_, (_, since)| now.since(*since) < BUSY.1);
        }
        for dir in dirs {
            if let Some(held) = own.held.get_mut(dir) {
                held.changed = now;
                continue;
            }
            // Then this node does not need those around it either.
            if own.is_needed_elsewhere(*dir, now) {
                continue;
            }
            let Some(busy) = own.busy_around(*dir, &view, now).filter(|_| !own.asking) else { continue };
            own.busy.remove(&busy);
            if let Some(parent) = above(&view, busy) {
                own.busy.insert(parent, (BUSY.0 - 1, now.after(SIBLING_WINDOW)));
            }
            own.asking = true;
            let this = self.clone();
            tokio::spawn(async move {
                if let Err(e) = this.ask(busy).await {
                    tracing::debug!(dir = %busy, error = %e, "cannot get a directory");
                }
                this.own.lock().asking = false;
            });
        }
    }

    /// A directory and those below it, in the order in which programs visit them.
    async fn tree(&self, top: InodeId) -> Result<Vec<InodeId>> {
        let mut found = Vec::new();
        let mut open = vec![top];
        let is_walked = self.own.lock().is_walked(top);
        while let Some(dir) = open.pop().filter(|_| found.len() < ASK_MAX) {
            found.push(dir);
            let most = if dir == top && is_walked { u32::MAX } else { WIDTH_MAX };
            open.extend(self.host.read(|state| subdirectories(&StateView::new(state), dir, most)).await?);
        }
        Ok(found)
    }

    /// Asks for a directory and all below it.
    async fn ask(&self, top: InodeId) -> Result<()> {
        let mut dirs = self.tree(top).await?;
        let now = self.clock.now();
        {
            let mut own = self.own.lock();
            own.needed_elsewhere.retain(|_, (_, at)| now.since(*at) < BACKOFF_MAX);
            dirs.retain(|dir| !own.held.contains_key(dir) && !own.is_needed_elsewhere(*dir, now));
        }
        for part in dirs.chunks(DELEGATE_MAX) {
            self.proposer.commit(Op::DelegateDirectories(part.to_vec())).await?;
            // Even commands whose callers have given up can still change these directories.
            self.proposer.drain().await?;
            let mut own = self.own.lock();
            own.open_elsewhere = (self.clock.now().after(RECALL_OPEN_TIMEOUT), own.created);
            for dir in part {
                own.held.entry(*dir).and_modify(|held| held.is_ready = true);
            }
        }
        Ok(())
    }
}
