//! What the inode numbers of views stand for. They are recorded, because the kernel keeps them across
//! restarts.

use super::rules::{has_saved_files, has_snapshots, is_bookkeeping};
use hfcache_base::handover::Topic;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::views::{CacheView, LockId};
use hfcache_base::{HandoverLog, InodeId, Result, versioned};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// Most nodes for all users of a machine. What is forgotten gets a new number when its path is used again.
const NODES_MAX: usize = 1 << 16;

/// The owner of the nodes in `hub/.by-name`. No user has this number.
pub(super) const NOBODY: u32 = u32::MAX;

/// Names from the top of a view.
pub(super) type Path = Vec<Vec<u8>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Backing {
    /// A directory or ref of the cache.
    Published(InodeId),
    /// A directory that the user has made, and that is stored among their assets.
    Private(InodeId),
    /// A directory that a client has made for its bookkeeping.
    Scratch,
}

impl Backing {
    pub(super) const fn ino(self) -> Option<InodeId> {
        match self {
            Self::Published(ino) | Self::Private(ino) => Some(ino),
            Self::Scratch => None,
        }
    }
}

/// A directory or ref in a view. Its backing never changes: the kernel has checked the way to that inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Node {
    /// Whose view it is, by the ids of this machine.
    pub(super) owner: u32,
    /// The lock file of the view. In a record, it is part of the path.
    #[serde(skip)]
    pub(super) lock: Option<LockId>,
    pub(super) path: Path,
    pub(super) backing: Backing,
    /// The published snapshot that it is, or is in.
    pub(super) snapshot: Option<InodeId>,
}

/// Tells a path in the view of a lock file from that in another view. No name begins with a slash.
pub(super) fn path_with_lock(lock: Option<LockId>, path: &[Vec<u8>]) -> Path {
    lock.map(|lock| format!("/{lock}").into_bytes()).into_iter().chain(path.iter().cloned()).collect()
}

/// The reverse of [`path_with_lock`].
pub(super) fn split_lock(path: &[Vec<u8>]) -> (Option<LockId>, Path) {
    let lock = || LockId::parse(str::from_utf8(path.first()?.strip_prefix(b"/")?).ok()?);
    let lock = lock();
    (lock, path[usize::from(lock.is_some())..].to_vec())
}

impl Node {
    pub(super) const fn view(&self) -> CacheView {
        CacheView { owner: self.owner, lock: self.lock }
    }

    pub(super) fn path_of(&self, name: &[u8]) -> Path {
        self.path.iter().cloned().chain([name.to_vec()]).collect()
    }

    /// Whether the cluster stores all that the owner adds to this directory.
    pub(super) const fn stores_all(&self) -> bool {
        self.snapshot.is_some() || matches!(self.backing, Backing::Private(_))
    }

    /// Whether the cluster stores anything that the owner adds to this directory.
    pub(super) fn stores_any(&self) -> bool {
        self.stores_all() || has_saved_files(&self.path)
    }

    /// Whether the cluster stores what the owner adds under this name. Anything else is scratch.
    pub(super) fn stores(&self, name: &[u8]) -> bool {
        self.stores_all() || !is_bookkeeping(&self.path, name)
    }

    /// A published directory or ref in this one.
    pub(super) fn published_child(&self, name: &[u8], ino: InodeId) -> Self {
        let snapshot = self.snapshot.or(has_snapshots(&self.path).then_some(ino));
        Self { path: self.path_of(name), backing: Backing::Published(ino), snapshot, ..*self }
    }
}

#[derive(Serialize, Deserialize)]
struct NodeRecord {
    id: InodeId,
    node: Node,
}

versioned!(10: NodeRecord);

/// How the kernel uses a ref.
#[derive(Default)]
pub(super) struct RefUse {
    /// Whether each handle reads through the page cache.
    pub(super) handles: BTreeMap<u64, bool>,
    /// The version of the cached pages.
    pub(super) version: Option<u64>,
    pub(super) is_written: bool,
}

