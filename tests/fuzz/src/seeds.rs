//! Real values for each target. The fuzzer begins with them, and the tests check that they are still read.

use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use hfcache_base::meta::ChunkRef;
use hfcache_base::seeded_rng::SeededRng;
use hfcache_base::{ChunkId, Scheme};
use hfcache_bundle::{BundlePlan, Chosen, Have};
use hfcache_cache::PlainCache;
use hfcache_layout::{RepoId, RepoKind};
use hfcache_storage::{Header, ShardKey};
use lz4_flex::frame::FrameEncoder;
use std::io::Write;

const LOG: &str = include_str!("../../../raft/tests/golden/log.txt");
const RAFT_MESSAGES: &str = include_str!("../../../raft/tests/golden/messages.txt");
const HOME_MESSAGES: &str = include_str!("../../../raft/tests/golden/home.txt");
const RECORDS: &str = include_str!("../../../raft/tests/golden/state.txt");
const REPLIES: &str = include_str!("../../../raft/tests/golden/replies.txt");
/// All rows of a state.
const STATE: &str = include_str!("../../../raft/tests/golden/data-3.txt");
const NET_MESSAGES: &str = include_str!("../../../net/tests/golden/messages.txt");
const SHARD_MESSAGES: &str = include_str!("../../../storage/tests/golden/messages.txt");
const HUB_MESSAGES: &str = include_str!("../../../hub/gateway/tests/golden/messages.txt");
const NOTES: &str = include_str!("../../../files/tests/golden/notes.txt");
const TOKEN: &str = include_str!("../../../net/tests/golden/token-2.txt");

/// The files of a node that must keep working.
const IDENTITY: [&str; 3] = [
    include_str!("../../../net/tests/golden/identity-2/cluster.toml"),
    include_str!("../../../net/tests/golden/identity-2/node.key"),
    include_str!("../../../net/tests/golden/identity-2/gossip.key"),
];
/// From the documentation of minisign.
const SIGNATURE: &str = "untrusted comment: signature from minisign secret key
RUQf6LRCGA9i559r3g7V1qNyJDApGip8MfqcadIgT9CuhV3EMhHoN1mGTkUidF/z7SrlQgXdy8ofjb7bNJJylDOocrCo8KLzZwo=
trusted comment: timestamp:1633700835\tfile:test\tprehashed
wLMDjy9FLAuxZ3q4NlEvkgtyhrr0gtTu6KC4KBJdITbbOeAi1zBIYo0v4iTgt8jJpIidRJnp94ABQkJAgAooBQ==
";

/// The values of a golden file whose names begin like this.
fn golden(file: &'static str, name: &'static str) -> impl Iterator<Item = Vec<u8>> {
    let lines = file.lines().filter_map(|line| line.split_once(' '));
    let found = lines.filter(move |(found, _)| found.starts_with(name));
    found.filter_map(|(_, value)| HEXLOWER.decode(value.as_bytes()).ok())
}

/// Repeats the values for each of the first types of a target with several.
fn for_types(types: u8, values: impl Iterator<Item = Vec<u8>>) -> Vec<Vec<u8>> {
    values.flat_map(|value| (0..types).map(move |kind| [&[kind], value.as_slice()].concat())).collect()
}

/// Pieces after their length in one byte. Leaves out those that are too long for that.
fn pieces(pieces: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let short = pieces.into_iter().filter(|piece| piece.len() < 256);
    short.flat_map(|piece| [vec![piece.len() as u8], piece].concat()).collect()
}

fn texts<const N: usize>(texts: [&str; N]) -> Vec<Vec<u8>> {
    texts.map(|text| text.as_bytes().to_vec()).to_vec()
}

