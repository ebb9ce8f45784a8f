//! Whether an open inode still has a name. Programs may use a file after its last name was removed, so the
//! namespace must keep the inode for every node that has it open.

use parking_lot::Mutex;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Link {
    #[default]
    Named,
    /// This node is removing a name. If that was the last one, the namespace keeps the inode for this node.
    Removing,
    /// No name is left, and the namespace may delete the inode.
    Unlinked,
    /// No name is left, and the namespace keeps the inode until this node releases it.
    Held,
}

#[derive(Default)]
pub(crate) struct LinkState(Mutex<Link>);

impl LinkState {
    pub(crate) fn is_unlinked(&self) -> bool {
        matches!(*self.0.lock(), Link::Unlinked | Link::Held)
    }

    /// Records that this node is about to remove a name of the file, and asks the namespace to keep the
    /// inode.
    pub(crate) fn removing_name(&self) {
        let mut link = self.0.lock();
        *link = match *link {
            Link::Named | Link::Removing => Link::Removing,
            Link::Unlinked | Link::Held => Link::Held,
        };
    }

    /// Records that the file's last name is gone.
    pub(crate) fn unlinked(&self) {
        let mut link = self.0.lock();
        *link = match *link {
            Link::Named | Link::Unlinked => Link::Unlinked,
            Link::Removing | Link::Held => Link::Held,
        };
    }

    /// Records that the file has a name, so the namespace need not keep it for this node.
    pub(crate) fn named(&self) {
        *self.0.lock() = Link::Named;
    }

    /// The inode is to be kept for this node. Returns whether the namespace has to be told.
    pub(crate) fn hold(&self) -> bool {
        let mut link = self.0.lock();
        let tell = *link == Link::Unlinked;
        if tell {
            *link = Link::Held;
        }
        tell
    }

    /// The inode is not kept for this node any more. Returns whether it was.
    pub(crate) fn release_hold(&self) -> bool {
        let mut link = self.0.lock();
        let (next, held) = match *link {
            Link::Removing => (Link::Named, true),
            Link::Held => (Link::Unlinked, true),
            other => (other, false),
        };
        *link = next;
        held
    }
}
