//! What the node of a session may do, see [`Rights`]. A node cannot be trusted to check this itself, so it is
//! part of applying a command, also for what the node has decided in directories delegated to it.
//!
//! A node that is limited to some users says for whom it acts, and could lie. So what counts is whether any
//! of its users could do this. Their groups are unknown, so they may be in all groups except that of root.

use super::executor::{Executor, Step};
use super::key;
use super::record::{Inode, map};
use super::session::owner_of;
use super::transaction::Transaction;
use crate::kv::Table;
use hfcache_base::access::{READ, SEARCH, WRITE};
use hfcache_base::meta::{FileKind, NewNode, Op, SetAttr, Subject, XATTR_CAPABILITY, XattrSpace};
use hfcache_base::{Allowed, InodeId, Kind, NodeId, Result, Rights, SessionId, UserRange, acl};

const STICKY: u32 = 0o1000;
const SET_ID: u32 = 0o6000;

/// Whether the member `me` may propose this in its session.
fn permit(rights: &Rights, me: NodeId, op: &Op) -> Result<(), Kind> {
    let needed = match op {
        Op::UpdateNode { id: node, .. }
        | Op::RemoveNode(node)
        | Op::MakeLight(node)
        | Op::SetMaintenance { node, .. }
        | Op::SetDomain { node, .. }
        | Op::SetKey { node, .. }
            if *node == me =>
        {
            Allowed::Read
        }
        _ => op.describe().needs,
    };
    match needed {
        _ if rights.allowed >= needed => Ok(()),
        Allowed::Mount => Err(Kind::ReadOnly),
        _ => Err(Kind::NotPermitted),
    }
}

fn require(may: bool, otherwise: Kind) -> Step<()> {
    if may { Ok(()) } else { Err(otherwise.into()) }
}

/// Checks a command against the rights of the node that has proposed it. It only reads.
pub(crate) struct RightsCheck<'t, 'a> {
    txn: &'t Transaction<'a>,
    session: SessionId,
}

impl RightsCheck<'_, '_> {
    /// Fails if the node of this session may not do this. The leader checks what is proposed without a
    /// session.
    pub fn check_rights(&self, op: &Op) -> Step<()> {
        let Some(node) = owner_of(self.txn, self.session)? else { return Ok(()) };
        let rights = if node.is_light() {
            Some(super::light::member(self.txn, node)?.ok_or(Kind::Fenced)?.rights)
        } else {
            self.txn.load::<Rights>(Table::Single, &key::rights(node))?
        };
        let Some(rights) = rights else { return Ok(()) };
        if let Op::RemoveNode(old) = op
            && self.replaces(node, *old)?
        {
            return Ok(());
        }
        if matches!(op, Op::Journal(journal) if journal.session == self.session) {
            // Each decision is checked.
            return Ok(());
        }
        permit(&rights, node, op)?;
        rights.users.map_or(Ok(()), |users| self.check_users(users, op))
    }

    /// Whether a node is a former membership of `me`: a machine that has lost its disk, or has none, joins as
    /// a new node, and removes the old one.
    fn replaces(&self, me: NodeId, old: NodeId) -> Result<bool> {
        let map = map(self.txn)?;
        let Some(now) = map.nodes.get(&me) else { return Ok(false) };
        let Some(before) = map.nodes.get(&old) else { return Ok(false) };
        let is_same = old < me && before.name == now.name && before.addr == now.addr;
        let is_no_gain = map.rights_of(old).allowed <= map.rights_of(me).allowed;
        Ok(is_same && is_no_gain && self.txn.sessions_of(old)?.is_empty())
    }

