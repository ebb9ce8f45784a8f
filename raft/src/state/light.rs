//! Light members. Each has a record of its own, so that they come and go without a change of the cluster map.

use super::executor::{Executor, Step};
use super::key;
use super::record::{self, damaged};
use crate::kv::{Read, Table, Write};
use hfcache_base::limits::NAME_MAX;
use hfcache_base::meta::{Change, Op, Reply, Token, TokenUse};
use hfcache_base::{Allowed, Kind, LightMember, Member, NodeId, Result, Rights};
use std::net::SocketAddr;

pub(crate) fn member<R: Read + ?Sized>(store: &R, id: NodeId) -> Result<Option<LightMember>> {
    record::get(store, Table::Light, &key::node(id))
}

pub(crate) fn with_key<R: Read + ?Sized>(store: &R, key: &[u8; 32]) -> Result<Option<LightMember>> {
    let id: Option<u64> = record::get(store, Table::LightKey, key)?;
    id.map_or(Ok(None), |id| member(store, NodeId(id)))
}

/// Whether the machine of a light member has joined again since.
pub(crate) fn is_replaced<R: Read + ?Sized>(store: &R, id: NodeId) -> Result<bool> {
    let Some(light) = member(store, id)? else { return Ok(false) };
    let (own, mut is_replaced) = (place_of(&light), false);
    record::scan_prefix(
        store,
        Table::LightPlace,
        &key::place(light.member.addr, &light.name),
        &mut |at, _| {
            is_replaced = at > own.as_slice();
            !is_replaced
        },
    )?;
    Ok(is_replaced)
}

/// Removes all light members, because the cluster is recovered without them. The next leader closes their
/// sessions.
pub(crate) fn remove_all(txn: &mut dyn Write) -> Result<()> {
    for table in [Table::Light, Table::LightKey, Table::LightPlace] {
        let mut keys = Vec::new();
        record::scan_prefix(&*txn, table, &[], &mut |at, _| {
            keys.push(at.to_vec());
            true
        })?;
        keys.iter().try_for_each(|at| txn.delete(table, at))?;
    }
    Ok(())
}

fn place_of(light: &LightMember) -> Vec<u8> {
    [key::place(light.member.addr, &light.name).as_slice(), &key::node(light.member.id)].concat()
}

fn is_plain(text: &str) -> bool {
    text.len() <= NAME_MAX && !text.contains('\0')
}

impl Executor<'_> {
    pub fn add_light(
        &mut self,
        name: &str,
        addr: SocketAddr,
        domain: &str,
        key: &[u8; 32],
        token: &TokenUse,
    ) -> Step {
        if let Some(light) = with_key(&*self.txn, key)? {
            // A retry: the first reply may have been lost.
            return Ok(Reply::Count(light.member.id.0));
        }
        let token = self.tokens().valid_token(token)?;
        if name.is_empty() || !is_plain(name) || !is_plain(domain) {
            return Err(Kind::Invalid.into());
        }
        let rights = self.tokens().token_rights(&token.id)?;
        let left = Token { uses: token.uses - 1, ..token };
        self.txn.save(Table::Token, left.id.as_bytes(), &left)?;
        let member = Member { id: NodeId(0), addr, key: *key };
        self.admit_light(LightMember { member, name: name.into(), domain: domain.into(), rights })
    }

    pub fn make_light(&mut self, id: NodeId) -> Step {
        let map = record::map(&*self.txn)?;
        let node = map.nodes.get(&id).ok_or(Kind::NotFound)?;
        if node.storage || map.is_last_trusted(id) || !is_plain(&node.name) {
            return Err(Kind::Invalid.into());
        }
        self.remove_node(id)?;
        let member = Member { id, addr: node.addr, key: node.key };
        let name = node.name.clone();
        let domain = node.domain.clone();
        self.admit_light(LightMember { member, name, domain, rights: map.rights_of(id) })
    }

    /// Gives it an id. A machine without a disk joins at each boot, so its earlier records go. The leader removes
    /// one that still has a session when that expires.
    fn admit_light(&mut self, mut light: LightMember) -> Step {
        for at in self.txn.keys(Table::LightPlace, &key::place(light.member.addr, &light.name))? {
            let id = at.last_chunk().map(|id| NodeId(u64::from_be_bytes(*id)));
            let earlier = id.map_or(Ok(None), |id| member(&*self.txn, id))?;
            let earlier = earlier.ok_or_else(|| damaged("place of a light member"))?;
            if self.txn.sessions_of(earlier.member.id)?.is_empty() {
                self.remove_light(&earlier)?;
            }
        }
        light.member.id = NodeId(NodeId::FIRST_LIGHT.0 + self.counters.next_node);
        self.counters.next_node += 1;
        light.rights.allowed = light.rights.allowed.min(Allowed::Mount);
        self.put_light(&light)?;
        Ok(Reply::Count(light.member.id.0))
    }

    /// Executes an operation for members on a light one.
    pub fn change_light(&mut self, id: NodeId, op: &Op) -> Step {
        let before = member(&*self.txn, id)?.ok_or(Kind::NotFound)?;
        let mut after = before.clone();
        match op {
            Op::RemoveNode(_) => {
                self.remove_light(&before)?;
                return Ok(Reply::Done);
            }
            Op::UpdateNode { addr: Some(addr), capacity: None, state: None, .. } => after.member.addr = *addr,
            Op::SetDomain { domain, .. } if is_plain(domain) => after.domain.clone_from(domain),
            Op::SetRights {
                rights: rights @ Rights { allowed: Allowed::Read | Allowed::Mount, .. }, ..
            } => {
                after.rights = *rights;
            }
            _ => return Err(Kind::Invalid.into()),
        }
        self.txn.delete(Table::LightPlace, &place_of(&before))?;
        self.put_light(&after)?;
        self.changed(Change::Light(id));
        Ok(Reply::Done)
    }

    fn put_light(&mut self, light: &LightMember) -> Result<()> {
        self.txn.save(Table::Light, &key::node(light.member.id), light)?;
        self.txn.save(Table::LightKey, &light.member.key, &light.member.id.0)?;
        self.txn.put(Table::LightPlace, &place_of(light), &[])
    }

    fn remove_light(&mut self, light: &LightMember) -> Result<()> {
        let Member { id, key, .. } = light.member;
        self.txn.delete(Table::Light, &key::node(id))?;
        self.txn.delete(Table::LightKey, &key)?;
        self.txn.delete(Table::LightPlace, &place_of(light))?;
        self.changed(Change::Light(id));
        self.forget_sessions_of(id)
    }
}
