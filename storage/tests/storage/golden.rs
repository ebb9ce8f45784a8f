//! Every message between the shard services, and the header of a shard file.

use hfcache_base::golden::Golden;
use hfcache_base::meta::ChunkRef;
use hfcache_base::{ChunkId, Epoch, NodeId, Scheme, ShardIndex};
use hfcache_storage::{CellId, Header, Redundancy, Reply, Request, ShardKey};
use std::time::Duration;

#[test]
fn messages_are_written_as_ever() {
    let mut golden = Golden::new(include_str!("../golden/messages.txt"));
    let key = ShardKey { chunk: ChunkId(300), data: 2, index: ShardIndex(1) };
    let chunk =
        ChunkRef { id: key.chunk, len: 3 << 20, scheme: Scheme { data: 2, parity: 1 }, compressed: None };
    let header = Header::new(key, chunk, vec![u32::MAX]).unwrap();
    let requests = [
        Request::Put(header.clone()),
        Request::Get { key, first: 1, count: 2 },
        Request::Has(vec![key]),
        Request::Drop(vec![key.chunk]),
        Request::List { after: Some(key), upto: ChunkId(400), limit: 4_096 },
        Request::Status,
        Request::Confirm { epoch: Epoch(300), keys: vec![key] },
        Request::Free,
        Request::Share { key, row: 3 },
        Request::Part { key, start: 5, end: 7 },
        Request::FreeOfAll { age_max: Duration::from_secs(3) },
    ];
    golden.variants("request", requests, |request| request);
    let status = Redundancy {
        missing: 1,
        surplus: 2,
        corrupt_found: 3,
        rebuilt: 4,
        bytes: 1 << 40,
        shards: 6,
        strangers: 7,
        idle: true,
        passes: 8,
        epoch: 9,
        last_pass: 1 << 60,
        reconstructed: 10,
        hedged: 11,
    };
    let replies = [
        Reply::Stored,
        Reply::Cells { chunk_len: 3 << 20, crcs: vec![u32::MAX, 1] },
        Reply::Has(vec![true, false]),
        Reply::Dropped(1),
        Reply::List(vec![(key, 1 << 20)]),
        Reply::Status(Box::new(status)),
        Reply::Free(1 << 40),
        Reply::Elsewhere { node: NodeId(300), chunk_len: 3 << 20, crc: u32::MAX },
        Reply::FreeOfAll(vec![(NodeId(300), 1 << 40)]),
    ];
    golden.variants("reply", replies, |reply| reply);
    golden.writes("cell", &CellId { chunk: ChunkId(300), number: 7 });
    golden.finish();
}