struct Slot {
    node: Arc<Node>,
    /// The user for whom the node counts: everybody can look into the views of others.
    user: u32,
    used: u64,
    ref_use: RefUse,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Numbered {
    pub(super) id: InodeId,
    pub(super) is_new: bool,
    /// The numbers that had to give way.
    pub(super) forgotten: Vec<InodeId>,
}

pub(super) struct Nodes {
    slots: HashMap<InodeId, Slot>,
    /// The numbers in the views, by stored inode and view.
    ids: BTreeMap<(InodeId, CacheView), InodeId>,
    next: u64,
    uses: u64,
    handover: Arc<HandoverLog>,
}

/// Where a process starts to count, so that it repeats no number that the kernel has from an earlier one.
pub(super) const fn first_number(now: Timestamp) -> u64 {
    now.0.unsigned_abs() / 1_000
}

impl Nodes {
    pub(super) fn new(handover: Arc<HandoverLog>, now: Timestamp) -> Result<Self> {
        let noted = handover.all::<NodeRecord>(Topic::ViewNode)?;
        let next = InodeId::FIRST_UNSTORED.0 + first_number(now);
        let mut nodes = Self { slots: HashMap::new(), ids: BTreeMap::new(), next, uses: 0, handover };
        for (_, NodeRecord { id, node }) in noted {
            let (lock, path) = split_lock(&node.path);
            nodes.insert(id, node.owner, Node { lock, path, ..node });
        }
        Ok(nodes)
    }

    pub(super) fn get(&mut self, id: InodeId) -> Option<Arc<Node>> {
        let slot = self.slots.get_mut(&id)?;
        self.uses += 1;
        slot.used = self.uses;
        Some(Arc::clone(&slot.node))
    }

    /// The numbers of a stored inode in all views.
    pub(super) fn aliases(&self, ino: InodeId) -> Vec<InodeId> {
        let from = self.ids.range((ino, CacheView { owner: 0, lock: None })..);
        from.take_while(|((of, _), _)| *of == ino).map(|(_, id)| *id).collect()
    }

    /// Whether a stored inode has been found in the view of this owner.
    pub(super) fn has(&self, ino: InodeId, owner: u32) -> bool {
        self.ids.contains_key(&(ino, CacheView { owner, lock: None }))
    }

    /// The number of what a user has found.
    pub(super) fn number(&mut self, user: u32, node: Node) -> Numbered {
        self.uses += 1;
        if let Some(id) = node.backing.ino().and_then(|ino| self.ids.get(&(ino, node.view()))).copied()
            && let Some(slot) = self.slots.get_mut(&id).filter(|slot| slot.node.backing == node.backing)
        {
            slot.used = self.uses;
            if user == node.owner {
                slot.user = user;
            } else if node.owner == NOBODY && user != slot.user {
                // Neither of them may make the other one lose it.
                slot.user = NOBODY;
            }
            if *slot.node != node {
                // It was renamed.
                slot.node = Arc::new(node.clone());
                self.record(id, node);
            }
            return Numbered { id, is_new: false, forgotten: Vec::new() };
        }
        let forgotten = if self.slots.len() >= NODES_MAX { self.make_space() } else { Vec::new() };
        let id = InodeId(self.next);
        self.record(id, node.clone());
        self.insert(id, user, node);
        Numbered { id, is_new: true, forgotten }
    }

    pub(super) fn ref_use(&mut self, id: InodeId) -> Option<&mut RefUse> {
        self.slots.get_mut(&id).map(|slot| &mut slot.ref_use)
    }

    fn record(&self, id: InodeId, node: Node) {
        let node = Node { path: path_with_lock(node.lock, &node.path), ..node };
        self.handover.put(Topic::ViewNode, &id.0.to_be_bytes(), &NodeRecord { id, node });
    }

