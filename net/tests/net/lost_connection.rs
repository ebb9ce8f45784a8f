//! What happens when the connection to a peer is cut, and when it is restored.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use crate::cable::Cable;
use crate::harness::*;
use hfcache_base::seam::{Health, Net};
use hfcache_base::{Epoch, Kind, NodeId};
use hfcache_net::{NetConfig, Network};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::net::UdpSocket;

/// n1 reaches n2 only through the cable.
async fn pair() -> (Arc<Network>, Arc<Network>, Cable) {
    let ids = identities(2);
    let (two, cable) = loop {
        // The port of n2 must be known before it starts, because it advertises the cable.
        let probe = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let two_at = probe.local_addr().unwrap();
        drop(probe);
        let cable = Cable::to(two_at).await;
        let config_two = NetConfig { listen: two_at, advertise: Some(cable.at), ..config() };
        match Network::start(ids[1].clone(), config_two).await {
            Ok(two) => break (two, cable),
            // Another test took the port or the next one in the meantime.
            Err(e) if matches!(e.kind(), Kind::Busy | Kind::Invalid) => {}
            Err(e) => panic!("{e}"),
        }
    };
    let one = Network::start(ids[0].clone(), config()).await.unwrap();
    one.set_members(Epoch(1), vec![member(&one), member_at(two.identity(), cable.at)]);
    admit(&two, &one);
    (one, two, cable)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_fail_when_the_cable_is_cut_and_go_on_when_it_is_back() {
    let (one, two, cable) = pair().await;
    let echo = echo(&two);
    let mut large = shards(b"h");
    large.body = vec![pattern(1 << 20)];
    let running: Vec<_> = [shards(b"h"), large]
        .into_iter()
        .map(|call| {
            let one = one.clone();
            tokio::spawn(async move { one.call(NodeId(2), call, LONG).await })
        })
        .collect();
    until("both calls are served", || async { echo.running.load(Ordering::SeqCst) == 2 }).await;
    cable.cut.store(true, Ordering::SeqCst);
    until("the peer is suspect", || async { one.health(NodeId(2)) == Health::Suspect }).await;
    // New calls, and those in progress, end long before their deadline.
    let e = one.call(NodeId(2), shards(b"e"), LONG).await.unwrap_err();
    assert_eq!(e.kind(), Kind::Unavailable, "{e}");
    for call in running {
        let e = call.await.unwrap().unwrap_err();
        assert_eq!(e.kind(), Kind::Unavailable, "{e}");
    }
    until("the other side drops them too", || async { echo.dropped.load(Ordering::SeqCst) == 2 }).await;
    cable.cut.store(false, Ordering::SeqCst);
    until("the peer is up", || async { one.health(NodeId(2)) == Health::Up }).await;
    let mut call = shards(b"e");
    call.body = vec![pattern(1 << 20)];
    let answer = call_again(&one, NodeId(2), &call).await;
    assert!(answer.body == call.body[0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_process_is_noticed_by_its_tcp_connections() {
    let (one, two, cable) = pair().await;
    let echo = echo(&two);
    until("the lifeline is there", || async { cable.tcp.load(Ordering::SeqCst) > 0 }).await;
    let running = {
        let one = one.clone();
        tokio::spawn(async move { one.call(NodeId(2), shards(b"h"), LONG).await })
    };
    until("the call is served", || async { echo.running.load(Ordering::SeqCst) == 1 }).await;
    // The kernel closes the TCP connections of a killed process, while its UDP port just goes silent.
    cable.cut.store(true, Ordering::SeqCst);
    cable.tcp_broken.send_replace(true);
    let began = std::time::Instant::now();
    let e = running.await.unwrap().unwrap_err();
    eprintln!("noticed after {:?}", began.elapsed());
    assert_eq!(e.kind(), Kind::Unavailable, "{e}");
    until("the peer is suspect", || async { one.health(NodeId(2)) == Health::Suspect }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_peer_delays_nobody_else() {
    let (one, two, cable) = pair().await;
    echo(&one);
    echo(&two);
    one.call(NodeId(2), shards(b"e"), LONG).await.unwrap();
    cable.cut.store(true, Ordering::SeqCst);
    let hung: Vec<_> = (0..200)
        .map(|_| {
            let one = one.clone();
            tokio::spawn(async move { one.call(NodeId(2), shards(b"e"), LONG).await })
        })
        .collect();
    // Meanwhile, calls to a healthy member work.
    while one.health(NodeId(2)) == Health::Up {
        one.call(NodeId(1), shards(b"e"), LONG).await.unwrap();
        tokio::task::yield_now().await;
    }
    for call in hung {
        call.await.unwrap().unwrap_err();
    }
}
