use super::executor::{Executor, Step};
use super::key;
use super::record::{Counters, Maintenance, NextKeys, encode_map, map};
use super::transaction::Transaction;
use crate::kv::{Table, Write as _};
use hfcache_base::limits::NAME_MAX;
use hfcache_base::meta::{Change, Reply, Timestamp, Token, TokenUse};
use hfcache_base::{
    Allowed, ClusterMap, Feature, GossipKey, Kind, Node, NodeId, NodeState, Result, Rights, Secret,
};
use std::collections::BTreeMap;
use std::net::SocketAddr;

pub(crate) struct AddNode<'a> {
    pub name: &'a str,
    pub addr: SocketAddr,
    pub domain: &'a str,
    pub storage: bool,
    pub key: &'a [u8; 32],
    pub token: Option<&'a TokenUse>,
}

pub(crate) struct UpdateNode {
    pub addr: Option<SocketAddr>,
    pub capacity: Option<u64>,
    pub state: Option<NodeState>,
}

/// The join tokens.
pub(crate) struct Tokens<'t, 'a> {
    now: Timestamp,
    txn: &'t mut Transaction<'a>,
}

impl Tokens<'_, '_> {
    pub fn create_token(&mut self, token: &Token) -> Step {
        if token.id.is_empty() || token.id.len() > NAME_MAX {
            return Err(Kind::Invalid.into());
        }
        match self.txn.load::<Token>(Table::Token, token.id.as_bytes())? {
            None => self.txn.save(Table::Token, token.id.as_bytes(), token)?,
            // A retry. It may have admitted nodes since.
            Some(there) if there.secret_hash == token.secret_hash => {}
            Some(_) => return Err(Kind::Exists.into()),
        }
        Ok(Reply::Done)
    }

    pub fn create_limited_token(&mut self, token: &Token, rights: &Rights) -> Step {
        if !rights.are_consistent() {
            return Err(Kind::Invalid.into());
        }
        let reply = self.create_token(token)?;
        self.txn.save(Table::Single, &key::token_rights(&token.id), rights)?;
        Ok(reply)
    }

    pub fn revoke_token(&mut self, id: &str) -> Step {
        let mut token: Token = self.txn.load(Table::Token, id.as_bytes())?.ok_or(Kind::NotFound)?;
        token.revoked = true;
        self.txn.save(Table::Token, id.as_bytes(), &token)?;
        Ok(Reply::Done)
    }

    pub fn valid_token(&self, used: &TokenUse) -> Step<Token> {
        let token: Option<Token> = self.txn.load(Table::Token, used.id.as_bytes())?;
        let valid = token.filter(|token| {
            // Constant-time comparison, so that timing reveals nothing about the hash.
            let apart = token.secret_hash.iter().zip(&used.secret_hash).fold(0, |d, (a, b)| d | (a ^ b));
            apart == 0 && !token.revoked && token.uses > 0 && self.now < token.expires
        });
        valid.ok_or_else(|| Kind::Unauthorized.into())
    }

    pub fn token_rights(&self, id: &str) -> Result<Rights> {
        Ok(self.txn.load(Table::Single, &key::token_rights(id))?.unwrap_or_default())
    }
}

/// Changes the cluster map, and what else is recorded about its nodes.
pub(crate) struct MapEditor<'t, 'a> {
    now: Timestamp,
    txn: &'t mut Transaction<'a>,
    counters: &'t mut Counters,
    changes: &'t mut Vec<Change>,
}

