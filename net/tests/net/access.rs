//! Access control: joins, unknown nodes, other clusters, and random bytes on every port.

#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use crate::harness::*;
use hfcache_base::seam::{Health, Net};
use hfcache_base::{Epoch, Kind, Member, NodeId};
use hfcache_net::{Identity, NetConfig, Network, NodeKey, Seed, request_join};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

async fn first() -> Arc<Network> {
    Network::start(Identity::new_cluster().unwrap(), config()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_joins_with_a_token_and_takes_part() {
    let one = first().await;
    let register = register(&one);
    let key = NodeKey::generate().unwrap();
    let identity = join(&register.token, &key).await.unwrap();
    assert_eq!((identity.node(), identity.cluster()), (NodeId(2), one.identity().cluster()));
    // A retry with the same key is the same node.
    assert_eq!(join(&register.token, &key).await.unwrap().node(), NodeId(2));
    assert_eq!(join(&register.token, &NodeKey::generate().unwrap()).await.unwrap().node(), NodeId(3));
    let two = Network::start(identity, config()).await.unwrap();
    one.set_members(Epoch(2), vec![member(&one), member(&two)]);
    two.set_members(Epoch(0), vec![member(&one)]);
    echo(&one);
    two.call(NodeId(1), shards(b"e"), LONG).await.unwrap();
    // Admitted nodes can admit others.
    let second = crate::harness::register(&two);
    assert_eq!(join(&second.token, &NodeKey::generate().unwrap()).await.unwrap().node(), NodeId(2));
}

#[tokio::test]
async fn bad_tokens_are_refused_with_the_reason() {
    let counts = Counts::default();
    let _counting = metrics::set_default_local_recorder(&counts);
    let one = first().await;
    let register = register(&one);
    let key = NodeKey::generate().unwrap();
    let refused = async |token: &hfcache_net::JoinToken, because: &str| {
        let e = request_join(token, &request(), &key).await.unwrap_err();
        assert!(e.to_string().contains(because), "{e}");
        e.kind()
    };
    let mut wrong = register.token.clone();
    wrong.secret[0] ^= 1;
    assert_eq!(refused(&wrong, "unknown token").await, Kind::Unauthorized);
    *register.expired.lock() = true;
    assert_eq!(refused(&register.token, "expired").await, Kind::Unauthorized);
    *register.expired.lock() = false;
    *register.revoked.lock() = true;
    assert_eq!(refused(&register.token, "revoked").await, Kind::Unauthorized);
    *register.revoked.lock() = false;
    // Another node at the same address never sees the secret.
    let other = first().await;
    let mut moved = register.token.clone();
    moved.seeds[0].addr = other.listen();
    assert_eq!(refused(&moved, "not the node listed in the token").await, Kind::Unavailable);
    assert_eq!(counts.get("hfcache_join_requests_total"), 3);
    // The right node, but the wrong cluster.
    let mut confused = register.token.clone();
    confused.cluster = other.identity().cluster();
    assert_eq!(refused(&confused, "for another cluster").await, Kind::Unauthorized);
    // An unreachable seed does not prevent trying the next.
    let mut two_seeds = register.token.clone();
    two_seeds.seeds.insert(0, Seed { addr: "127.0.0.1:9".parse().unwrap(), key: [0; 32] });
    request_join(&two_seeds, &request(), &key).await.unwrap();
    assert_eq!((counts.get("hfcache_joins_total"), counts.get("hfcache_join_requests_total")), (1, 5));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attempts_to_join_are_limited() {
    let one = first().await;
    let register = register(&one);
    let mut wrong = register.token.clone();
    wrong.secret[0] ^= 1;
    let key = NodeKey::generate().unwrap();
    let mut kinds = Vec::new();
    for _ in 0..100 {
        let e = request_join(&wrong, &request(), &key).await.unwrap_err();
        kinds.push(e.kind());
        if e.to_string().contains("too many attempts") {
            return;
        }
    }
    panic!("never limited: {kinds:?}");
}

#[tokio::test]
async fn a_node_of_another_cluster_gets_no_answer() {
    let counts = Counts::default();
    let _counting = metrics::set_default_local_recorder(&counts);
    let ids = identities(2);
    let one = Network::start(ids[0].clone(), config()).await.unwrap();
    // It has the id and address of a member, but not its key.
    let other = Network::start(identities(2)[1].clone(), config()).await.unwrap();
    echo(&one);
    // Its gossip is ignored. The first node does not know its address yet, so only that one can drop any.
    one.set_members(Epoch(1), vec![member(&one), member_at(&ids[1], "127.0.0.1:9".parse().unwrap())]);
    other.set_members(Epoch(1), vec![member(&one), member(&other)]);
    until("its gossip is dropped", || async { counts.get("hfcache_gossip_dropped_total") > 0 }).await;
    assert!(!one.gossip().contains_key(&NodeId(2)));
    one.set_members(Epoch(2), vec![member(&one), member_at(&ids[1], other.listen())]);
    for (from, to, health) in [(&other, NodeId(1), Health::Refuses), (&one, NodeId(2), Health::Unknown)] {
        let e = from.call(to, shards(b"e"), LONG).await.unwrap_err();
        assert_eq!(e.kind(), Kind::Unavailable, "{e}");
        assert_eq!(from.health(to), health);
    }
}

#[tokio::test]
async fn a_node_with_an_old_map_learns_from_members_who_else_is_one() {
    let counts = Counts::default();
    let _counting = metrics::set_default_local_recorder(&counts);
    let ids = identities(4);
    let mut nodes = Vec::new();
    for identity in &ids {
        nodes.push(Network::start(identity.clone(), config()).await.unwrap());
    }
    let [one, away, new, removed] = &nodes[..] else { panic!("four nodes") };
    echo(away);
    // n2 was away when n3 joined. n4 was removed, so it is in nobody's map.
    one.set_members(Epoch(7), members(&nodes[..3]));
    away.set_members(Epoch(5), members(&nodes[..2]));
    new.set_members(Epoch(7), members(&nodes[..3]));
    removed.set_members(Epoch(3), members(&nodes));
    until("n3 is let in by n2", || async { new.call(NodeId(2), shards(b"e"), LONG).await.is_ok() }).await;
    let e = removed.call(NodeId(2), shards(b"e"), LONG).await.unwrap_err();
    assert_eq!(e.kind(), Kind::Unavailable, "{e}");
    // Introduced members can use the bulk transport like members.
    let mut call = shards(b"e");
    call.body = vec![pattern(1 << 20)];
    new.call(NodeId(2), call, LONG).await.unwrap();
    assert!(counts.get("hfcache_sent_bytes_total{bulk}") > 0);
    // The map of n2 is up to date now, and n3 has been removed.
    away.set_members(Epoch(8), members(&nodes[..2]));
    one.set_members(Epoch(8), members(&nodes[..2]));
    until("n3 is out", || async { new.call(NodeId(2), shards(b"e"), LONG).await.is_err() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_stays_out_when_all_others_restart() {
    let ids = identities(3);
    let start = async |at: usize, run| {
        let config = NetConfig { run, ..config() };
        Network::start(ids[at].clone(), config).await.unwrap()
    };
    // It kept its identity and the addresses of the others.
    let removed = start(2, 1).await;
    for run in [1, 2] {
        let left = [start(0, run).await, start(1, run).await];
        for node in &left {
            echo(node);
            node.set_members(Epoch(9), members(&left));
        }
        removed.set_members(Epoch(run), members(&left));
        until("the others are up", || async { left[0].health(NodeId(2)) == Health::Up }).await;
        for node in &left {
            let e = removed.call(node.me(), shards(b"e"), LONG).await.unwrap_err();
            assert_eq!(e.kind(), Kind::Unavailable, "{e}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_that_belongs_to_another_node_is_not_believed() {
    let nodes = cluster(3, true).await;
    echo(&nodes[2]);
    // The map has n2 at the address of n3, but the key does not match.
    let moved = member_at(nodes[1].identity(), nodes[2].listen());
    nodes[0].set_members(Epoch(2), vec![member(&nodes[0]), moved]);
    let e = loop {
        match nodes[0].call(NodeId(2), shards(b"e"), LONG).await {
            // The old connection to the real n2 does not have this service.
            Err(e) if e.to_string().contains("is not ready yet") => {
                nodes[1].shutdown().await;
            }
            Err(e) => break e,
            Ok(_) => panic!("n3 answered for n2"),
        }
    };
    assert_eq!(e.kind(), Kind::Unavailable, "{e}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_key_ends_with_the_connections_that_use_it() {
    let nodes = cluster(2, true).await;
    let [one, two] = &nodes[..] else { panic!("two nodes") };
    echo(one);
    two.call(NodeId(1), shards(b"e"), LONG).await.unwrap();
    let next = Member { key: NodeKey::generate().unwrap().hash(), ..member(two) };
    one.set_members(Epoch(2), vec![member(one), member(two), next]);
    two.call(NodeId(1), shards(b"e"), LONG).await.unwrap();
    one.set_members(Epoch(3), vec![member(one), next]);
    until("its old key is refused", || async { two.call(NodeId(1), shards(b"e"), LONG).await.is_err() })
        .await;
}

#[tokio::test]
async fn random_bytes_at_every_port_do_nothing() {
    let counts = Counts::default();
    let _counting = metrics::set_default_local_recorder(&counts);
    let nodes = cluster(2, true).await;
    echo(&nodes[0]);
    let at = nodes[0].listen();
    let gossip = SocketAddr::new(at.ip(), at.port() + 1);
    let udp = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let noise = hfcache_base::seeded_rng::SeededRng::seeded(1);
    let bytes = |len| noise.bytes(len);
    for len in [0, 1, 3, 20, 60, 1_200, 1_472, 9_000, 60_000] {
        for port in [at, gossip] {
            let _ = udp.send_to(&bytes(len), port).await;
            // With a valid prefix.
            let _ = udp.send_to(&[&b"hfg1"[..], &bytes(len)].concat(), port).await;
        }
        let mut tcp = tokio::net::TcpStream::connect(at).await.unwrap();
        let _ = tcp.write_all(&[&b"hfB1"[..], &bytes(len)].concat()).await;
        let _ = tcp.shutdown().await;
        let mut answer = Vec::new();
        let _ = tcp.read_to_end(&mut answer).await;
        assert!(answer.is_empty());
    }
    // Silent connections are closed as well.
    let mut silent = tokio::net::TcpStream::connect(at).await.unwrap();
    assert_eq!(silent.read(&mut [0]).await.unwrap_or(0), 0);
    let mut call = shards(b"e");
    call.body = vec![pattern(1 << 20)];
    let answer = nodes[1].call(NodeId(1), call.clone(), LONG).await.unwrap();
    assert!(answer.body == call.body[0]);
    assert!(counts.get("hfcache_rejected_connections_total") >= 9);
    assert!(counts.get("hfcache_gossip_dropped_total") >= 9);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_find_each_other_by_gossip() {
    let mut nodes = Vec::new();
    for identity in identities(3) {
        nodes.push(Network::start(identity, config()).await.unwrap());
    }
    // Everyone knows the first node's address, but has old ones for the others.
    let old = |node: &Arc<Network>| member_at(node.identity(), "127.0.0.1:9".parse().unwrap());
    for node in &nodes {
        node.set_members(Epoch(1), vec![member(&nodes[0]), old(&nodes[1]), old(&nodes[2])]);
    }
    let addresses = nodes.iter().map(|node| (node.me(), node.listen())).collect();
    until("all see all", || async { nodes.iter().all(|n| n.gossip() == addresses) }).await;
    // Gossip is more up to date than the map.
    until("n3 is reached where gossip has it", || async { nodes[1].health(NodeId(3)) == Health::Up }).await;
    for node in &nodes {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shut_down_node_frees_its_ports() {
    let identity = Identity::new_cluster().unwrap();
    let one = Network::start(identity.clone(), config()).await.unwrap();
    let listen = one.listen();
    one.shutdown().await;
    drop(one);
    let again = loop {
        match Network::start(identity.clone(), NetConfig { listen, run: 2, ..config() }).await {
            Ok(again) => break again,
            Err(e) => assert_eq!(e.kind(), Kind::Busy),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    assert_eq!(again.listen(), listen);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_generation_learns_of_the_newer_and_gets_no_word_in() {
    for (dialer_is_older, removed) in [(true, false), (true, true), (false, false)] {
        let [old, new] = <[Identity; 2]>::try_from(identities(2)).unwrap();
        let old = Network::start(old, config()).await.unwrap();
        let new = Network::start(new.in_generation(2), config()).await.unwrap();
        echo(&old);
        echo(&new);
        if removed {
            // The recovered cluster has already removed the old node.
            new.set_members(Epoch(1), vec![member(&new)]);
        }
        if dialer_is_older {
            old.set_members(Epoch(1), vec![member(&old), member(&new)])
        } else {
            admit(&old, &new);
            new.set_members(Epoch(1), vec![member(&old), member(&new)]);
        }
        let mut newer = old.newer();
        let met = tokio::time::timeout(LONG, newer.wait_for(Option::is_some)).await.unwrap().unwrap();
        assert_eq!(*met, Some(hfcache_net::NewerMember { node: NodeId(2), generation: 2 }));
        assert_eq!(*new.newer().borrow(), None);
        let (from, to) = if dialer_is_older { (&old, NodeId(2)) } else { (&new, NodeId(1)) };
        assert_eq!(from.call(to, shards(b"e"), LONG).await.unwrap_err().kind(), Kind::Unavailable);
    }
}
