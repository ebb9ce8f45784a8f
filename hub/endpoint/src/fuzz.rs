//! For the crate `hfcache-fuzz` only: gives made-up bytes to what the crates in `hub` read from clients, other Hubs,
//! other nodes and the cache.

use crate::api::git::protocol::Command;
use crate::api::info::page;
use crate::server::admission::Gate;
use crate::server::peer::socket_in;
use crate::upload;
use crate::upload::attributes::{ignored, is_ignored};
use crate::upload::commit::Preupload;
use crate::upload::operations::{Line, Lines, Operation, apply};
use hfcache_base::fuzz::{one_of, value};
use hfcache_base::meta::Payer;
use hfcache_gateway::gateway::message::{Reply, Request as Call};
use hfcache_gateway::gateway::upstream::content::part_len;
use hfcache_gateway::gateway::upstream::repos::{file_of, next_page};
use hfcache_gateway::http::connection::Connection;
use hfcache_gateway::http::content::{WantedPart, part};
use hfcache_gateway::http::describe::{has_tags, is_found, wanted_tags};
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::json::parse_json;
use hfcache_gateway::http::limits::check_size;
use hfcache_gateway::http::mounted::Mounted;
use hfcache_gateway::http::response::{refused, text};
use hfcache_gateway::http::route::{HubRoute, LargePart, UrlQuery, reroute_git_lfs};
use hfcache_layout::card;
use hfcache_layout::managed::ManagedSettings;
use hfcache_layout::origin::Origin;
use hfcache_layout::pins::Pin;
use hfcache_layout::repo_id::{RepoAt, RepoId, RepoKind, is_hex, split_path};
use hfcache_layout::rules::names::parse_ref;
use hfcache_layout::tree::{
    RepoFile, Tree, directories_above, entries_at, lfs_pointer, parse_lfs_pointer, parse_tree, tree,
    tree_file,
};
use hfcache_layout::weights::parameters::{Parameters, TensorCounts};
use hfcache_layout::xet::plan::XetPlan;
use hfcache_layout::xet::{shard, xorb};
use hyper::Request;
use hyper::header::RANGE;
use reqwest::Url;
use serde_json::Value;
use std::ops::Range;

/// A size that is larger than any file here, and not a multiple of anything.
const SIZE: u64 = (1 << 40) + 7;

/// A request of HTTP: `METHOD URI`, and lines with headers.
pub fn request(bytes: &[u8]) {
    let Ok(sent) = std::str::from_utf8(bytes) else { return };
    let mut lines = sent.split("\r\n");
    let Some((method, uri)) = lines.next().and_then(|line| line.split_once(' ')) else { return };
    let mut request = Request::builder().method(method).uri(uri);
    for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
        request = request.header(name, value);
    }
    let Ok(mut request) = request.body(()) else { return };
    let _ = Mounted::take(&mut request).map(|mounted| mounted.proves("secret"));
    reroute_git_lfs(&mut request);
    for gate in [Gate::of_tcp(None, "https://node1.example.org"), Gate::of_tcp(Some("secret"), "")] {
        for is_intercepted in [false, true] {
            let _ = gate.refuse(&request, Connection { is_intercepted, ..Connection::default() }, false);
        }
    }
    let (head, ()) = request.into_parts();
    let _ = check_size(&head);
    let range = match part(text(&head, RANGE), SIZE) {
        WantedPart::Range(range) => range,
        WantedPart::Whole => 0..SIZE,
        WantedPart::Outside => SIZE..SIZE,
    };
    assert!(range.start <= range.end && range.end <= SIZE, "{range:?}");
    let query = UrlQuery::parse(head.uri.query().unwrap_or_default().as_bytes());
    assert!(page(vec![(); 50], &query, 20).0.len() <= 20);
    match HubRoute::find(&head.method, head.uri.path()) {
        Some(HubRoute::File { repo, path, .. } | HubRoute::Pull { repo, path, .. }) => {
            assert!(split_path(&path).is_some(), "{path:?}");
            let _ = refused(ApiError::no_entry(&repo, &path), true);
        }
        Some(HubRoute::Tree { path, .. }) => {
            let files = [RepoFile::lfs_file("a/b/c".into(), "0".repeat(64), 5)];
            let _ = tree(&files, &path, query.is_set("recursive"));
            let _ = entries_at(&Tree::of(files.into()), query.all("paths"));
        }
        Some(HubRoute::List(kind)) => {
            let _ = RepoId::new(kind, "org/name").is_some_and(|repo| is_found(&repo, &query));
            let _ = has_tags(&Value::Null, &wanted_tags(&query));
        }
        Some(HubRoute::LargePart { part, .. }) => large_part(&part, &range),
        _ => {}
    }
    let _ = upload::Route::find(&head.method, head.uri.path());
}

