//! Invalid requests are rejected and never cause a panic.

use crate::harness::{Cluster, bytes};
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::{Call, ServiceId};
use hfcache_base::wire::{self, Versioned as _};
use hfcache_base::{ChunkId, Epoch, Kind, NodeId, Scheme, ShardIndex, placement::mix};
use hfcache_storage::{Header, Reply, Request, ShardKey, codec};
use std::time::Duration;

const WAIT: Duration = Duration::from_secs(5);

fn call(request: &Request, body: Vec<u8>) -> Call {
    let mut call = Call::new(ServiceId::Shards, wire::encode(request));
    call.body = vec![body.into()];
    call
}

#[tokio::test(start_paused = true)]
async fn nonsense_is_refused() {
    let cluster = Cluster::new(2).await;
    let net = cluster.net(1);
    let to = NodeId(2);
    let ask = |c: Call| {
        let net = net.clone();
        async move { net.call(to, c, WAIT).await }
    };
    let mut x = 1;
    for len in 0..300usize {
        x = mix(x);
        let mut head = bytes(x, len);
        assert!(ask(Call::new(ServiceId::Shards, head.clone())).await.is_err());
        if let Some(first) = head.first_mut() {
            *first = Request::VERSION;
        }
        // May be a valid request by chance, but must never crash the service.
        let _ = ask(Call::new(ServiceId::Shards, head)).await;
    }
    let scheme = Scheme { data: 2, parity: 1 };
    let data = bytes(4, 3 << 20);
    let shards = codec::encode(scheme, &[data.into()]).unwrap();
    let chunk = ChunkRef { id: cluster.chunk_id(1).await, len: 3 << 20, scheme, compressed: None };
    let key = ShardKey::at(chunk.id, scheme, 1);
    let good = Header::new(key, chunk, shards[1].crcs()).unwrap();
    let body = shards[1].parts().concat();
    let mut flipped = body.clone();
    flipped[77] ^= 1;
    let mut bad = vec![
        (good.clone(), flipped),
        (good.clone(), body[1..].to_vec()),
        (good.clone(), Vec::new()),
        (Header { chunk_len: 0, ..good.clone() }, body.clone()),
        (Header { chunk_len: u32::MAX, ..good.clone() }, body.clone()),
        (Header { crcs: vec![0; 100_000], ..good.clone() }, body.clone()),
        (Header { parity: 255, ..good.clone() }, body.clone()),
    ];
    for (data, index) in [(0, 0), (1, 1), (2, 3), (255, 255)] {
        bad.push((
            Header { key: ShardKey { data, index: ShardIndex(index), ..key }, ..good.clone() },
            body.clone(),
        ));
    }
    for (header, body) in bad {
        let error = ask(call(&Request::Put(header.clone()), body)).await.unwrap_err();
        assert_eq!(error.kind(), Kind::Protocol, "{header:?}");
    }
    assert!(cluster.files(2, chunk.id.0).is_empty());
    ask(call(&Request::Put(good), body)).await.unwrap();
    assert_eq!(cluster.files(2, chunk.id.0).len(), 1);
    for (first, count) in [(0, 3), (2, 1), (u32::MAX, 1), (1, u32::MAX), (0, 64)] {
        let request = Request::Get { key, first, count };
        assert!(ask(call(&request, Vec::new())).await.is_err(), "{first}+{count}");
    }
    for (start, end) in [(2, 1), (0, u32::MAX)] {
        assert!(ask(call(&Request::Part { key, start, end }, Vec::new())).await.is_err(), "{start}..{end}");
    }
    let many = vec![key; 5_000];
    assert!(ask(call(&Request::Has(many.clone()), Vec::new())).await.is_err());
    assert!(ask(call(&Request::Confirm { epoch: Epoch(2), keys: many }, Vec::new())).await.is_err());
    assert!(ask(call(&Request::Drop(vec![ChunkId(1); 5_000]), Vec::new())).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn no_node_can_replace_data_by_other_data() {
    let cluster = Cluster::new(2).await;
    let chunk = cluster.store(1, 20_000).await.unwrap();
    let put = |from: u64, data: Vec<u8>| {
        let shards = codec::encode(chunk.scheme, &[data.into()]).unwrap();
        let copy = shards.last().unwrap();
        let header = Header::new(ShardKey::at(chunk.id, chunk.scheme, 1), chunk, copy.crcs()).unwrap();
        let call = call(&Request::Put(header), copy.parts().concat());
        let net = cluster.net(from);
        async move { net.call(NodeId(2), call, WAIT).await }
    };
    assert_eq!(put(1, bytes(5, 20_000)).await.unwrap_err().kind(), Kind::Exists);
    cluster.check(2, chunk).await;
    // A writer may have to repeat what it has sent.
    put(1, bytes(chunk.id.0, 20_000)).await.unwrap();
    cluster.check(2, chunk).await;
    // Even if the data is missing there, only its writer can store it.
    assert_eq!(put(2, bytes(5, 20_000)).await.unwrap_err().kind(), Kind::Unauthorized);
}

#[tokio::test(start_paused = true)]
async fn a_starting_node_stores_no_shard_before_it_knows_the_writer() {
    let mut cluster = Cluster::new(3).await;
    let id = cluster.chunk_id(1).await;
    let scheme = Scheme { data: 1, parity: 1 };
    let shards = codec::encode(scheme, &[bytes(5, 20_000).into()]).unwrap();
    let chunk = ChunkRef { id, len: 20_000, scheme, compressed: None };
    let header = Header::new(ShardKey::at(id, scheme, 0), chunk, shards[0].crcs()).unwrap();
    let put = |cluster: &Cluster, from| {
        let net = cluster.net(from);
        let call = call(&Request::Put(header.clone()), shards[0].parts().concat());
        tokio::spawn(async move { net.call(NodeId(2), call, WAIT).await.map(drop).map_err(|e| e.kind()) })
    };
    cluster.kill(2).await;
    let starting = cluster.open(2, |_| ()).await;
    for from in [3, 1] {
        assert_eq!(put(&cluster, from).await.unwrap(), Err(Kind::Unavailable));
    }
    assert!(cluster.files(2, id.0).is_empty());
    // What arrives just before it is ready is judged then.
    let other = put(&cluster, 3);
    let writer = put(&cluster, 1);
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.attach(2, starting, true);
    assert_eq!((other.await.unwrap(), writer.await.unwrap()), (Err(Kind::Unauthorized), Ok(())));
}

#[tokio::test(start_paused = true)]
async fn questions_have_answers() {
    let cluster = Cluster::new(2).await;
    let net = cluster.net(1);
    let chunk = cluster.put(1, 20_000).await;
    let key = ShardKey::at(chunk.id, chunk.scheme, 1);
    let absent = ShardKey { chunk: ChunkId(10), ..key };
    let ask = |request: Request| {
        let net = net.clone();
        async move {
            let answer = net.call(NodeId(2), call(&request, Vec::new()), WAIT).await?;
            wire::decode::<Reply>(&answer.head)
        }
    };
    let Reply::Has(has) = ask(Request::Has(vec![key, absent])).await.unwrap() else { panic!() };
    assert_eq!(has, [true, false]);
    let epoch = cluster.state.map().epoch;
    let Reply::Has(has) = ask(Request::Confirm { epoch, keys: vec![absent, key] }).await.unwrap() else {
        panic!()
    };
    assert_eq!(has, [false, true]);
    // Nodes with another map get no reply to rely on.
    for other in [Epoch(epoch.0 - 1), Epoch(epoch.0 + 1)] {
        assert!(ask(Request::Confirm { epoch: other, keys: vec![key] }).await.is_err());
    }
    let list = |after| Request::List { after, upto: ChunkId(99), limit: 10 };
    let Reply::List(found) = ask(list(None)).await.unwrap() else { panic!() };
    assert_eq!(found, [(key, 20_000)]);
    let Reply::List(found) = ask(list(Some(key))).await.unwrap() else { panic!() };
    assert!(found.is_empty());
    assert_eq!(ask(Request::Unused5).await.unwrap_err().kind(), Kind::Protocol);
    let status = cluster.stores[&2].redundancy();
    assert_eq!((status.shards, status.bytes, status.missing), (1, 20_000, 0));
}

/// A holder slows down its own repairs for readers, and sends later readers to them.
#[tokio::test(start_paused = true)]
async fn a_node_that_repairs_does_not_count_as_a_reader() {
    let mut cluster = Cluster::new(2).await;
    let chunk = cluster.put(1, 500_000).await;
    cluster.kill(2).await;
    cluster.files(2, chunk.id.0).iter().for_each(|file| std::fs::remove_file(file).unwrap());
    cluster.start(2, true).await;
    cluster.until("the copy is back", |cluster| !cluster.files(2, chunk.id.0).is_empty()).await;
    let share = Request::Share { key: ShardKey::at(chunk.id, chunk.scheme, 0), row: 0 };
    for reader in [3, 4] {
        cluster.start(reader, false).await;
        let answer = cluster.net(reader).call(NodeId(1), call(&share, Vec::new()), WAIT).await.unwrap();
        let reply: Reply = wire::decode(&answer.head).unwrap();
        assert!(!matches!(reply, Reply::Elsewhere { node: NodeId(2), .. }), "reader {reader}");
    }
}
