//! What is called, and what must hold, for everything that a crate exports anyway. The modules `fuzz` of the
//! crates have the rest.

use crate::disk::MemoryDisk;
use async_trait::async_trait;
use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use hfcache_base::acl::{Acl, Tag};
use hfcache_base::fuzz::{check, one_of, value};
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::{CELL, MIB, XATTR_NAME_MAX};
use hfcache_base::meta::{ChunkRef, Timestamp};
use hfcache_base::seam::{Chunks, Clock, Disk, Fetched, LocalFile, LocalKey, MonotonicTime, Service, Space};
use hfcache_base::{ChunkId, HandoverLog, InodeId, Kind, NodeId, Result, records};
use hfcache_bundle::{Bundle, BundleImport, Manifest, verify};
use hfcache_cache::PlainCache;
use hfcache_fuse::kernel::abi::{IN_HEADER, cap};
use hfcache_fuse::kernel::decode::{Message, decode, header};
use hfcache_fuse::request::{Call, Request};
use hfcache_layout::CommitSource;
use hfcache_net::JoinToken;
use hfcache_raft::kv::Memory;
use hfcache_raft::state::StateView;
use hfcache_storage::{
    CellId, CopyDir, CopyStore, CopyStoreOptions, HEADER_LARGE, HEADER_SMALL, Header, IoPool, LocalShards,
    Reply, Request as ShardRequest, ShardFiles, ShardKey, ShardService, compressed,
};
use sha2::{Digest, Sha256};
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Splits input into pieces, each after its length in one byte.
fn pieces(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (len, rest) = bytes.split_first()?;
        let (piece, rest) = rest.split_at(rest.len().min(usize::from(*len)));
        bytes = rest;
        Some(piece)
    })
}

/// A file with these records. Their checksums are right, because no input would get past them otherwise.
fn file_of_records(bytes: &[u8]) -> Vec<u8> {
    let mut file = Vec::new();
    pieces(bytes).for_each(|piece| records::add(&mut file, piece));
    file
}

pub fn acl(bytes: &[u8]) {
    let Ok(Some(acl)) = Acl::parse(bytes) else { return };
    let is_valid = |acl: &Acl| match Acl::parse(&acl.to_bytes()) {
        Ok(again) => again.as_ref() == Some(acl),
        Err(kind) => kind == Kind::ValueTooLong,
    };
    let other = |tag| if tag == Tag::User(7) { None } else { Some(tag) };
    for changed in
        [acl.with_user(7, Some(5)), acl.with_user(7, None), acl.inherit(0o640), acl.translated(other), acl]
    {
        assert!(is_valid(&changed), "{changed:?}");
    }
}

pub fn handover(bytes: &[u8]) {
    let path = Path::new("/notes");
    let disk = MemoryDisk::with(path, &file_of_records(bytes));
    let Ok(handover) = HandoverLog::of_last_process(&disk, path) else { return };
    let content = |disk: &Arc<dyn Disk>| {
        let file = disk.open(path, false)?;
        let mut content = vec![0; file.len()? as usize];
        file.read_at(&mut content, 0)?;
        Ok::<_, hfcache_base::Error>(content)
    };
    let written = content(&disk);
    assert!(HandoverLog::of_last_process(&disk, path).is_ok());
    assert_eq!(content(&disk).ok(), written.ok());
    hfcache_files::fuzz::left(&handover, &NoChunks, &StateView::new(Memory::new()));
}

/// A chunk store without anything.
struct NoChunks;

#[async_trait]
impl Chunks for NoChunks {
    async fn put(&self, _: ChunkId, _: Vec<Bytes>) -> Result<ChunkRef> {
        Err(Kind::NoSpace.into())
    }

    async fn get(&self, _: ChunkRef, _: Range<u32>) -> Result<Fetched> {
        Err(Kind::NotFound.into())
    }

    fn forget(&self, _: ChunkId) {}

    fn local(&self, _: LocalKey, _: u64) -> Result<Arc<dyn LocalFile>> {
        Err(Kind::NoSpace.into())
    }

    fn stage(&self) -> Result<Arc<dyn LocalFile>> {
        Err(Kind::NoSpace.into())
    }