/// Log entries that refer to inodes and chunks which exist at the beginning.
fn commands() -> Vec<Vec<u8>> {
    let operations: Vec<Vec<u8>> = golden(LOG, "entry/").collect();
    // 300, as it is encoded.
    const ABSENT: &[u8] = &[251, 44, 1];
    let with = |ino: u8| {
        operations.iter().map(move |operation| {
            let head = operation.len().min(12);
            let mut changed = operation[..head].to_vec();
            let mut rest = &operation[head..];
            while let Some(first) = rest.first() {
                match rest.strip_prefix(ABSENT) {
                    Some(after) => {
                        changed = [changed.as_slice(), &[ino]].concat();
                        rest = after;
                    }
                    None => {
                        changed.push(*first);
                        rest = &rest[1..];
                    }
                }
            }
            changed
        })
    };
    let single = (2..6).flat_map(with).map(|operation| pieces([operation]));
    single.chain([pieces(with(3))]).collect()
}

/// A snapshot of a small state. Its checksum is wrong.
fn snapshot() -> Vec<u8> {
    let number = |len: usize| (len as u32).to_le_bytes();
    let mut file = b"hfsnap\x02".to_vec();
    for about in golden(LOG, "snapshot") {
        file.extend(number(about.len()));
        file.extend(about);
    }
    let rows = STATE.lines().filter_map(|line| line.strip_prefix("state ")?.split_once(' '));
    let mut count = 0_u64;
    for (key, value) in rows {
        let [Ok(key), Ok(value)] = [key, value].map(|part| HEXLOWER.decode(part.as_bytes())) else {
            continue;
        };
        count += 1;
        file.extend([number(key.len()), number(value.len())].concat());
        file.extend([key, value].concat());
    }
    file.extend(u32::MAX.to_le_bytes());
    file.extend(count.to_le_bytes());
    file.extend([0; 4]);
    file
}

fn lz4(content: &[u8]) -> Vec<u8> {
    let mut encoder = FrameEncoder::new(Vec::new());
    encoder.write_all(content).expect("write to memory");
    encoder.finish().expect("write to memory")
}

fn xorbs() -> Vec<Vec<u8>> {
    let number = |number: usize| number.to_le_bytes()[..3].to_vec();
    let chunk = |compression, packed: &[u8], len| {
        [vec![0], number(packed.len()), vec![compression], number(len), packed.to_vec()].concat()
    };
    let all = [chunk(0, b"plain", 5), chunk(1, &lz4(&[7; 900]), 900), chunk(2, &lz4(b"04815926a37b"), 12)];
    let with_footer = [all.concat(), b"XETBLOB\0anything".to_vec()].concat();
    all.into_iter().chain([with_footer]).collect()
}

fn xet_shard() -> Vec<u8> {
    let line =
        |hash: u8, numbers: [u32; 4]| [vec![hash; 32], numbers.map(u32::to_le_bytes).concat()].concat();
    let start = [b"HFRepoMetaData\0".as_slice(), &[0; 17], &[2], &[0; 15]].concat();
    let entries = [
        line(1, [3 << 30, 1, 0, 0]),
        line(7, [0, 5, 0, 2]),
        line(9, [0; 4]),
        line(0xab, [0; 4]),
        line(2, [0, 2, 0, 0]),
        line(8, [0, 5, 4, 6]),
        line(8, [0, 5, 6, 7]),
        line(0xff, [0; 4]),
    ];
    [start, entries.concat()].concat()
}

/// A bundle with one small file.
fn bundle() -> Vec<u8> {
    let dir = std::env::temp_dir().join(format!("hfcache-fuzz-bundle-{}", std::process::id()));
    let write = || {
        let cache = PlainCache::new(dir.join("cache"));
        let id = RepoId::new(RepoKind::Model, "a/b").ok_or(hfcache_base::Kind::Invalid)?;
        let repo = cache.repo(id);
        let commit = "0".repeat(40);
        // The id of an empty file.
        let etag = "e69de29bb2d1d6434b8b29ae775ad8c2e48c5391";
        std::fs::create_dir_all(repo.dir().join("blobs"))?;
        std::fs::write(repo.blob(etag), "")?;
        repo.link(&commit, "x/y", etag)?;
        repo.set_ref("main", &commit)?;
        let out = dir.join("bundle");
        BundlePlan::new(&Chosen::in_cache(&cache, &[])?, &Have::default(), None, true)?.write(
            &out,
            None,
            &|_| (),
        )?;
        let manifest = std::fs::read(out.join("manifest.json"))?;
        let part = std::fs::read(out.join("part-0001.tar"))?;
        Ok::<_, hfcache_base::Error>([manifest, vec![0], part].concat())
    };
    let written = write();
    let _ = std::fs::remove_dir_all(&dir);
    written.expect("write a bundle")
}

