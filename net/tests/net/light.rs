//! Connections of light members must not add to the work of a replica that is already overloaded.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use crate::cable::Cable;
use crate::harness::*;
use async_trait::async_trait;
use hfcache_base::limits::CONNECT_TIMEOUT;
use hfcache_base::seam::{Call, Health, Net, ServiceId};
use hfcache_base::{Epoch, Kind, Member, NodeId};
use hfcache_net::{Directory, Identity, MemberKey, Network};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// Knows one light member, some time after it was asked for it.
struct Lookup {
    member: Member,
    takes: Duration,
    asked: AtomicUsize,
    is_known: AtomicBool,
}

#[async_trait]
impl Directory for Lookup {
    fn known(&self, _: MemberKey) -> Option<Member> {
        self.is_known.load(Ordering::SeqCst).then_some(self.member)
    }

    async fn ask(&self, _: MemberKey) {
        self.asked.fetch_add(1, Ordering::SeqCst);
        sleep(self.takes).await;
        self.is_known.store(true, Ordering::SeqCst);
    }
}

fn look_up(on: &Network, other: &Network, takes: Duration) -> Arc<Lookup> {
    let lookup = Arc::new(Lookup { member: member(other), takes, asked: 0.into(), is_known: false.into() });
    on.set_directory(lookup.clone());
    lookup
}

async fn light(first: &Identity, number: u64) -> Arc<Network> {
    Network::start(identity_in(first, NodeId(NodeId::FIRST_LIGHT.0 + number)), config()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_member_neither_pings_its_home_nor_leaves_it_over_a_short_silence() {
    let home = cluster(1, true).await.remove(0);
    let idle = light(home.identity(), 0).await;
    let cable = Cable::to(home.listen()).await;
    idle.set_members(Epoch(1), vec![member_at(home.identity(), cable.at)]);
    look_up(&home, &idle, Duration::ZERO);
    let news = echo(&home);
    home.serve(ServiceId::Home, news.clone());
    call_again(&idle, home.me(), &shards(b"e")).await;
    // The pings for that call end.
    sleep(CONNECT_TIMEOUT).await;
    call_again(&idle, home.me(), &Call::new(ServiceId::Home, b"e".to_vec())).await;

    let waiting = idle.call(home.me(), Call::new(ServiceId::Home, b"h".to_vec()), LONG);
    let silence = async {
        until("the call is served", || async { news.running.load(Ordering::SeqCst) == 1 }).await;
        cable.cut.store(true, Ordering::SeqCst);
        // Replicas would have disconnected by then.
        sleep(Duration::from_secs(2)).await;
        assert_eq!(idle.health(home.me()), Health::Up);
        cable.cut.store(false, Ordering::SeqCst);
        call_again(&idle, home.me(), &shards(b"e")).await;
        assert_eq!(news.running.load(Ordering::SeqCst), 1);
    };
    tokio::select! {
        ended = waiting => panic!("the call has ended: {:?}", ended.err()),
        () = silence => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_connect_in_one_attempt_although_a_home_is_slow() {
    let first = Identity::new_cluster().unwrap();
    let reader = light(&first, 0).await;
    let source = light(&first, 1).await;
    look_up(&reader, &source, Duration::ZERO);
    let slow = look_up(&source, &reader, CONNECT_TIMEOUT * 3 / 2);
    echo(&source);

    let e = reader.call(source.me(), shards(b"e"), LONG).await.unwrap_err();
    assert_eq!(e.kind(), Kind::Unavailable, "the caller does not wait for that: {e}");
    until("they are connected", || async { reader.health(source.me()) == Health::Up }).await;
    assert_eq!(slow.asked.load(Ordering::SeqCst), 1);
    reader.call(source.me(), shards(b"e"), LONG).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_to_a_suspect_node_waits_for_it() {
    let holder = cluster(1, true).await.remove(0);
    let reader = light(holder.identity(), 0).await;
    let cable = Cable::to(holder.listen()).await;
    reader.set_members(Epoch(1), vec![member_at(holder.identity(), cable.at)]);
    look_up(&holder, &reader, Duration::ZERO);
    echo(&holder);
    call_again(&reader, holder.me(), &shards(b"e")).await;

    cable.cut.store(true, Ordering::SeqCst);
    let call = || reader.call(holder.me(), shards(b"e"), LONG);
    let later = async {
        until("it is suspect", || async { reader.health(holder.me()) == Health::Suspect }).await;
        cable.cut.store(false, Ordering::SeqCst);
        call().await
    };
    tokio::try_join!(call(), later).unwrap();
}