    fn staged(&self, _: &str, _: &IntervalSet) -> Result<Arc<dyn LocalFile>> {
        Err(Kind::NotFound.into())
    }

    fn publish(&self, _: Arc<dyn LocalFile>, _: LocalKey) {}

    fn space(&self) -> Space {
        Space::default()
    }
}

/// As text, or as what it encodes, to which this adds the checksum.
pub fn token(bytes: &[u8]) {
    let checksum = Sha256::digest(bytes);
    let packed = format!("hfc2.{}", BASE64URL_NOPAD.encode(&[bytes, &checksum[..8]].concat()));
    for text in [std::str::from_utf8(bytes).unwrap_or_default(), &packed] {
        if let Ok(token) = text.parse::<JoinToken>() {
            // A token may be wrapped over several lines, and may have a byte order mark.
            assert_eq!(token.to_string(), text.replace(|c: char| c.is_whitespace() || c == '\u{feff}', ""));
        }
    }
}

/// A directory that is removed at the end.
struct Scratch(tempfile::TempDir);

impl Scratch {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("create a directory"))
    }

    fn write(&self, name: &str, content: &[u8]) {
        fs::write(self.0.path().join(name), content).expect("write a temporary file");
    }
}

/// The files, with a zero byte between them.
pub fn identity(bytes: &[u8]) {
    let dir = Scratch::new();
    for (name, content) in
        ["cluster.toml", "node.key", "gossip.key"].into_iter().zip(bytes.split(|b| *b == 0))
    {
        dir.write(name, content);
    }
    hfcache_net::fuzz::identity(dir.0.path());
}

/// The last four bytes become the checksum.
pub fn snapshot(bytes: &[u8]) {
    let mut file = bytes.to_vec();
    if let Some((content, sum)) = file.split_last_chunk_mut::<4>() {
        *sum = crc32c::crc32c(content).to_le_bytes();
    }
    hfcache_raft::fuzz::snapshot(&file);
}

pub fn journal(bytes: &[u8]) {
    let disk = MemoryDisk::with(Path::new("/raft/journal"), &file_of_records(bytes));
    hfcache_raft::fuzz::journal(&disk, Path::new("/raft"));
}

/// The start of a header, to which this adds zeros and the checksum, and then a shard with the same header.
pub fn shard(bytes: &[u8]) {
    let long = bytes.get(11).is_some_and(|high| *high >= 0x10);
    let mut head = bytes[..bytes.len().min(HEADER_SMALL - 4)].to_vec();
    head.resize(if long { HEADER_LARGE } else { HEADER_SMALL } - 4, 0);
    head.extend(crc32c::crc32c(&head).to_le_bytes());
    let Ok(read) = Header::decode(&head) else { return };
    assert_eq!(read.encode(), head);
    let key = read.key;
    assert_eq!(ShardKey::parse(&key.directory(), &key.file_name()), Some(key));
    if read.shard_len() < CELL {
        let cells = vec![7; read.shard_len() as usize];
        let crcs = checksums(&read, &cells);
        let path = Path::new("/shards").join(key.directory()).join(key.file_name());
        let header = Header { crcs, ..read };
        let disk = MemoryDisk::with(&path, &[header.encode(), cells.clone()].concat());
        let files = ShardFiles::open(disk, vec!["/".into()], Vec::new(), 0, Weak::new());
        let found = files.and_then(|files| files.read(0, key, 0, header.crcs.len() as u32));
        assert_eq!(found.ok(), Some((header, cells.into())));
    }
}

/// For the cells of a shard whose bytes are all the same.
fn checksums(header: &Header, body: &[u8]) -> Vec<u32> {
    (0..header.crcs.len() as u32).map(|row| crc32c::crc32c(&body[..header.cell_len(row) as usize])).collect()
}