    fn insert(&mut self, id: InodeId, user: u32, node: Node) {
        self.next = self.next.max(id.0 + 1);
        if let Some(replaced) = node.backing.ino().and_then(|ino| self.ids.insert((ino, node.view()), id)) {
            self.forget(replaced);
        }
        self.slots
            .insert(id, Slot { node: Arc::new(node), user, used: self.uses, ref_use: RefUse::default() });
    }

    fn forget(&mut self, id: InodeId) -> Option<Slot> {
        self.handover.remove(Topic::ViewNode, &id.0.to_be_bytes());
        self.slots.remove(&id)
    }

    /// Forgets the older half of the user who has the most, except open refs and the directories above those of
    /// others, through which their links lead. Returns these numbers.
    fn make_space(&mut self) -> Vec<InodeId> {
        let mut by_user = BTreeMap::<u32, Vec<(u64, InodeId)>>::new();
        for (id, slot) in self.slots.iter().filter(|(_, slot)| slot.ref_use.handles.is_empty()) {
            by_user.entry(slot.user).or_default().push((slot.used, *id));
        }
        let (user, mut most) = by_user.into_iter().max_by_key(|(_, own)| own.len()).unwrap_or_default();
        let others = self.slots.values().filter(|slot| slot.user != user).map(|slot| &slot.node);
        let above: BTreeSet<_> = others
            .flat_map(|node| (0..node.path.len()).map(|depth| (node.view(), &node.path[..depth])))
            .collect();
        most.retain(|(_, id)| !above.contains(&(self.slots[id].node.view(), &self.slots[id].node.path[..])));
        most.sort_unstable();
        let older: Vec<InodeId> = most[..most.len().div_ceil(2)].iter().map(|(_, id)| *id).collect();
        for id in &older {
            if let Some(Slot { node, .. }) = self.forget(*id)
                && let Some(ino) = node.backing.ino()
            {
                self.ids.remove(&(ino, node.view()));
            }
        }
        older
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_who_looks_at_everything_only_loses_their_own_numbers() {
        let mut nodes = Nodes::new(HandoverLog::unread(), Timestamp(0)).unwrap();
        let node = |ino| Node {
            owner: 1,
            lock: None,
            path: Vec::new(),
            backing: Backing::Published(InodeId(ino)),
            snapshot: None,
        };
        let of_owner = nodes.number(1, node(2)).id;
        let of_visitor = nodes.number(2, node(3)).id;
        let mut forgotten = Vec::new();
        for ino in 0..NODES_MAX as u64 {
            forgotten.extend(nodes.number(2, node(ino + 4)).forgotten);
        }
        assert!(nodes.slots.len() <= NODES_MAX && nodes.ids.len() == nodes.slots.len());
        assert_eq!(nodes.number(1, node(2)), Numbered { id: of_owner, is_new: false, forgotten: Vec::new() });
        assert!(forgotten.contains(&of_visitor) && forgotten.len() + nodes.slots.len() == NODES_MAX + 2);
        assert_eq!(nodes.get(of_visitor), None);
    }

    #[test]
    fn the_way_to_the_directory_of_another_user_stays() {
        let mut nodes = Nodes::new(HandoverLog::unread(), Timestamp(0)).unwrap();
        let node = |ino, path: &str| Node {
            owner: NOBODY,
            lock: None,
            path: path.split('/').map(Vec::from).collect(),
            backing: Backing::Published(InodeId(ino)),
            snapshot: None,
        };
        let [above, beside] = [node(2, "a"), node(3, "b")].map(|node| nodes.number(2, node).id);
        let own = nodes.number(1, node(4, "a/own")).id;
        for ino in 0..NODES_MAX as u64 {
            nodes.number(2, node(ino + 5, "many"));
        }
        assert_eq!([above, own, beside].map(|id| nodes.get(id).is_some()), [true, true, false]);
    }
}
