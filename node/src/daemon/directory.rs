//! Tells the network which light members there are.

use crate::running::metadata::Metadata;
use async_trait::async_trait;
use hfcache_base::limits::CONNECT_TIMEOUT;
use hfcache_base::seam::{Clock, Meta, MetaView, MonotonicTime};
use hfcache_base::{Member, Result};
use hfcache_net::{Directory, MemberKey};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long a light member believes what it was told about another one.
const MEMBER_TTL: Duration = Duration::from_secs(600);

pub struct LightMembers {
    meta: Weak<dyn Meta>,
    clock: Arc<dyn Clock>,
    /// What the serving replica has said since when; `None` on a replica, which knows all.
    learned: Option<Mutex<(MonotonicTime, BTreeMap<MemberKey, Member>)>>,
}

fn find(view: &dyn MetaView, member_key: MemberKey) -> Result<Option<Member>> {
    let light = match member_key {
        MemberKey::Id(id) => view.light_member(id)?,
        MemberKey::Key(key) => view.light_member_with_key(&key)?,
    };
    Ok(light.map(|light| light.member))
}

impl LightMembers {
    pub fn new(metadata: &Metadata, clock: Arc<dyn Clock>) -> Arc<Self> {
        let learned = metadata.is_light().then(Mutex::default);
        Arc::new(Self { meta: Arc::downgrade(&metadata.meta()), clock, learned })
    }
}

#[async_trait]
impl Directory for LightMembers {
    fn known(&self, key: MemberKey) -> Option<Member> {
        let Some(learned) = &self.learned else {
            return find(self.meta.upgrade()?.read_stale().as_ref(), key).ok()?;
        };
        let (since, members) = &*learned.lock();
        members.get(&key).copied().filter(|_| self.clock.now().since(*since) < MEMBER_TTL)
    }

    async fn ask(&self, key: MemberKey) {
        let Some(meta) = self.meta.upgrade() else { return };
        let Some(learned) = &self.learned else {
            let _no_quorum = meta.read_point(CONNECT_TIMEOUT).await;
            return;
        };
        if let Ok(Some(member)) = meta.read_known(|view| find(view, key)).await {
            let now = self.clock.now();
            let mut learned = learned.lock();
            if learned.1.is_empty() || now.since(learned.0) >= MEMBER_TTL {
                *learned = (now, BTreeMap::new());
            }
            learned.1.extend([(MemberKey::Id(member.id), member), (MemberKey::Key(member.key), member)]);
        }
    }
}