/// What a process has left about a lock, an open file and dirty bytes.
fn handover() -> Vec<Vec<u8>> {
    let change = |topic: u8, key: &[u8], value: &[u8]| {
        [&[1, topic, key.len() as u8], key, &(value.len() as u32).to_le_bytes(), value].concat()
    };
    let unsaved = (0_u32..).zip(golden(NOTES, "unsaved/")).map(|(number, note)| {
        let key = [&300_u64.to_be_bytes()[..], &number.to_be_bytes()].concat();
        change(5, &key, &note)
    });
    let handles = golden(NOTES, "handle").map(|note| change(4, &1_u64.to_be_bytes(), &note));
    let locks = golden(LOG, "note-lock").map(|note| change(3, &300_u64.to_be_bytes(), &note));
    let all: Vec<Vec<u8>> = unsaved.chain(handles).chain(locks).chain([vec![2, 4, 0]]).collect();
    let each = all.iter().map(|note| pieces([note.clone()]));
    each.chain([pieces(all.clone())]).collect()
}

fn calls() -> Vec<Vec<u8>> {
    let frame = |kind: u8, head: Vec<u8>| {
        let len = (head.len() as u32).to_le_bytes();
        [vec![1, kind, 1, 0, 100, 0, 0, 0], len.to_vec(), vec![0; 4], head].concat()
    };
    let joins = golden(NET_MESSAGES, "join").map(|head| frame(3, head));
    let errors = golden(NET_MESSAGES, "error").map(|head| frame(129, head));
    let replies = for_types(3, golden(NET_MESSAGES, "")).into_iter().map(|head| frame(128, head));
    let others = [1, 2, 4].map(|kind| frame(kind, vec![0; 8]));
    joins.chain(errors).chain(replies).chain(others).collect()
}

/// The three messages with which two nodes gossip. chitchat does not let others build them.
fn gossip() -> Vec<Vec<u8>> {
    let text = |text: &str| [&[text.len() as u8, 0], text.as_bytes()].concat();
    let node = [text("n1"), vec![1; 8], vec![4, 10, 0, 0, 1], vec![7, 7]].concat();
    let digest = [vec![1, 0], node.clone(), vec![0; 24]].concat();
    let facts =
        [vec![0], node, vec![0; 16], vec![1], text("addr"), text("10.0.0.1:7000"), vec![1; 8], vec![0]]
            .concat();
    let delta = [vec![2, facts.len() as u8, 0], facts, vec![0]].concat();
    let messages =
        [(0, [digest.clone(), text("cluster")].concat()), (1, [digest, delta.clone()].concat()), (2, delta)];
    messages.map(|(kind, message)| [vec![0x53, 0xb0, 0, kind], message].concat()).to_vec()
}

fn shards() -> Vec<Vec<u8>> {
    [(1, 0, vec![]), (2, 1, vec![]), (1, 0, vec![900])]
        .into_iter()
        .filter_map(|(data, place, lens)| {
            let scheme = Scheme { data, parity: 1 };
            let chunk = ChunkRef { id: ChunkId(300), len: 5_000, scheme, compressed: None };
            let header =
                Header::with_lens(ShardKey::at(chunk.id, scheme, place), chunk, vec![7], lens).ok()?;
            Some(header.encode()[..50].to_vec())
        })
        .collect()
}

