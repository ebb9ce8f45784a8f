//! Calls between real nodes on loopback.

use crate::harness::*;
use bytes::Bytes;
use hfcache_base::limits::{CALL_BODY_MAX, CALL_HEAD_MAX};
use hfcache_base::seam::{Call, Health, Net, ServiceId};
use hfcache_base::{Epoch, Kind, NodeId};
use hfcache_net::{NetConfig, Network};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_call_each_other_and_know_who_calls() {
    let nodes = cluster(3, true).await;
    let echoes: Vec<_> = nodes.iter().map(|n| echo(n)).collect();
    for from in &nodes {
        for (to, echo) in nodes.iter().zip(&echoes) {
            let mut call = shards(b"echo");
            call.body = vec![Bytes::from_static(b"one "), Bytes::from_static(b"body")];
            let answer = from.call(to.me(), call, LONG).await.unwrap();
            assert_eq!((&answer.head[..], &answer.body[..]), (&b"echo"[..], &b"one body"[..]));
            assert_eq!(*echo.last_from.lock(), Some(from.me()));
        }
    }
    all_up(&nodes).await;
    assert_eq!(nodes[0].health(NodeId(9)), Health::Unknown);
    for node in &nodes {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_lasts_as_long_as_it_is_needed() {
    let nodes = cluster(2, true).await;
    echo(&nodes[1]);
    nodes[0].call(NodeId(2), shards(b"e"), LONG).await.unwrap();
    assert_eq!(nodes[0].connected(), [NodeId(2)]);
    until("it is closed", || async { nodes[0].connected().is_empty() }).await;
    assert_eq!(nodes[0].health(NodeId(2)), Health::Up);
    nodes[0].call(NodeId(2), shards(b"e"), LONG).await.unwrap();
    until("it is closed again", || async { nodes[0].connected().is_empty() }).await;
    // Now only gossip can tell.
    nodes[1].shutdown().await;
    until("the peer is suspect", || async { nodes[0].health(NodeId(2)) == Health::Suspect }).await;
    assert!(nodes[0].call(NodeId(2), shards(b"e"), LONG).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_keep_their_kind_and_say_where() {
    let nodes = cluster(2, true).await;
    echo(&nodes[1]);
    let call = |head: &[u8]| nodes[0].call(NodeId(2), shards(head), LONG);
    let e = call(b"f").await.unwrap_err();
    assert_eq!(e.kind(), Kind::NoSpace);
    assert_eq!(e.to_string(), "call Shards of n2: put shard: disk of the service");
    assert_eq!(call(b"p").await.unwrap_err().kind(), Kind::Unavailable);
    let e = nodes[0].call(NodeId(2), Call::new(ServiceId::Raft, vec![]), LONG).await.unwrap_err();
    assert_eq!(e.kind(), Kind::Unavailable);
    let e = nodes[0].call(NodeId(7), shards(b"e"), LONG).await.unwrap_err();
    assert_eq!(e.kind(), Kind::Unavailable);
    // None of this affected the connection.
    call(b"e").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_that_is_given_up_is_dropped_at_the_other_side() {
    let nodes = cluster(2, true).await;
    let served = echo(&nodes[1]);
    // Small calls use QUIC, large ones the bulk transport.
    for body in [0, 1 << 20] {
        let mut call = shards(b"h");
        call.body = vec![pattern(body)];
        let running = || served.running.load(Ordering::SeqCst);
        let dropped = || served.dropped.load(Ordering::SeqCst);
        let before = dropped();
        // On a busy machine, a call may reach its deadline before it has arrived.
        until("the handler is dropped by deadline", || async {
            let hang = nodes[0].call(NodeId(2), call.clone(), Duration::from_millis(300));
            assert_eq!(hang.await.unwrap_err().kind(), Kind::TimedOut);
            dropped() > before
        })
        .await;
        until("no handler is left", || async { running() == 0 }).await;
        let net = nodes[0].clone();
        // Its deadline must not end it first.
        let hang = tokio::spawn(async move { net.call(NodeId(2), call, 2 * LONG).await });
        until("the handler runs", || async { running() > 0 }).await;
        hang.abort();
        until("the handler is dropped by cancelling", || async { running() == 0 }).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_too_large_is_refused_before_it_is_sent() {
    let nodes = cluster(2, true).await;
    echo(&nodes[1]);
    let e = nodes[0].call(NodeId(2), shards(&vec![b'e'; CALL_HEAD_MAX + 1]), LONG).await.unwrap_err();
    assert_eq!(e.kind(), Kind::TooLarge);
    let mut call = shards(b"e");
    call.body = vec![Bytes::from(vec![0; CALL_BODY_MAX]), Bytes::from_static(b"x")];
    assert_eq!(nodes[0].call(NodeId(2), call, LONG).await.unwrap_err().kind(), Kind::TooLarge);
    // A head that spans many records.
    for bulk_answer in [false, true] {
        let mut call = shards(&pattern(3 << 20));
        call.head = [&b"e"[..], &pattern(3 << 20)].concat().into();
        call.bulk_answer = bulk_answer;
        let answer = nodes[0].call(NodeId(2), call.clone(), LONG).await.unwrap();
        assert_eq!(answer.head, call.head);
    }
}

#[tokio::test]
async fn large_bodies_go_both_ways_on_both_lanes() {
    for (bulk, lane, other) in [(true, "bulk", "quic"), (false, "quic", "bulk")] {
        let counts = Counts::default();
        let _counting = metrics::set_default_local_recorder(&counts);
        let nodes = cluster(2, bulk).await;
        echo(&nodes[1]);
        let whole = pattern(16 << 20);
        let mut call = shards(b"e");
        // In pieces of different sizes.
        call.body = vec![whole.slice(..7), whole.slice(7..5_000_000), Bytes::new(), whole.slice(5_000_000..)];
        let answer = nodes[0].call(NodeId(2), call, LONG).await.unwrap();
        assert!(answer.body == whole, "bulk {bulk}");
        let lens = [0, 1, 65_536, 262_144, 262_145, 3_000_000];
        for len in lens {
            let mut call = shards(&[&b"g"[..], &(len as u32).to_le_bytes()].concat());
            call.bulk_answer = true;
            let answer = nodes[0].call(NodeId(2), call, LONG).await.unwrap();
            assert!(answer.body == pattern(len), "bulk {bulk}, {len} bytes");
        }
        let sent = |lane: &str| counts.get(&format!("hfcache_sent_bytes_total{{{lane}}}"));
        let received = |lane: &str| counts.get(&format!("hfcache_received_bytes_total{{{lane}}}"));
        let all = 2 * whole.len() + lens.iter().sum::<usize>();
        assert_eq!((sent(lane), received(lane)), (all as u64, all as u64), "bulk {bulk}");
        assert_eq!((sent(other), received(other)), (0, 0), "bulk {bulk}");
    }
}

/// The echo is in the buffer in which it has arrived.
#[tokio::test]
async fn replies_that_are_encrypted_in_place_arrive_whole() {
    let nodes = cluster(2, true).await;
    echo(&nodes[1]);
    for len in [1, 262_143, 262_144, 262_145, 3_000_000] {
        let call = Call { body: vec![pattern(len)], bulk_answer: true, ..shards(b"e") };
        let answer = nodes[0].call(NodeId(2), call, LONG).await.unwrap();
        assert!(answer.body == pattern(len), "{len} bytes");
    }
}

#[tokio::test]
async fn bodies_take_quic_where_tcp_does_not_get_through() {
    let counts = Counts::default();
    let _counting = metrics::set_default_local_recorder(&counts);
    let ids = identities(2);
    let caller = Network::start(ids[0].clone(), config()).await.unwrap();
    // Without a bulk transport, TCP connections to it are refused.
    let served = Network::start(ids[1].clone(), NetConfig { bulk: false, ..config() }).await.unwrap();
    let nodes = [caller, served];
    introduce(&nodes);
    echo(&nodes[1]);
    let mut call = shards(b"e");
    call.body = vec![pattern(16 << 20)];
    let answer = nodes[0].call(NodeId(2), call.clone(), LONG).await.unwrap();
    assert!(answer.body == call.body[0]);
    assert!(counts.get("hfcache_bulk_fallbacks_total") > 0);
    assert!(counts.get("hfcache_bulk_blocked_total") > 0);
}

#[tokio::test]
async fn large_heads_take_turns_on_both_lanes() {
    let counts = Counts::default();
    let _counting = metrics::set_default_local_recorder(&counts);
    let nodes = cluster(2, true).await;
    let echo = Arc::new(Echo::default());
    nodes[1].serve(ServiceId::Meta, echo.clone());
    let call = |head: Vec<u8>| {
        let net = nodes[0].clone();
        tokio::spawn(async move { net.call(NodeId(2), Call::new(ServiceId::Meta, head), LONG * 6).await })
    };
    call(b"e".to_vec()).await.unwrap().unwrap();
    // More than the bulk transport takes. Four fit into the share of a member.
    let held: Vec<_> = (0..16).map(|_| call(vec![b'h'; 4 << 20])).collect();
    let running = || echo.running.load(Ordering::SeqCst);
    let is_full = || running() > 4 || running() == 4 && counts.get("hfcache_deferred_calls_total") > 0;
    until("there is no more room", || async { is_full() }).await;
    call(b"e".to_vec()).await.unwrap().unwrap();
    assert_eq!(running(), 4);
    // One that has to wait is served in the end.
    let late = call(vec![b'e'; 4 << 20]);
    held.iter().for_each(|call| call.abort());
    assert_eq!(late.await.unwrap().unwrap().head.len(), 4 << 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_calls_run_at_once() {
    let nodes = cluster(2, true).await;
    echo(&nodes[1]);
    let calls = (0..300usize).map(|n| {
        let net = nodes[0].clone();
        tokio::spawn(async move {
            let mut call = shards(&[&b"e"[..], &n.to_le_bytes()].concat());
            call.body = vec![pattern(if n.is_multiple_of(10) { 200_000 + n } else { n })];
            let answer = net.call(NodeId(2), call.clone(), LONG).await.unwrap();
            assert!(answer.head == call.head && answer.body == call.body[0]);
        })
    });
    for call in calls.collect::<Vec<_>>() {
        call.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_peer_fails_calls_at_once_and_is_found_again() {
    let ids = identities(2);
    let one = Network::start(ids[0].clone(), config()).await.unwrap();
    let two = Network::start(ids[1].clone(), config()).await.unwrap();
    let at = two.listen();
    one.set_members(Epoch(1), vec![member(&one), member(&two)]);
    admit(&two, &one);
    echo(&two);
    one.call(NodeId(2), shards(b"e"), LONG).await.unwrap();
    drop(two);
    until("the peer is suspect", || async { one.health(NodeId(2)) == Health::Suspect }).await;
    let e = one.call(NodeId(2), shards(b"e"), LONG).await.unwrap_err();
    assert_eq!(e.kind(), Kind::Unavailable);
    // It restarts at the same address; the ports may take a moment to become free.
    let back = loop {
        let config = NetConfig { listen: at, run: 2, ..config() };
        match Network::start(ids[1].clone(), config).await {
            Ok(back) => break back,
            Err(e) => assert_eq!(e.kind(), Kind::Busy),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    echo(&back);
    admit(&back, &one);
    call_again(&one, NodeId(2), &shards(b"e")).await;
    until("the peer is up", || async { one.health(NodeId(2)) == Health::Up }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_is_cut_off() {
    let nodes = cluster(3, true).await;
    echo(&nodes[0]);
    nodes[1].call(NodeId(1), shards(b"e"), LONG).await.unwrap();
    let left = [nodes[0].clone(), nodes[2].clone()];
    nodes[0].set_members(Epoch(2), members(&left));
    until("its calls fail", || async { nodes[1].call(NodeId(1), shards(b"e"), LONG).await.is_err() }).await;
    assert_eq!(nodes[0].health(NodeId(2)), Health::Unknown);
    nodes[2].call(NodeId(1), shards(b"e"), LONG).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_port_in_use_is_named() {
    let ids = identities(2);
    let one = Network::start(ids[0].clone(), config()).await.unwrap();
    // Its own port, and those for which gossip would use a taken port.
    for port in [one.listen().port(), one.listen().port() + 1, one.listen().port() - 1] {
        let listen = std::net::SocketAddr::new(one.listen().ip(), port);
        let started = Network::start(ids[1].clone(), NetConfig { listen, ..config() }).await;
        let Err(e) = started else { panic!("two nodes on {listen}") };
        assert_eq!(e.kind(), Kind::Busy, "{e}");
        let output = e.to_string();
        assert!(output.contains("in use") && output.contains(&one.listen().ip().to_string()), "{output}");
    }
    for (listen, kind) in [("0.0.0.0:0", Kind::Invalid), ("127.0.0.1:65535", Kind::Invalid)] {
        let config = NetConfig { listen: listen.parse().unwrap(), ..config() };
        let Err(e) = Network::start(ids[1].clone(), config).await else { panic!("a node on {listen}") };
        assert_eq!(e.kind(), kind, "{e}");
    }
}

/// This once ended in a deadlock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_can_be_asked_while_calls_wait_for_a_new_connection() {
    let nodes = cluster(2, true).await;
    all_up(&nodes).await;
    nodes[1].shutdown().await;
    let node = nodes[0].clone();
    let asking = std::thread::spawn(move || while node.health(NodeId(2)) == Health::Up {});
    while !asking.is_finished() {
        let calls = (0..100).map(|_| nodes[0].call(NodeId(2), shards(b"e"), Duration::from_millis(1)));
        assert!(futures::future::join_all(calls).await.iter().all(Result::is_err));
    }
}