/// A plain length, and bytes that are taken for a stored cell, for its payload, and for plain data.
pub fn cell(bytes: &[u8]) {
    let Some((len, rest)) = bytes.split_first_chunk() else { return };
    let len = (u32::from_le_bytes(*len) % (CELL + 1)) as usize;
    let _refused = compressed::decompress(&Bytes::copy_from_slice(rest), len);
    // Buffers are reused, so nothing of their old content may remain.
    let [first, second] = [0, 255].map(|old| {
        let mut plain = vec![old; len];
        hfcache_compress::decompress(rest, &mut plain).map(|()| plain)
    });
    assert!(first == second);
    let plain = Bytes::from(first.unwrap_or_else(|_| rest.repeat(len / rest.len().max(1))));
    if let Some(cell) = compressed::compress(std::slice::from_ref(&plain), None, len % 2 == 1) {
        assert!(compressed::decompress(&cell, plain.len()).is_ok_and(|(read, _)| read == plain));
    }
}

/// A clock that stands still.
struct NoClock;

#[async_trait]
impl Clock for NoClock {
    fn now(&self) -> MonotonicTime {
        MonotonicTime::default()
    }

    fn wall(&self) -> Timestamp {
        Timestamp(0)
    }

    async fn sleep(&self, _: Duration) {}
}

/// Serves a request as a node without shards does. `body` follows the request.
async fn serve(request: &[u8], body: Vec<u8>) -> Result<()> {
    let disk = MemoryDisk::with(Path::new("/other"), b"");
    let files = ShardFiles::open(disk, vec!["/".into()], Vec::new(), 0, Weak::new())?;
    let pool = Arc::new(IoPool::new("fuzz", 1, 1)?);
    let local = Arc::new(LocalShards::new(files, pool.clone(), pool, Arc::new(NoClock)));
    let namespace = Arc::default();
    let readers = Default::default();
    let service =
        ShardService { me: NodeId(1), local: local.clone(), namespace, readers, free: Arc::default() };
    let body = Bytes::from(body);
    let answer = service.serve(NodeId(2), Bytes::copy_from_slice(request), body.clone()).await;
    let answer = match (answer, hfcache_base::wire::decode(request).ok().and_then(header_to_put)) {
        // Without a namespace, a valid shard is refused because its writer is unknown.
        (Err(e), Some(header)) if e.kind() == hfcache_base::Kind::Unavailable => {
            return local.put(header, vec![body]).await;
        }
        (answer, _) => answer?,
    };
    assert!(value::<Reply>(&answer.head).is_some());
    Ok(())
}

fn header_to_put(request: ShardRequest) -> Option<Header> {
    match request {
        ShardRequest::Put(header) => Some(header),
        ShardRequest::PutCompressed(header, lens) => Some(Header { lens, ..header }),
        _ => None,
    }
}

fn shard_request(bytes: &[u8]) {
    let Some(request) = value::<ShardRequest>(bytes) else { return };
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("start a runtime");
    let Some(mut header) = header_to_put(request) else {
        let _ = runtime.block_on(serve(bytes, Vec::new()));
        return;
    };
    if header.check().is_err() || u64::from(header.shard_len()) > MIB {
        assert!(runtime.block_on(serve(bytes, vec![7; 9])).is_err());
        return;
    }
    let body = vec![7; header.shard_len() as usize];
    header.crcs = checksums(&header, &body);
    let request = hfcache_base::wire::encode(&ShardRequest::put(header));
    let stored = runtime.block_on(serve(&request, body));
    assert!(stored.is_ok(), "{stored:?}");
}

pub fn shard_message(bytes: &[u8]) {
    one_of(&[shard_request, check::<Reply>, check::<CellId>], bytes);
}

/// A file among the local copies: its name, and after a zero byte its content.
fn copies(bytes: &[u8]) {
    let mut parts = bytes.splitn(2, |byte| *byte == 0);
    let name = String::from_utf8_lossy(parts.next().unwrap_or_default());
    let dir = Path::new("/hot");
    let disk = MemoryDisk::with(&dir.join(&*name), parts.next().unwrap_or_default());
    for name in ["00000001", "00000002.pack"] {
        disk.open(&dir.join(name), true)
            .and_then(|file| file.write_at(&[7; 100], 0))
            .expect("write to memory");
    }
    let primary = CopyDir { path: dir.into(), size: 1 << 30, keep_free: 0 };
    let options = CopyStoreOptions {
        primary,
        others: Vec::new(),
        reserve: 0,
        salt: 0,
        scrub: None,
        continues: false,
        check_mount: Box::new(|_| Ok(())),
    };
    let copy_store =
        CopyStore::open(&disk, Arc::new(NoClock), options).expect("no copy keeps a node from starting");
    copy_store.maintain();
    let key = LocalKey { ino: InodeId(5), version: 1, fingerprint: 9 };
    // A disk in memory has no sparse files, so a large copy is only opened if it has this length.
    let len = if name.contains(".5-1-9-100000-") { MIB } else { 10 };
    if let Ok(copy) = copy_store.local(key, len) {
        copy.check(&(0..len));
        assert!(copy.missing(0..len).iter().all(|gap| gap.end <= len));
    }
}