/// Text, and floats at even and odd offsets.
fn cells() -> Vec<Vec<u8>> {
    let noise = SeededRng::seeded(1).bytes(2_100);
    let floats: Vec<u8> = noise.iter().flat_map(|byte| [byte & 0x8f, 0x3c | byte >> 5 & 3]).collect();
    let seed = |plain: &[u8]| {
        let mut out = vec![0; plain.len()];
        let len = hfcache_compress::compress(plain, &mut out)?;
        Some([&(plain.len() as u32).to_le_bytes(), &out[..len]].concat())
    };
    [SHARD_MESSAGES.as_bytes(), &floats, &floats[1..]].into_iter().filter_map(seed).collect()
}

/// Requests of the kernel, by their number and arguments.
fn requests_of_kernel() -> Vec<Vec<u8>> {
    let request = |(operation, arguments): (u32, Vec<u8>)| {
        [operation.to_ne_bytes().to_vec(), vec![0; 32], arguments].concat()
    };
    let named = |zeros: usize, names: &[u8]| [vec![0; zeros], names.to_vec()].concat();
    let write = [vec![0; 16], 5_u32.to_ne_bytes().to_vec(), named(20, b"bytes")].concat();
    let set = [3_u32.to_ne_bytes().to_vec(), named(12, b"user.a\0val")].concat();
    let lock = [vec![0; 24], 9_u64.to_ne_bytes().to_vec(), vec![1, 0, 0, 0], vec![0; 12]].concat();
    let some = [(1, named(0, b"a\0")), (4, vec![0; 88]), (6, named(0, b"a\0b\0")), (8, named(16, b"a\0"))];
    let more = [(16, write), (21, set), (22, named(8, b"user.a\0")), (32, lock), (45, named(16, b"a\0b\0"))];
    let rest = [(15, vec![0; 40]), (26, vec![0; 64]), (35, named(16, b"a\0")), (47, vec![0; 56])];
    some.into_iter().chain(more).chain(rest).map(request).collect()
}