    fn check_users(&self, users: UserRange, op: &Op) -> Step<()> {
        let is_one = |uid: u32| require(users.contains(uid), Kind::NotPermitted);
        match op {
            Op::Create { parent, uid, node, .. } => {
                let is_device =
                    matches!(node, NewNode::Special(FileKind::BlockDevice | FileKind::CharDevice, _));
                require(!is_device, Kind::NotPermitted)?;
                is_one(*uid)?;
                self.may_change_names(users, *parent)
            }
            Op::CreateDelegated { parent, uid, .. } | Op::CreateNameless { parent, uid, .. } => {
                is_one(*uid)?;
                self.may_change_names(users, *parent)
            }
            Op::Link { parent, .. } => self.may_change_names(users, *parent),
            Op::Unlink { parent, name, .. } | Op::Rmdir { parent, name } => {
                self.may_remove(users, *parent, name)
            }
            Op::Rename { parent, name, new_parent, new_name, uid, .. } => {
                is_one(*uid)?;
                self.may_remove(users, *parent, name)?;
                self.may_remove(users, *new_parent, new_name)
            }
            Op::SetAttr { ino, set } => self.may_set(users, *ino, set),
            Op::Commit { ino, .. } | Op::Append { ino, .. } => self.may(users, *ino, WRITE),
            Op::CommitWithAttr { ino, set, .. } => {
                self.may(users, *ino, WRITE)?;
                self.may_set(users, *ino, set)
            }
            Op::Clone { from, to, .. } => {
                self.may(users, *from, READ)?;
                self.may(users, *to, WRITE)
            }
            Op::SetPresence { inodes, .. } => inodes.iter().try_for_each(|ino| self.owns(users, *ino)),
            Op::DropUnchanged(files) => files.iter().try_for_each(|(ino, _)| self.owns(users, *ino)),
            Op::MoveContent { from, to } => [from, to].into_iter().try_for_each(|ino| self.owns(users, *ino)),
            // They create files of root.
            Op::Fill { .. } | Op::MakeLinks(_) => Err(Kind::NotPermitted.into()),
            // The kernel removes capabilities for everybody who writes to a file.
            Op::RemoveXattr { ino, name } if name == XATTR_CAPABILITY => self.may(users, *ino, WRITE),
            Op::SetXattr { ino, name, .. } | Op::RemoveXattr { ino, name } => match XattrSpace::of(name)? {
                XattrSpace::User => self.may(users, *ino, WRITE),
                XattrSpace::Access | XattrSpace::Default => self.owns(users, *ino),
                XattrSpace::Trusted | XattrSpace::Security => Err(Kind::NotPermitted.into()),
            },
            Op::Restore { id, parent, .. } => {
                self.owns(users, id.ino)?;
                self.may_change_names(users, *parent)
            }
            Op::EmptyTrash(ids) => ids.iter().try_for_each(|id| self.owns(users, id.ino)),
            Op::ReserveQuota { subject, dir } => {
                if let Subject::User(uid) = subject {
                    is_one(*uid)?;
                }
                self.may_change_names(users, *dir)
            }
            // These change no file, or only when it was read.
            _ => Ok(()),
        }
    }

    /// An inode that does not exist is reported by the command itself.
    fn owns(&self, users: UserRange, ino: InodeId) -> Step<()> {
        let inode = self.txn.inode(ino)?;
        require(inode.is_none_or(|inode| users.contains(inode.attr.uid)), Kind::NotPermitted)
    }

    fn may(&self, users: UserRange, ino: InodeId, want: u32) -> Step<()> {
        let Some(inode) = self.txn.inode(ino)? else { return Ok(()) };
        require(self.could(users, &inode, want)?, Kind::AccessDenied)
    }

    /// Whether one of these users could have all of these permissions.
    fn could(&self, users: UserRange, inode: &Inode, want: u32) -> Result<bool> {
        let attr = &inode.attr;
        // Owners can change the mode.
        if users.contains(attr.uid) || attr.mode & want == want {
            return Ok(true);
        }
        // With an ACL, these bits are the most that it allows anybody.
        let is_in_group = attr.gid != 0 || self.txn.xattr(inode, acl::ACCESS)?.is_some();
        Ok(is_in_group && attr.mode >> 3 & want == want)
    }

    fn may_change_names(&self, users: UserRange, dir: InodeId) -> Step<()> {
        self.may(users, dir, WRITE | SEARCH)
    }

    /// Whether a name may be removed or replaced.
    fn may_remove(&self, users: UserRange, dir: InodeId, name: &[u8]) -> Step<()> {
        self.may_change_names(users, dir)?;
        let is_sticky = |dir: &Inode| dir.attr.mode & STICKY != 0 && !users.contains(dir.attr.uid);
        if self.txn.inode(dir)?.is_some_and(|dir| is_sticky(&dir))
            && let Some(ino) = self.txn.load::<InodeId>(Table::Dentry, &key::dentry(dir, name))?
        {
            self.owns(users, ino)?;
        }
        Ok(())
    }

    fn may_set(&self, users: UserRange, ino: InodeId, set: &SetAttr) -> Step<()> {
        let Some(inode) = self.txn.inode(ino)? else { return Ok(()) };
        let attr = &inode.attr;
        // For everyone who writes to a file, the kernel clears its set-id bits.
        let only_clears =
            set.mode.is_none_or(|mode| mode | SET_ID == attr.mode | SET_ID && mode & !attr.mode == 0);
        if !only_clears || set.uid.is_some() || set.gid.is_some() {
            require(
                users.contains(attr.uid) && set.uid.is_none_or(|uid| users.contains(uid)),
                Kind::NotPermitted,
            )?;
        }
        require(self.could(users, &inode, WRITE)?, Kind::AccessDenied)
    }
}

impl<'a> Executor<'a> {
    pub fn rights(&self) -> RightsCheck<'_, 'a> {
        RightsCheck { txn: self.txn, session: self.session }
    }
}