pub fn local_file(bytes: &[u8]) {
    one_of(&[copies, hfcache_raft::fuzz::database], bytes);
}

/// Without the length at its start, which is always right.
pub fn kernel(bytes: &[u8]) {
    let len = (bytes.len() + 4) as u32;
    let whole = Bytes::from([&len.to_ne_bytes(), bytes].concat());
    for agreed in [0, cap::SETXATTR_EXT] {
        let Ok((head, body)) = header(&whole) else { return };
        assert!(whole.len() >= IN_HEADER);
        let Ok(Message::Request(Request { call, .. })) = decode(&head, body, &whole, agreed) else {
            continue;
        };
        match call {
            Call::Write { data, .. } => assert!(data.len() < whole.len()),
            Call::Lookup { name }
            | Call::Unlink { name }
            | Call::Rmdir { name }
            | Call::Make { name, .. } => {
                assert!(!name.is_empty() && !name.contains(&b'/') && !name.contains(&0));
            }
            Call::Setxattr { name, .. } | Call::Getxattr { name, .. } | Call::Removexattr { name } => {
                assert!(!name.is_empty() && name.len() <= XATTR_NAME_MAX && !name.contains(&0));
            }
            Call::Lock { lock, .. } | Call::Unlock { lock } => assert!(lock.start <= lock.end),
            _ => {}
        }
    }
}

/// The manifest, and after a zero byte the first part.
pub fn bundle(bytes: &[u8]) {
    let mut files = bytes.splitn(2, |byte| *byte == 0);
    let json = files.next().unwrap_or_default();
    let part = files.next().unwrap_or_default();
    let Ok(manifest) = Manifest::parse(json) else { return };
    let _ = manifest.blob_names();
    let outside = Scratch::new();
    let dir = Scratch::new();
    let cache = PlainCache::new(outside.0.path().join("cache"));
    dir.write("manifest.json", json);
    dir.write("part-0001.tar", part);
    let bundle = Bundle::open(dir.0.path()).expect("open a bundle");
    let damage = verify(&bundle, &manifest, &|_| ());
    let import = BundleImport::plan(&bundle, &cache, &manifest, true);
    if let Ok(mut import) = import {
        let imported = import.run(CommitSource::Bundle { manifest: "0".repeat(64), key: None }, &|_| ());
        if damage.is_ok_and(|damage| damage.is_empty()) {
            assert!(imported.is_ok(), "{imported:?}");
        }
    }
    // Whatever the names in a bundle are, they lead nowhere else.
    let left = fs::read_dir(&outside.0).expect("list a temporary directory").flatten();
    assert!(left.into_iter().all(|file| file.file_name() == "cache"));
}

pub fn signature(bytes: &[u8]) {
    std::str::from_utf8(bytes).map(hfcache_bundle::fuzz::signature).unwrap_or_default();
}

pub fn config(bytes: &[u8]) {
    std::str::from_utf8(bytes).map(hfcache_node::fuzz::config).unwrap_or_default();
}

pub fn text(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    hfcache_node::fuzz::text(text);
    hfcache_cli::fuzz::time(text);
    hfcache_endpoint::fuzz::repository(text);
    hfcache_endpoint::fuzz::record(text);
    if let Some((dir, name)) = text.split_once('/')
        && let Some(key) = ShardKey::parse(dir, name)
    {
        assert_eq!((key.directory().as_str(), key.file_name().as_str()), (dir, name));
    }
}