impl<'a> MapEditor<'_, 'a> {
    fn tokens(&mut self) -> Tokens<'_, 'a> {
        Tokens { now: self.now, txn: self.txn }
    }

    pub fn add_node(&mut self, ask: &AddNode<'_>) -> Step {
        let mut map = map(&*self.txn)?;
        if let Some(node) = map.nodes.values().find(|n| n.key == *ask.key) {
            // A retry: the first reply may have been lost.
            return Ok(Reply::Node(Box::new(node.clone())));
        }
        let token = match ask.token {
            Some(used) => Some(self.tokens().valid_token(used)?),
            // The first node of a cluster needs no token.
            None if map.nodes.is_empty() => None,
            None => return Err(Kind::Unauthorized.into()),
        };
        let too_long = ask.name.len() > NAME_MAX || ask.domain.len() > NAME_MAX;
        if ask.name.is_empty() || too_long {
            return Err(Kind::Invalid.into());
        }
        let rights = match &token {
            Some(token) => self.tokens().token_rights(&token.id)?,
            None => Rights::default(),
        };
        if ask.storage && rights.allowed < Allowed::Store {
            return Err(Kind::NotPermitted.into());
        }
        if let Some(token) = token {
            let left = Token { uses: token.uses - 1, ..token };
            self.txn.save(Table::Token, left.id.as_bytes(), &left)?;
        }
        let id = NodeId(self.counters.next_node);
        self.counters.next_node += 1;
        let node = Node {
            id,
            key: *ask.key,
            name: ask.name.to_owned(),
            addr: ask.addr,
            domain: ask.domain.to_owned(),
            storage: ask.storage,
            capacity: 0,
            state: NodeState::Joined,
        };
        if map.has(Feature::MemberVersions) {
            // Otherwise the cluster version would fall. A node with an older program was refused before.
            map.versions.insert(id, map.version());
        }
        map.nodes.insert(id, node.clone());
        self.put_rights(id, &rights)?;
        self.put_map(map, node.takes_shards())?;
        Ok(Reply::Node(Box::new(node)))
    }

    fn put_rights(&mut self, node: NodeId, rights: &Rights) -> Result<()> {
        if *rights != Rights::default() {
            self.txn.save(Table::Single, &key::rights(node), rights)?;
        }
        Ok(())
    }

    pub fn set_rights(&mut self, id: NodeId, rights: &Rights) -> Step {
        let map = map(&*self.txn)?;
        let node = map.nodes.get(&id).ok_or(Kind::NotFound)?;
        if rights.allowed == Allowed::All && !map.trusts(id) {
            return Err(Kind::NotPermitted.into());
        }
        let stores = node.storage && rights.allowed < Allowed::Store;
        if !rights.are_consistent() || stores || map.is_last_trusted(id) && rights.allowed < Allowed::All {
            return Err(Kind::Invalid.into());
        }
        self.put_rights(id, rights)?;
        self.put_map(map, false)?;
        Ok(Reply::Done)
    }

    pub fn set_key(&mut self, id: NodeId, new: &[u8; 32], only: bool) -> Step {
        let mut map = map(&*self.txn)?;
        if map.members().iter().any(|member| member.id != id && member.key == *new) {
            return Err(Kind::Exists.into());
        }
        let node = map.nodes.get_mut(&id).ok_or(Kind::NotFound)?;
        if only {
            if node.key != *new && map.next_keys.get(&id) != Some(new) {
                return Err(Kind::NotPermitted.into());
            }
            node.key = *new;
            map.next_keys.remove(&id);
        } else {
            map.next_keys.insert(id, *new);
            self.outdate_gossip_key(&map)?;
        }
        self.txn.save(Table::Single, key::NEXT_KEYS, &NextKeys(map.next_keys.clone()))?;
        self.put_map(map, false)?;
        Ok(Reply::Done)
    }

    pub fn set_gossip_key(&mut self, key: Secret) -> Step {
        self.txn.save(Table::Single, key::GOSSIP_KEY, &GossipKey { key: Some(key), is_outdated: false })?;
        self.changes.push(Change::Map);
        Ok(Reply::Done)
    }

    /// Marks the gossip key as outdated, because somebody may know it who should not.
    fn outdate_gossip_key(&mut self, map: &ClusterMap) -> Result<()> {
        if !map.has(Feature::KeyRotation) {
            return Ok(());
        }
        self.txn.save(Table::Single, key::GOSSIP_KEY, &GossipKey { is_outdated: true, ..map.gossip_key })
    }

    pub fn update_node(&mut self, id: NodeId, ask: &UpdateNode) -> Step {
        let mut map = map(&*self.txn)?;
        let node = map.nodes.get_mut(&id).ok_or(Kind::NotFound)?;
        let before = node.clone();
        node.addr = ask.addr.unwrap_or(node.addr);
        node.capacity = ask.capacity.unwrap_or(node.capacity);
        node.state = ask.state.unwrap_or(node.state);
        let after = node.clone();
        if after != before {
            self.put_map(map, after.takes_shards() != before.takes_shards())?;
        }
        Ok(Reply::Node(Box::new(after)))
    }

    pub fn set_domain(&mut self, id: NodeId, domain: &str) -> Step {
        if domain.len() > NAME_MAX {
            return Err(Kind::Invalid.into());
        }
        let mut map = map(&*self.txn)?;
        let node = map.nodes.get_mut(&id).ok_or(Kind::NotFound)?;
        if node.domain != domain {
            domain.clone_into(&mut node.domain);
            self.put_map(map, false)?;
        }
        Ok(Reply::Done)
    }

    pub fn set_maintenance(&mut self, node: NodeId, until: Option<Timestamp>) -> Step {
        if !map(&*self.txn)?.nodes.contains_key(&node) {
            return Err(Kind::NotFound.into());
        }
        self.plan_absence(node, until)?;
        Ok(Reply::Done)
    }

    fn plan_absence(&mut self, node: NodeId, until: Option<Timestamp>) -> Result<()> {
        let before: Option<Maintenance> = self.txn.load(Table::Single, key::MAINTENANCE)?;
        let was_empty = before.is_none();
        let mut planned = before.unwrap_or_default();
        planned.0.remove(&node);
        planned.0.extend(until.map(|until| (node, until)));
        if !planned.0.is_empty() {
            self.txn.save(Table::Single, key::MAINTENANCE, &planned)
        } else if was_empty {
            Ok(())
        } else {
            self.txn.delete(Table::Single, key::MAINTENANCE)
        }
    }

    /// Stores a changed map under a new epoch.
    fn put_map(&mut self, mut map: ClusterMap, storage_changed: bool) -> Result<()> {
        if storage_changed {
            map.rebuild();
        } else {
            map.rebalance();
        }
        self.store_map(map)
    }

    fn store_map(&mut self, map: ClusterMap) -> Result<()> {
        self.txn.put(Table::Single, key::MAP, &encode_map(map))?;
        self.changes.push(Change::Map);
        Ok(())
    }

    pub fn update_versions(&mut self, supported: &BTreeMap<NodeId, u8>) -> Step {
        let mut map = map(&*self.txn)?;
        let before = map.versions.clone();
        let spreads = map.spreads();
        map.update_versions(supported)?;
        if map.spreads() != spreads {
            map.rebalance();
        }
        if map.versions != before {
            self.store_map(map)?;
        }
        Ok(Reply::Done)
    }
}

impl<'a> Executor<'a> {
    pub fn tokens(&mut self) -> Tokens<'_, 'a> {
        Tokens { now: self.now(), txn: self.txn }
    }

    pub fn map_editor(&mut self) -> MapEditor<'_, 'a> {
        MapEditor { now: self.now(), txn: self.txn, counters: &mut self.counters, changes: &mut self.changes }
    }

    pub fn remove_node(&mut self, id: NodeId) -> Step {
        let mut map = map(&*self.txn)?;
        let node = map.nodes.remove(&id).ok_or(Kind::NotFound)?;
        map.versions.remove(&id);
        if map.rights.contains_key(&id) {
            self.txn.delete(Table::Single, &key::rights(id))?;
        }
        if map.next_keys.remove(&id).is_some() {
            self.txn.save(Table::Single, key::NEXT_KEYS, &NextKeys(map.next_keys.clone()))?;
        }
        self.map_editor().outdate_gossip_key(&map)?;
        self.forget_sessions_of(id)?;
        self.map_editor().plan_absence(id, None)?;
        self.map_editor().put_map(map, node.takes_shards())?;
        Ok(Reply::Done)
    }
}