/// Also a long key with many values, and a long text with many aliases.
fn forms() -> Vec<Vec<u8>> {
    texts([
        "paths=a%2Fb&paths=a/b/c&expand=True",
        r#"{"paths":["a","a/b/c"],"expand":false,"content":"---\nlicense: mit\n---\n"}"#,
        "---\na: &a {b: [1, 2.5, ~], c: !!str x}\nd:\n  <<: *a\n  e: |\n    text\n? f\n: 'g'\n---\n",
        CARD,
        &format!(r#"{{"{}":[{}0]}}"#, "k".repeat(10_000), "0,".repeat(5_000)),
        &format!(
            "---\na: &a {}\nb: &b [{}]\nc: [{}]\n---\n",
            "x".repeat(3_000),
            "*a,".repeat(49),
            "*b,".repeat(49)
        ),
    ])
}

/// The checksums of a large copy, the index of a pack, and databases that begin with a leaf and a branch.
fn local_files() -> Vec<Vec<u8>> {
    let sums = [b"\x0000000001.5-1-9-100000-100000.sums\0".as_slice(), &[0; 12]].concat();
    let index =
        [b"\x0000000002.index\0".to_vec(), [5, 9, 1, 10 << 32].map(u64::to_le_bytes).concat()].concat();
    let mut header = b"redb\x1a\x0a\xa9\x0d\x0a\x04\0\0\0\x10".to_vec();
    header.resize(64, 0);
    header.extend([3, 1]);
    header.resize(320, 0);
    let leaf = [&[1, 0, 1, 0, 13, 0, 0, 0, 65, 0, 0, 0][..], &[1; 53]].concat();
    let branch = [&[2, 0, 1, 0][..], &[3; 52], &[61, 0, 0, 0, 7]].concat();
    let databases = [leaf, branch].map(|page| [&[1][..], &header, &page].concat());
    [[sums, index], databases].concat()
}

/// Requests of the kubelet as protocol buffers, rules, and the status of a process.
fn volumes() -> Vec<Vec<u8>> {
    let field = |number: u8, value: &[u8]| [&[number << 3 | 2, value.len() as u8], value].concat();
    let pair =
        |key: &str, value: &str| field(8, &[field(1, key.as_bytes()), field(2, value.as_bytes())].concat());
    let capability = [field(2, &field(2, b"ro")), field(3, &[8, 1])].concat();
    let pod = ["name", "namespace", "uid"].map(|key| pair(&format!("csi.storage.k8s.io/pod.{key}"), "a"));
    let request = [field(1, b"id"), field(4, b"/pods/a"), field(5, &capability), pod.concat()].concat();
    vec![
        [request.clone(), pair("repo", "org/name"), pair("revision", "v1")].concat(),
        [request, pair("path", "/a/./b"), pair("create", "true")].concat(),
        b"- namespaces: [team-*]\n  repos: [\"org/*\"]\n  write:\n  - /teams/{namespace}\n".into(),
        b"Uid:\t1 1 1 1\nGid:\t2 2 2 2\nGroups:\t3 4\n".into(),
    ]
}

const CONFIG: &str = r#"name = "a"
listen = "10.0.0.1:7946"
disks = ["/d"]
scrub = "off"
[mount]
point = "/mnt/hf"
users = ["1:2:3"]
squash = "root"
[hub]
listen = "127.0.0.1:8610"
allow = ["org/*"]
[log]
level = "info"
"#;

const COMMIT: &str = r#"{"key":"header","value":{"summary":"s","parentCommit":"p"}}
{"key":"file","value":{"path":"a/b","content":"aGk=","encoding":"base64"}}
{"key":"lfsFile","value":{"path":"c","algo":"sha256","oid":"x","size":5}}
{"key":"deletedFolder","value":{"path":"a"}}
{"key":"deletedFile","value":{"path":"c"}}"#;

const TREE: &str =
    r#"{"format_version":1,"files":{"a/b":{"size":5,"blob_id":"x","lfs_sha256":"y","lfs_size":7}}}"#;
const ENTRY: &str = r#"{"type":"file","path":"a","size":5,"oid":"0123456789012345678901234567890123456789"}"#;
const CARD: &str = "---\nlicense: mit # free\ntags:\n- a\n  - \"b: c\"\nlanguage: [en, de]\n---\n";

/// The seeds of a target. Some have none: nothing is known about their input, or the corpus has all that
/// matters.
pub fn of(target: &str) -> Vec<Vec<u8>> {
    let token = TOKEN.trim_end();
    let packed = || BASE64URL_NOPAD.decode(token.strip_prefix("hfc2.")?.as_bytes()).ok();
    match target {
        "acl" => vec![
            [&[2, 0, 0, 0][..], &[1, 0, 7, 0, 255, 255, 255, 255], &[2, 0, 5, 0, 7, 0, 0, 0]].concat(),
            [(1_u16, u32::MAX), (2, 7), (4, u32::MAX), (8, 9), (16, u32::MAX), (32, u32::MAX)].iter().fold(
                vec![2, 0, 0, 0],
                |list, (tag, id)| {
                    [list, tag.to_le_bytes().to_vec(), vec![5, 0], id.to_le_bytes().to_vec()].concat()
                },
            ),
        ],
        "notes" => handover(),
        "call" => calls(),
        "token" => {
            packed().into_iter().map(|all| all[..all.len() - 8].to_vec()).chain([token.into()]).collect()
        }
        "gossip" => gossip(),
        "identity" => vec![IDENTITY.join("\0").into()],
        "log" => for_types(10, golden(LOG, "")),
        "raft_message" => for_types(15, golden(RAFT_MESSAGES, "").chain(golden(HOME_MESSAGES, ""))),
        "record" => for_types(22, golden(RECORDS, "").chain(golden(REPLIES, ""))),
        "commands" => commands(),
        "snapshot" => vec![snapshot()],
        "backup" => vec![lz4(&snapshot())],
        "journal" => vec![pieces(golden(LOG, "journal"))],
        "cell" => cells(),
        "shard" => shards(),
        "shard_message" => for_types(3, golden(SHARD_MESSAGES, "")),
        "kernel" => requests_of_kernel(),
        "request" => texts([
            "GET /a/b/resolve/refs%2Fpr%2F1/x/y%20z?download=true HTTP/1.1\r\nrange: bytes=5-9\r\nhost: localhost",
            "GET /api/models?search=tiny&filter=gguf,license:mit&limit=5&cursor=9",
            "GET /api/datasets/a/b/tree/main/a?recursive=True",
            "POST /api/models/a/b/commit/main\r\nauthorization: Basic YTpiOmM=\r\norigin: http://x",
            "PUT /api/uploads/models--a--b.7.20000.00ff/lfs/x\r\nauthorization: Bearer secret",
            "HEAD /-/mounted-00ff/a/b/resolve/main/x",
            "GET /v2/a/b/manifests/latest",
            "POST /datasets/a/b.git/info/lfs/objects/batch\r\nuser-agent: git-lfs/3.3.0",
        ]),
        "form" => forms(),
        "local_file" => local_files(),
        "volume" => volumes(),
        "commit" => texts([COMMIT]),
        "git" => texts([
            "\x000014command=ls-refs\n00010014ref-prefix HEAD\n0000",
            &format!(
                "\x000012command=fetch\n00010032want {0:040}\n0032have {0:040}\n000ddeepen 1\n0009done\n0000",
                0
            ),
        ]),
        "preupload" => texts([
            r##"{"files":[{"path":"a/b.log","size":5,"sample":"aGk="}],"gitIgnore":"# x\n*.log\n!/a/**/[b-c]?\n"}"##,
        ]),
        "about" => texts([
            TREE,
            ENTRY,
            CARD,
            "</x?a=b>; rel=\"next\"",
            "0123456789012345678901234567890123456789\n",
            r#"{"safetensors":{"total":6,"parameters":{"BF16":6}},"gguf":{"total":6}}"#,
            "\x23\0\0\0\0\0\0\0{\"a\":{\"dtype\":\"F16\",\"shape\":[2,3]}}",
            "GGUF\x03\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0",
        ]),
        "xorb" => xorbs(),
        "xet_shard" => vec![xet_shard(), vec![5, 0, 0, 0, 9, 0, 0, 0, 2, 0, 0, 0]],
        "gateway_message" => for_types(2, golden(HUB_MESSAGES, "")),
        "bundle" => vec![bundle()],
        "signature" => texts([SIGNATURE, "RWQf6LRCGA9i53mlYecO4IzT51TGPpvWucNSCh1CBM0QTaLn73Y7GFO3"]),
        "config" => texts([CONFIG]),
        "json" => texts([
            "{\"v\":2,\"op\":\"token-create\",\"uses\":1}\n",
            r#"{"epoch":3,"members":[{"id":1,"addr":"10.0.0.1:7000","key":[]}]}"#,
            r#"{"pid":1,"data":"/d","mount":"/m","name":"a"}"#,
        ]),
        "text" => texts([
            "1.5GiB",
            "24h",
            "bytes 5-9/100",
            "1-12:30:00 ago",
            "Sun Dec 20 14:36:00 UTC 2026",
            "https://huggingface.co/org/name/tree/main",
            "branch-a%2Fb@node1@team@pod",
            r#"{"source":"bundle","manifest":"ab","key":"RW1","uid":0,"time":5}"#,
            r#"{"curators":7,"evict":"imports","evict_above":90,"evict_to":80,"unused_for_seconds":60}"#,
            &format!("version https://git-lfs.github.com/spec/v1\noid sha256:{:064}\nsize 5\n", 0),
            "sl\n0: 0100007F:0001 0100007F:0002 01 0:0 0:0 0 1003 0 200 1",
            "2026-01-31T12:00:00.5Z",
            "hf://datasets/org/name@refs%2Fpr%2F1",
            "I\tD\neth0\t0000A8C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n",
            "fd000000000000000000000000000002 02 40 00 80     eth0",
            "x_total{a=\"b\"} 5",
        ]),
        _ => Vec::new(),
    }
}
