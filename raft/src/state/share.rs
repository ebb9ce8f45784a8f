//! Shared trees. The policy of a directory applies to everything below it, up to a nearer one. It is looked
//! up on the path to the root whenever an entry is created, moved or changed, so moving a directory does not
//! require visiting its contents.

use super::executor::{Executor, Step};
use super::key;
use super::record::{self, Inode, Shares};
use super::transaction::Transaction;
use crate::kv::{Read, Table};
use hfcache_base::limits::SHARES_MAX;
use hfcache_base::meta::{Reply, Share};
use hfcache_base::{InodeId, Kind, Result};
use std::collections::BTreeMap;

fn shares<R: Read + ?Sized>(store: &R) -> Result<BTreeMap<InodeId, Share>> {
    let shares: Option<Shares> = record::get(store, Table::Single, key::SHARES)?;
    Ok(shares.unwrap_or_default().0)
}

/// The policy for entries of a directory.
fn share_over<R: Read + ?Sized>(store: &R, dir: InodeId) -> Result<Option<Share>> {
    let shares = shares(store)?;
    if shares.is_empty() {
        return Ok(None);
    }
    let mut at = dir;
    loop {
        if let Some(share) = shares.get(&at) {
            return Ok(Some(*share));
        }
        let inode: Option<Inode> = record::get(store, Table::Inode, &key::inode(at))?;
        // With several hard links, the directory that counts may be gone.
        let Some(inode) = inode else { return Ok(None) };
        if at == InodeId::ROOT {
            return Ok(None);
        }
        at = inode.home;
    }
}

/// The policy for an inode.
pub(crate) fn share_of<R: Read + ?Sized, I>(store: &R, inode: &Inode<I>) -> Result<Option<Share>> {
    share_over(store, inode.directory())
}

/// The policies of shared trees.
pub(crate) struct SharedTrees<'t, 'a> {
    txn: &'t mut Transaction<'a>,
}

impl SharedTrees<'_, '_> {
    pub fn shares(&self) -> Result<BTreeMap<InodeId, Share>> {
        shares(&*self.txn)
    }

    fn put_shares(&mut self, shares: BTreeMap<InodeId, Share>) -> Result<()> {
        self.txn.save(Table::Single, key::SHARES, &Shares(shares))
    }

    /// The policy for entries of a directory.
    pub fn share_over(&self, dir: InodeId) -> Result<Option<Share>> {
        share_over(&*self.txn, dir)
    }

    /// Copies the policy of a directory to the one that replaces it, unless there are too many already.
    pub fn pass_share(&mut self, from: InodeId, to: InodeId) -> Result<()> {
        let mut shares = self.shares()?;
        if let Some(share) = shares.get(&from).copied()
            && shares.len() < SHARES_MAX
        {
            shares.insert(to, share);
            self.put_shares(shares)?;
        }
        Ok(())
    }

    pub fn forget_share(&mut self, dir: InodeId) -> Result<()> {
        let mut shares = self.shares()?;
        if shares.remove(&dir).is_some() {
            self.put_shares(shares)?;
        }
        Ok(())
    }
}

impl<'a> Executor<'a> {
    pub fn shared_trees(&mut self) -> SharedTrees<'_, 'a> {
        SharedTrees { txn: self.txn }
    }

    /// Applies a policy to an inode, including its ACL.
    pub fn open(&mut self, inode: &mut Inode, share: Share) -> Result<()> {
        if share.open(&mut inode.attr) {
            self.xattrs().chmod_acl(inode)?;
        }
        Ok(())
    }

    pub fn set_share(&mut self, dir: InodeId, share: Option<Share>) -> Step {
        let inode = self.directory(dir)?;
        let mut shares = self.shared_trees().shares()?;
        let Some(share) = share else {
            if shares.remove(&dir).is_none() {
                return Err(Kind::NoData.into());
            }
            self.shared_trees().put_shares(shares)?;
            return Ok(Reply::Attr(inode.attr));
        };
        if share.group == Some(u32::MAX) {
            return Err(Kind::Invalid.into());
        }
        shares.insert(dir, share);
        if shares.len() > SHARES_MAX {
            return Err(Kind::NoSpace.into());
        }
        self.shared_trees().put_shares(shares)?;
        let mut now = inode.clone();
        self.open(&mut now, share)?;
        if now != inode {
            self.edit(dir, |inode| *inode = now)?;
        }
        Ok(Reply::Attr(self.txn.known_inode(dir)?.attr))
    }
}