fn large_part(part: &LargePart, range: &Range<u64>) {
    let plan = XetPlan { sha256: "ab", size: SIZE };
    match part {
        LargePart::Plan(_) if !range.is_empty() => drop(plan.describe(range, |_| String::new())),
        LargePart::Xorb(_, xorb) => {
            let content = plan.content(*xorb, range).unwrap_or_default();
            assert!(content.start <= content.end && content.end <= SIZE, "{content:?}");
        }
        LargePart::Plan(_) => {}
    }
}

/// The body of a commit: lines of JSON. Then the list of its files, as it is stored.
pub fn commit(bytes: &[u8]) {
    let split = |size: usize| {
        let mut lines = Lines::default();
        let found = bytes.chunks(size).map(|piece| lines.push(piece)).collect::<Result<Vec<_>, _>>().ok()?;
        Some(found.into_iter().flatten().chain(lines.finish()).collect::<Vec<_>>())
    };
    let lines = split(bytes.len().max(1));
    assert_eq!(lines, split(7));
    let operation = |line: Vec<u8>| {
        Some(match parse_json(&line).ok()? {
            Line::Header(_) => return None,
            Line::File(file) => Operation::Put { path: file.path, oid: "0".repeat(40), size: 1 },
            Line::LfsFile(file) => Operation::PutLfs { path: file.path, sha256: file.oid, size: file.size },
            Line::DeletedFile(deleted) => Operation::DeleteFile(deleted.path),
            Line::DeletedFolder(deleted) => Operation::DeleteFolder(deleted.path),
        })
    };
    let operations: Vec<Operation> = lines.unwrap_or_default().into_iter().filter_map(operation).collect();
    let before = apply(Vec::new(), &operations[..operations.len() / 2], |_| Some(5)).unwrap_or_default();
    let Ok(files) = apply(before, &operations, |_| Some(5)) else { return };
    for file in &files {
        assert!(split_path(&file.path).is_some(), "{file:?}");
        let is_file = |path: &str| files.iter().any(|file| file.path == path);
        assert!(!directories_above(&file.path).any(is_file), "{file:?} is below a file");
    }
    let stored = tree_file(&Tree::of(files.clone()));
    assert_eq!(parse_tree(&stored).map(|tree| tree.files), Some(files));
}

/// The body of a request of git. The first byte says whether it is packed.
pub fn git(bytes: &[u8]) {
    let Some((is_gzip, body)) = bytes.split_first() else { return };
    if let Ok(Command::Fetch(fetch)) = Command::parse(body, is_gzip % 2 == 1) {
        assert!(!fetch.wants.is_empty() && fetch.depth != Some(0), "{fetch:?}");
        let mut ids = fetch.wants.iter().chain(&fetch.haves).chain(&fetch.shallow);
        assert!(ids.all(|id| is_hex(id, 40)), "{fetch:?}");
    }
}

/// What clients ask before a commit.
pub fn preupload(bytes: &[u8]) {
    let Ok(asked) = parse_json::<Preupload>(bytes) else { return };
    let Ok(rules) = ignored(&asked.git_ignore) else { return };
    for file in &asked.files {
        let _ = (file.is_regular(), is_ignored(&rules, &file.path));
    }
}

/// What another Hub, or a file in the cache, says about a repository.
pub fn about(bytes: &[u8]) {
    if let Some(tree) = parse_tree(bytes) {
        assert_eq!(parse_tree(&tree_file(&tree)).map(|again| again.files), Some(tree.files));
    }
    let _ = parse_ref(bytes);
    for path in ["model.safetensors", "model.gguf"] {
        let mut counts = TensorCounts::default();
        let _ = counts.add_file(path, bytes);
        assert!(counts.parameters(SIZE).is_none_or(|found| found.count <= 8 * SIZE));
    }
    if let Ok(text) = std::str::from_utf8(bytes) {
        let _ = card::info(text);
        if let Ok(url) = Url::parse("https://hub.example/api/models/a/b/tree/c0?recursive=true") {
            let next = next_page(text, &url);
            assert!(next.is_none_or(|next| next.host() == url.host() && next.path() == url.path()), "{text}");
        }
    }
    if let Ok(entry) = serde_json::from_slice::<Value>(bytes) {
        let _ = Parameters::described(&entry);
        let file = file_of(&entry, &entry["path"], &entry["oid"], &entry["lfs"]["oid"]);
        assert!(file.is_none_or(|file| split_path(&file.path).is_some()));
    }
}

