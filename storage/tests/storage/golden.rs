//! Every message between the shard services, and the header of a shard file.

use hfcache_base::golden::Golden;
use hfcache_base::meta::ChunkRef;
use hfcache_base::{ChunkId, Epoch, NodeId, Scheme, ShardIndex};
use hfcache_storage::{CellId, Header, Reply, Request, ShardKey, compressed};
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
        Request::Unused5,
        Request::Confirm { epoch: Epoch(300), keys: vec![key] },
        Request::Free,
        Request::Share { key, row: 3 },
        Request::share(key, 3, Some(hfcache_storage::CellWindow { requested: 300, kept: 160 })),
        Request::sources(key.chunk, 2, Some(hfcache_storage::CellWindow { requested: 300, kept: 160 })),
        Request::Part { key, start: 5, end: 7 },
        Request::FreeOfAll { age_max: Duration::from_secs(3) },
        Request::put(Header { lens: vec![4_096], ..header }),
        Request::Sources { chunk: key.chunk, data: 2 },
    ];
    golden.variants("request", requests, |request| request);
    let replies = [
        Reply::Stored,
        Reply::Cells { chunk_len: 3 << 20, crcs: vec![u32::MAX, 1] },
        Reply::Has(vec![true, false]),
        Reply::Dropped(1),
        Reply::List(vec![(key, 1 << 20)]),
        Reply::Unused5,
        Reply::Free(1 << 40),
        Reply::Elsewhere { node: NodeId(300), chunk_len: 3 << 20, crc: u32::MAX },
        Reply::FreeOfAll(vec![(NodeId(300), 1 << 40)]),
        Reply::CompressedCells { chunk_len: 3 << 20, crcs: vec![1], lens: vec![4_096] },
        Reply::Sources(vec![None, Some(NodeId(300))]),
    ];
    golden.variants("reply", replies, |reply| reply);
    golden.writes("cell", &CellId { chunk: ChunkId(300), number: 7 });
    golden.finish();
}

#[test]
fn the_header_of_a_compressed_shard_is_written_as_ever() {
    let key = ShardKey { chunk: ChunkId(7), data: 2, index: ShardIndex(0) };
    let header = Header { key, chunk_len: 3 << 20, parity: 1, crcs: vec![5, 6], lens: vec![8_192, 99] };
    let bytes = header.encode();
    assert_eq!(bytes[..16], *b"hfshard\n\x02\0\0\x10\x02\x01\0\0");
    let numbers = [7, 0, 3 << 20, 8_291, 1 << 20, 2, 5, 6, 8_192, 99, 0].map(u32::to_le_bytes);
    assert_eq!(bytes[16..60], numbers.concat());
    assert_eq!(Header::decode(&bytes).unwrap(), header);
    for lens in [vec![99], vec![99, 0], vec![u32::MAX; 2], vec![99; 3]] {
        assert!(Header { lens, ..header.clone() }.check().is_err());
    }
}

/// Built from docs/formats/compression.md, without the encoder.
#[test]
fn a_compressed_cell_is_read_as_ever() {
    let section = |bytes: &[u8]| [&(bytes.len() as u32).to_le_bytes(), bytes].concat();
    // A zstd frame of 32 equal bytes.
    let frame = |byte: u8| section(&[0x28, 0xb5, 0x2f, 0xfd, 0x20, 32, 0x03, 0x01, 0, byte]);
    // 1.0 and -2.5 as bf16, at odd offsets.
    let floats = [b"a".to_vec(), [0x80, 0x3f, 0x20, 0xc0].repeat(32), b"yz".to_vec()].concat();
    let planes = [b"\x02ayz".to_vec(), section(&[0; 32]), frame(127), frame(0x41), frame(128)].concat();
    for (payload, plain) in [(planes, floats), ([vec![0], frame(7)].concat(), vec![7; 32])] {
        let prefix = [payload.len() as u32, crc32c::crc32c(&plain)].map(u32::to_le_bytes).concat();
        let cell = [prefix, payload].concat().into();
        assert_eq!(compressed::decompress(&cell, plain.len()).unwrap().0, plain);
    }
}
