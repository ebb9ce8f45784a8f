//! Several users send parts to one repository of a managed cache, each under a quota of their own.

use super::{Desk, REPO, SHARD_SENT, XORB, XORB_SENT, recorded};
use hfcache_base::access::User;
use hfcache_base::meta::{Limit, Op, SetAttr, Subject};
use hfcache_cache::{AccountNames, ClusterCache};
use hfcache_endpoint::{Hub, HubOptions};
use hfcache_gateway::ManagedWriter;
use hfcache_layout::ManagedSettings;
use hfcache_sim::mini::{FastClock, ROOT, World};
use serde_json::json;
use std::sync::Arc;

const ALICE: u32 = 1001;
/// His quota is smaller than a xorb.
const BOB: u32 = 1002;
const LAB: u32 = 100;

struct Lab;

impl AccountNames for Lab {
    fn user_name(&self, _: u32) -> Option<String> {
        None
    }

    fn group(&self, name: &str) -> Option<u32> {
        (name == "acme").then_some(LAB)
    }
}

impl Desk {
    pub(super) async fn of_lab() -> Self {
        let world = World::empty();
        let node = world.node();
        let dir = node.mkdir(ROOT, "hub").await.expect("make the cache");
        let set = SetAttr { uid: Some(0), mode: Some(0o755), ..SetAttr::default() };
        node.setattr(dir, set).await.expect("give the cache to root");
        let cache = ClusterCache::new(&node.files, ROOT);
        let writer = ManagedWriter::new(&cache, Arc::new(Lab));
        writer.put_settings(&ManagedSettings::default()).await.expect("manage the cache");
        let limit = Limit { bytes: Some(100), inodes: None };
        node.meta.apply(Op::SetQuota { subject: Subject::User(BOB), limit }).expect("set a quota");
        let options =
            HubOptions { accounts: Arc::new(Lab), ..HubOptions::new(Arc::new(FastClock::default())) };
        let desk =
            Self { node, hub: Hub::new(&cache, options), user: Some(User { uid: ALICE, gids: vec![LAB] }) };
        desk.create().await;
        desk
    }

    /// Returns the status, and whether a xorb was new.
    async fn send_part(&mut self, uid: u32, path: &str, content: &str) -> (u16, bool) {
        self.user = Some(User { uid, gids: vec![LAB] });
        let token = self.must("GET", &format!("{REPO}/xet-write-token/main"), json!({})).await;
        let url = format!("{}{path}", token["casUrl"].as_str().expect("an address"));
        let (status, answer) = self.ask("POST", &url, recorded(content)).await;
        (status, answer["was_inserted"] == true)
    }

    /// Sends a xorb under a wrong name. That gives 400 if the user may send more, and else 403.
    async fn send_more(&mut self, uid: u32) -> u16 {
        self.send_part(uid, &format!("/v1/xorbs/default/{}", "5".repeat(64)), XORB_SENT).await.0
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_count_and_go_for_the_user_who_has_sent_them() {
    let mut desk = Desk::of_lab().await;
    assert_eq!(desk.send_part(BOB, XORB, XORB_SENT).await, (200, true));
    assert_eq!(desk.send_more(BOB).await, 403);
    assert_eq!(desk.send_part(ALICE, XORB, XORB_SENT).await, (200, true), "his part is gone");
    assert_eq!(desk.send_more(BOB).await, 400, "her part does not count for him");

    // Both now need the same part, and he is refused in both ways.
    assert_eq!(desk.send_part(BOB, XORB, XORB_SENT).await, (200, false));
    assert_eq!((desk.send_more(BOB).await, desk.send_more(BOB).await), (403, 400));
    assert_eq!(desk.send_part(BOB, "/v1/shards", SHARD_SENT).await.0, 403);
    assert_eq!(desk.send_part(ALICE, "/v1/shards", SHARD_SENT).await.0, 200);
}