/// The body of a question, as a form or as JSON, or a model card.
pub fn form(bytes: &[u8]) {
    let tree = Tree::of(vec![RepoFile::lfs_file("a/b/c".into(), "0".repeat(64), 5)]);
    for query in [UrlQuery::from_form(bytes), UrlQuery::from_json(bytes)].into_iter().flatten() {
        assert!(entries_at(&tree, query.all("paths")).len() <= bytes.len());
        let _ = card::parse(query.get("content").unwrap_or_default());
    }
    let _ = card::info(&String::from_utf8_lossy(bytes));
}

/// The small records of a cache, pointers of LFS, `Content-Range`, and the kernel's table of sockets.
pub fn record(text: &str) {
    if let Some(origin) = Origin::parse(text.as_bytes()) {
        assert_eq!(Origin::parse(&origin.to_json()), Some(origin));
    }
    let _ = serde_json::from_str::<ManagedSettings>(text);
    if let Some(pin) = Pin::parse(text) {
        assert!(!pin.file_name().contains('/'), "{pin:?}");
        assert_eq!(Pin::parse(&pin.file_name()), Some(pin));
    }
    if let Some((sha256, size)) = parse_lfs_pointer(text.as_bytes()) {
        assert_eq!(parse_lfs_pointer(lfs_pointer(&sha256, size).as_bytes()), Some((sha256, size)));
    }
    assert!(Payer::parse(text.as_bytes()).is_none_or(|payer| payer.to_bytes() == text.as_bytes()));
    assert!(part_len(text, 5, 100).is_none_or(|len| (1..=95).contains(&len)));
    let _ = socket_in(text, ([127, 0, 0, 1], 1).into(), ([127, 0, 0, 1], 2).into());
}

/// Unpacks a xorb: many chunks of files, as Xet clients send them.
pub fn xorb(bytes: &[u8]) {
    let unpack = |size: usize| {
        let mut unpacker = xorb::Unpacker::default();
        let mut content = Vec::new();
        bytes.chunks(size).try_for_each(|piece| unpacker.push(piece, &mut content)).ok()?;
        Some((unpacker.finish().ok()?, content))
    };
    let whole = unpack(bytes.len().max(1));
    if let Some(((_, chunks), content)) = &whole {
        let stored = chunks.to_bytes();
        assert_eq!(xorb::XorbChunks::parse(&stored).as_ref(), Some(chunks));
        assert_eq!(chunks.range(&(0..stored.len() as u32 / 4 - 1)), Some(0..content.len() as u64));
    }
    assert_eq!(whole, unpack(11));
}

/// How files consist of such chunks.
pub fn shard(bytes: &[u8]) {
    let parts =
        shard::parse(bytes).unwrap_or_default().into_iter().map(|file| file.parts.len()).sum::<usize>();
    assert!(parts <= bytes.len() / 48, "{parts} parts");
    // The list of chunks in a stored xorb.
    if let Some(chunks) = xorb::XorbChunks::parse(bytes) {
        let range = chunks.range(&(1..3)).unwrap_or_default();
        assert!(range.start <= range.end, "{range:?}");
    }
}

/// Calls between nodes.
pub fn message(bytes: &[u8]) {
    let call: fn(&[u8]) = |bytes| {
        if let Some(Call::Fetch { file, .. } | Call::FetchWith { file, .. }) = value::<Call>(bytes) {
            let _ = file.check();
        }
    };
    let reply: fn(&[u8]) = |bytes| {
        if let Some(Reply::Refused(error)) = value::<Reply>(bytes) {
            let _ = refused(error.into_error(bytes).into(), true);
        }
    };
    one_of(&[call, reply], bytes);
}

/// Names of repositories as users write them.
pub fn repository(text: &str) {
    if let Ok(at) = text.parse::<RepoAt>() {
        assert_eq!(at.to_string().parse(), Ok(at.clone()));
        assert_eq!(RepoId::from_directory(at.id.directory().as_bytes()), Some(at.id));
    }
    if let Some(repo) = RepoId::new(RepoKind::Model, text) {
        assert!(!repo.directory().contains('/') && !repo.directory().starts_with('.'));
    }
}
