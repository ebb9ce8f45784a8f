//! Bundles, from one cache to another: complete, divided, interrupted, damaged and forged.

#![expect(clippy::unwrap_used, reason = "tests may panic")]

mod backup;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use hfcache_bundle::{
    Bundle, BundleArchive, BundleImport, BundlePlan, BundleSigner, Chosen, Have, Manifest, generate_key,
    verify,
};
use hfcache_cache::{PlainCache, PlainRepo};
use hfcache_layout::{CommitSource, RepoId, RepoKind, Visibility};
use hfcache_tests::skip;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

const OLD: &str = "0123456789abcdef0123456789abcdef01234567";
const NEW: &str = "f123456789abcdef0123456789abcdef01234567";
const MIB: usize = 1 << 20;

fn hex(digest: impl AsRef<[u8]>) -> String {
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn git_oid(content: &[u8]) -> String {
    let object = [format!("blob {}\0", content.len()).as_bytes(), content].concat();
    hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, &object))
}

/// Content that differs by seed and position.
fn noise(seed: u64, size: usize) -> Vec<u8> {
    let mut content = vec![0; size];
    for (number, block) in (0_u64..).zip(content.chunks_mut(64)) {
        let sum = digest(&SHA256, &[seed, number / 64].map(u64::to_le_bytes).concat());
        let len = block.len().min(32);
        block[..len].copy_from_slice(&sum.as_ref()[..len]);
        block[0] = number as u8;
    }
    content
}

/// A directory that is removed at the end.
struct Dir(tempfile::TempDir);

impl Dir {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("create a directory"))
    }

    fn cache(&self, name: &str) -> PlainCache {
        PlainCache::new(self.0.path().join(name))
    }

    fn at(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }
}

fn repo(cache: &PlainCache, name: &str) -> PlainRepo {
    cache.repo(RepoId::new(RepoKind::Model, name).unwrap())
}

/// Stores a commit like `huggingface_hub` 2.x. Files of more than 64 KiB are LFS files.
fn put(repo: &PlainRepo, commit: &str, files: &[(&str, Vec<u8>)]) {
    fs::create_dir_all(repo.dir().join("blobs")).unwrap();
    fs::create_dir_all(repo.dir().join("trees")).unwrap();
    let mut tree = BTreeMap::new();
    for (path, content) in files {
        let sha256 = hex(digest(&SHA256, content));
        let size = content.len();
        let is_lfs = content.len() > 64 << 10;
        let pointer =
            format!("version https://git-lfs.github.com/spec/v1\noid sha256:{sha256}\nsize {size}\n");
        let oid = git_oid(if is_lfs { pointer.as_bytes() } else { content });
        let etag = if is_lfs { &sha256 } else { &oid };
        fs::write(repo.blob(etag), content).unwrap();
        repo.link(commit, path, etag).unwrap();
        let mut file = json!({ "size": size, "blob_id": oid });
        if is_lfs {
            file["lfs_sha256"] = sha256.into();
            file["lfs_size"] = size.into();
        }
        tree.insert(*path, file);
    }
    let tree = json!({ "format_version": 1, "files": tree, "hfcache": { "info": { "gated": false } } });
    fs::write(repo.dir().join("trees").join(format!("{commit}.json")), tree.to_string()).unwrap();
    repo.set_ref("main", commit).unwrap();
}

/// Two repositories that share a file.
fn fill(cache: &PlainCache) {
    let card = b"---\nlicense: mit\n---\nA model.".to_vec();
    let files = [
        ("README.md", card),
        ("config.json", noise(1, 600)),
        ("empty", Vec::new()),
        ("onnx/model.onnx", noise(2, 3 * MIB + 5)),
        ("pytorch_model.bin", noise(3, 5 * MIB)),
    ];
    put(&repo(cache, "acme/tiny"), OLD, &files);
    put(&repo(cache, "acme/fork"), OLD, &[files[1].clone(), files[3].clone()]);
}

fn create(cache: &PlainCache, dir: &Path, part_max: Option<u64>) -> Manifest {
    let plan =
        BundlePlan::new(&Chosen::in_cache(cache, &[]).unwrap(), &Have::default(), part_max, false).unwrap();
    let done = AtomicU64::new(0);
    let bytes = plan.bytes();
    let manifest = plan
        .write(dir, None, &|n| {
            done.fetch_add(n, Ordering::Relaxed);
        })
        .unwrap();
    assert_eq!(done.into_inner(), bytes, "progress");
    manifest
}

fn import_with(dir: &Path, cache: &PlainCache, update_refs: bool) -> Result<(usize, usize), String> {
    let run = || {
        let bundle = Bundle::open(dir)?;
        let manifest = bundle.manifest()?;
        let mut import = BundleImport::plan(&bundle, cache, &manifest, update_refs)?;
        import.run(CommitSource::Bundle { manifest: "0".repeat(64), key: None }, &|_| ())?;
        Ok((import.files(), import.refs().len()))
    };
    run().map_err(|e: hfcache_base::Error| e.to_string())
}

/// The number of new blobs and of changed branches.
fn import(dir: &Path, cache: &PlainCache) -> Result<(usize, usize), String> {
    import_with(dir, cache, false)
}

fn damage(dir: &Path) -> Vec<String> {
    let bundle = Bundle::open(dir).unwrap();
    let found = verify(&bundle, &bundle.manifest().unwrap(), &|_| ()).unwrap();
    found.iter().map(ToString::to_string).collect()
}

/// All files below a directory: links with their targets, others with identity, time and content.
fn tree(dir: &Path) -> BTreeMap<PathBuf, (u64, i64, Vec<u8>)> {
    let mut found = BTreeMap::new();
    let mut todo = vec![dir.to_owned()];
    while let Some(dir) = todo.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten() {
            let path = entry.unwrap().path();
            let about = path.symlink_metadata().unwrap();
            if about.is_dir() {
                todo.push(path);
                continue;
            }
            let content = if about.is_symlink() {
                fs::read_link(&path).unwrap().into_os_string().into_encoded_bytes()
            } else {
                fs::read(&path).unwrap()
            };
            found.insert(path, (about.ino(), about.mtime_nsec(), content));
        }
    }
    found
}

/// What is in a cache, by relative path: targets of links, and hashes of files. Leaves out locks and origins.
fn content(cache: &PlainCache) -> BTreeMap<PathBuf, String> {
    let describe = |(path, (_, _, content)): (PathBuf, (u64, i64, Vec<u8>))| {
        let path = path.strip_prefix(cache.path()).unwrap().to_owned();
        let text = String::from_utf8_lossy(&content);
        let output = match path.components().nth(1).unwrap().as_os_str().to_str().unwrap() {
            "blobs" => hex(digest(&SHA256, &content)),
            "trees" => serde_json::from_str::<Value>(&text).unwrap().to_string(),
            _ => text.into_owned(),
        };
        (path, output)
    };
    let all = tree(cache.path()).into_iter().map(describe);
    all.filter(|(path, _)| !path.iter().any(|name| name == ".locks" || name == ".origins")).collect()
}

/// Whatever happens, clients see no wrong content, no incomplete commit, and no leftovers.
fn check_nothing_wrong_is_visible(cache: &PlainCache) {
    let files = tree(cache.path()).into_iter().map(|(path, (_, _, content))| (path, content));
    for (path, content) in files.filter(|(path, _)| !path.ends_with("import.lock")) {
        assert!(path.to_string_lossy().contains("/blobs/"), "{path:?} appeared too early");
        let name = path.file_name().unwrap().to_str().unwrap();
        let right = if name.len() == 40 { git_oid(&content) } else { hex(digest(&SHA256, &content)) };
        assert_eq!(name, right);
    }
}

#[test]
fn a_bundle_brings_everything_to_another_cache() {
    let dir = Dir::new();
    let laptop = dir.cache("laptop");
    let cluster = dir.cache("cluster");
    let bundle = dir.at("usb");
    fill(&laptop);
    let manifest = create(&laptop, &bundle, None);
    let entries: Vec<usize> = manifest.parts.iter().map(|part| part.entries.len()).collect();
    assert_eq!(entries, [5], "each content is stored once");
    let tiny = &manifest.repositories[1];
    assert_eq!(
        (tiny.name.as_str(), tiny.license.as_deref(), tiny.gated),
        ("acme/tiny", Some("mit"), Some(false))
    );
    assert!(tiny.files.iter().all(|file| file.sha256.is_some()));
    assert_eq!(Bundle::open(&bundle.join("manifest.json")).unwrap().manifest().unwrap(), manifest);
    assert_eq!(damage(&bundle), [""; 0]);

    assert_eq!(import(&bundle, &cluster), Ok((7, 2)));
    assert_eq!(content(&cluster), content(&laptop));
    let origin = cluster.repos().unwrap()[0].scan().unwrap().revisions.remove(0).origin.unwrap();
    assert_eq!(origin.source, CommitSource::Bundle { manifest: "0".repeat(64), key: None });
    let before = tree(cluster.path());
    assert_eq!(import(&bundle, &cluster), Ok((0, 0)));
    assert!(tree(cluster.path()) == before, "a repeated import changes nothing");
    let again =
        BundlePlan::new(&Chosen::in_cache(&laptop, &[]).unwrap(), &Have::default(), None, false).unwrap();
    assert!(
        again.write(&bundle, None, &|_| ()).unwrap_err().to_string().contains("choose an empty directory")
    );
}

fn import_archive(archive: &[u8], cache: &PlainCache) -> hfcache_base::Result<()> {
    let mut archive = BundleArchive::new(archive);
    let (bundle, parts) = archive.open(tempfile::tempfile().unwrap())?;
    let manifest = bundle.manifest()?;
    BundleImport::plan(&bundle, cache, &manifest, false)?.run_from(parts, &bundle.source(None), &|_| ())
}

#[test]
fn a_bundle_comes_through_a_pipe_and_continues_after_a_break() {
    for is_compressed in [false, true] {
        let dir = Dir::new();
        let laptop = dir.cache("laptop");
        let cluster = dir.cache("cluster");
        fill(&laptop);
        let chosen = Chosen::in_cache(&laptop, &[]).unwrap();
        let plan = BundlePlan::new(&chosen, &Have::default(), Some(2 << 20), is_compressed).unwrap();
        plan.write(&dir.at("usb"), None, &|_| ()).unwrap();
        let tar = |files: &str| {
            let script = format!("tar -c --sort=name {files}");
            Command::new("sh").args(["-c", &script]).current_dir(dir.at("")).output().unwrap().stdout
        };
        let whole = tar("usb");
        let unsorted = tar("usb/part* usb/manifest.json");
        for wrong in [&whole[..whole.len() / 2], &unsorted, &tar("usb/manifest.json"), &[7; 600], &[]] {
            let error = import_archive(wrong, &cluster).unwrap_err().to_string();
            assert!(error.contains("tar -c --sort=name"), "{error}");
            check_nothing_wrong_is_visible(&cluster);
        }
        import_archive(&whole, &cluster).unwrap();
        import(&dir.at("usb"), &dir.cache("plain")).unwrap();
        assert_eq!(content(&cluster), content(&dir.cache("plain")));
    }
}

#[test]
fn standard_tools_read_the_parts() {
    let dir = Dir::new();
    let laptop = dir.cache("laptop");
    let bundle = dir.at("usb");
    let out = dir.at("out");
    fill(&laptop);
    let max = 2 * MIB as u64;
    let manifest = create(&laptop, &bundle, Some(max));
    assert!(manifest.parts.len() > 4 && manifest.parts.iter().all(|part| part.size <= max));
    fs::create_dir(&out).unwrap();
    for part in &manifest.parts {
        let path = bundle.join(&part.name);
        assert_eq!(fs::metadata(&path).unwrap().len(), part.size);
        assert_eq!(hex(digest(&SHA256, &fs::read(&path).unwrap())), part.sha256);
        let output = Command::new("tar").arg("-xf").arg(&path).arg("-C").arg(&out).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    }
    let sha256 = hex(digest(&SHA256, &noise(3, 5 * MIB)));
    let joined =
        Command::new("sh").current_dir(out.join("blobs")).args(["-c", &format!("cat {sha256}.*")]).output();
    assert!(joined.unwrap().stdout == noise(3, 5 * MIB));
    let cluster = dir.cache("cluster");
    assert_eq!(import(&bundle, &cluster), Ok((7, 2)));
    assert_eq!(content(&cluster), content(&laptop));
}

#[test]
fn damaged_parts_are_refused() {
    let dir = Dir::new();
    let laptop = dir.cache("laptop");
    let bundle = dir.at("usb");
    fill(&laptop);
    let manifest = create(&laptop, &bundle, Some(4 * MIB as u64));
    let part = bundle.join(&manifest.parts[1].name);
    let right = fs::read(&part).unwrap();
    let flip = |at: usize| {
        let mut bytes = right.clone();
        bytes[at] ^= 1;
        bytes
    };
    let cases: [(&str, Option<Vec<u8>>); 6] = [
        ("content", Some(flip(1000))),
        ("the end", Some(flip(right.len() - 600_000))),
        ("a name", Some(flip(10))),
        ("too short", Some(right[..right.len() - 512].to_vec())),
        ("too long", Some([right.as_slice(), &[0; 512]].concat())),
        ("missing", None),
    ];
    for (case, bytes) in cases {
        let cluster = dir.cache(case);
        match bytes {
            Some(bytes) => fs::write(&part, bytes).unwrap(),
            None => fs::remove_file(&part).unwrap(),
        }
        let found = damage(&bundle);
        assert!(!found.is_empty() && found[0].contains("part-0002.tar"), "{case}: {found:?}");
        let refused = import(&bundle, &cluster).unwrap_err();
        assert!(refused.contains("part-0002.tar") && refused.contains("again"), "{case}: {refused}");
        check_nothing_wrong_is_visible(&cluster);
        // The same import continues with the right part.
        let before = tree(&cluster.path().join("models--acme--tiny/blobs"));
        fs::write(&part, &right).unwrap();
        import(&bundle, &cluster).unwrap();
        assert_eq!(content(&cluster), content(&laptop), "{case}");
        let after = tree(&cluster.path().join("models--acme--tiny/blobs"));
        assert!(before.iter().all(|(path, file)| after.get(path) == Some(file)), "{case}: written twice");
    }
}

/// Changes the manifest of a bundle.
fn forge(dir: &Path, change: impl FnOnce(&mut Value)) {
    let path = dir.join("manifest.json");
    let mut manifest = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    change(&mut manifest);
    fs::write(path, manifest.to_string()).unwrap();
}

fn create_compressed(cache: &PlainCache, dir: &Path, part_max: Option<u64>) -> Manifest {
    let chosen = Chosen::in_cache(cache, &[]).unwrap();
    let mut plan = BundlePlan::new(&chosen, &Have::default(), part_max, false).unwrap();
    plan.compress();
    plan.write(dir, None, &|_| ()).unwrap()
}

/// One file that does not shrink, and one of 16-bit numbers with few exponents.
fn fill_with_weights(cache: &PlainCache) {
    let mut random = vec![0; 3 * MIB + 7];
    blake3::Hasher::new().finalize_xof().fill(&mut random);
    let mut weights = random.clone();
    weights.iter_mut().skip(1).step_by(2).for_each(|high| *high = (*high & 0x81) | 0x3c);
    let files = [("a", random), ("b", weights), ("config.json", noise(1, 600)), ("empty", Vec::new())];
    put(&repo(cache, "acme/tiny"), OLD, &files);
}

#[test]
fn a_compressed_bundle_brings_the_same_in_less_space() {
    for part_max in [None, Some(MIB as u64), Some(2 * MIB as u64 + 512)] {
        let dir = Dir::new();
        let laptop = dir.cache("laptop");
        let bundle = dir.at("usb");
        fill_with_weights(&laptop);
        assert_eq!(create(&laptop, &dir.at("plain"), part_max).format_version, 1);
        let parts = create_compressed(&laptop, &bundle, part_max).parts;
        assert!(parts.iter().map(|part| part.size).sum::<u64>() < 11 * MIB as u64 / 2);
        for part in &parts {
            assert!(part_max.is_none_or(|max| part.size <= max));
            assert_eq!(hex(digest(&SHA256, &fs::read(bundle.join(&part.name)).unwrap())), part.sha256);
        }
        // An interrupted run continues.
        let first = || bundle.join(&parts[0].name).metadata().unwrap().ino();
        let before = first();
        fs::remove_file(bundle.join("manifest.json")).unwrap();
        assert_eq!(create_compressed(&laptop, &bundle, part_max).parts, parts);
        assert_eq!(first(), before);

        assert_eq!(damage(&bundle), [""; 0]);
        import(&bundle, &dir.cache("cluster")).unwrap();
        assert_eq!(content(&dir.cache("cluster")), content(&laptop));
    }
}

#[test]
fn damage_in_a_compressed_part_is_found() {
    let dir = Dir::new();
    let bundle = dir.at("usb");
    fill_with_weights(&dir.cache("laptop"));
    let part = bundle.join(&create_compressed(&dir.cache("laptop"), &bundle, None).parts[0].name);
    let right = fs::read(&part).unwrap();
    // The first byte, a plain cell, a compressed one, and both ends of a length in the index.
    for at in [0, 3 * MIB / 2, 4 * MIB, right.len() - 4, right.len() - 1] {
        let mut wrong = right.clone();
        wrong[at] ^= 0x55;
        fs::write(&part, wrong).unwrap();
        assert_eq!(damage(&bundle).len(), 1, "{at}");
        let cluster = dir.cache(&format!("cluster{at}"));
        let error = import(&bundle, &cluster).unwrap_err();
        assert!(error.contains("part-0001.hfz") && error.contains("copy it again"), "{at}: {error}");
        check_nothing_wrong_is_visible(&cluster);
    }
}

#[test]
fn forged_manifests_are_refused() {
    let dir = Dir::new();
    let laptop = dir.cache("laptop");
    let bundle = dir.at("usb");
    fill(&laptop);
    create(&laptop, &bundle, None);
    let right = fs::read(bundle.join("manifest.json")).unwrap();
    let etag = hex(digest(&SHA256, b"something else"));
    type Change<'a> = &'a dyn Fn(&mut Value);
    let file =
        |manifest: &mut Value, key: &str, value: Value| manifest["repositories"][1]["files"][1][key] = value;
    let cases: [(&str, Change<'_>); 18] = [
        ("version", &|m| m["format_version"] = 9.into()),
        ("compression", &|m| m["format_version"] = 2.into()),
        ("name of a repository", &|m| m["repositories"][0]["name"] = "../../x".into()),
        ("commit", &|m| m["repositories"][0]["commit"] = "../x".into()),
        ("branch", &|m| m["repositories"][0]["refs"][0] = "../../../x".into()),
        ("path", &|m| file(m, "path", "../../../x".into())),
        ("absolute path", &|m| file(m, "path", "/etc/passwd".into())),
        ("file and directory", &|m| file(m, "path", "onnx".into())),
        ("same path", &|m| file(m, "path", "README.md".into())),
        ("blob", &|m| file(m, "oid", "../x".into())),
        ("size", &|m| file(m, "size", u64::MAX.into())),
        ("other size", &|m| file(m, "size", 5.into())),
        ("twice", &|m| m["repositories"][0] = m["repositories"][1].clone()),
        ("name of a part", &|m| m["parts"][0]["name"] = "../part-0001.tar".into()),
        ("entry", &|m| m["parts"][0]["entries"][0]["name"] = "blobs/../../x".into()),
        ("entry twice", &|m| m["parts"][0]["entries"][0] = m["parts"][0]["entries"][1].clone()),
        ("size of an entry", &|m| m["parts"][0]["entries"][0]["size"] = (1_u64 << 63).into()),
        ("not JSON", &|m| *m = Value::Null),
    ];
    for (case, change) in cases {
        fs::write(bundle.join("manifest.json"), &right).unwrap();
        forge(&bundle, change);
        let cluster = dir.cache("cluster");
        assert!(import(&bundle, &cluster).is_err(), "{case}");
        assert!(!cluster.path().exists(), "{case}");
    }
    // A consistent manifest that promises other content.
    let text = String::from_utf8(right.clone()).unwrap();
    let model = hex(digest(&SHA256, &noise(3, 5 * MIB)));
    fs::write(bundle.join("manifest.json"), text.replace(&model, &etag)).unwrap();
    let cluster = dir.cache("renamed");
    assert!(import(&bundle, &cluster).is_err() && !damage(&bundle).is_empty());
    check_nothing_wrong_is_visible(&cluster);
    // Git's hash is right, the other one is not.
    let config = hex(digest(&SHA256, &noise(1, 600)));
    fs::write(bundle.join("manifest.json"), text.replace(&config, &etag)).unwrap();
    let cluster = dir.cache("sha256");
    assert!(import(&bundle, &cluster).is_err() && !damage(&bundle).is_empty());
    check_nothing_wrong_is_visible(&cluster);
}

#[test]
fn an_interrupted_bundle_is_continued() {
    let dir = Dir::new();
    let laptop = dir.cache("laptop");
    let bundle = dir.at("usb");
    fill(&laptop);
    let max = Some(2 * MIB as u64);
    let whole = create(&laptop, &bundle, max);
    let parts: Vec<PathBuf> = whole.parts.iter().map(|part| bundle.join(&part.name)).collect();
    let inode = |path: &PathBuf| fs::metadata(path).unwrap().ino();
    let before: Vec<u64> = parts.iter().map(inode).collect();
    // As if it had stopped in the middle, and somebody had damaged a part.
    fs::remove_file(bundle.join("manifest.json")).unwrap();
    let mut bytes = fs::read(&parts[1]).unwrap();
    bytes[MIB] ^= 1;
    fs::write(&parts[1], bytes).unwrap();
    fs::remove_file(&parts[3]).unwrap();
    let again = create(&laptop, &bundle, max);
    assert_eq!((&again.parts, &again.repositories), (&whole.parts, &whole.repositories));
    let kept: Vec<bool> = parts.iter().zip(&before).map(|(path, old)| inode(path) == *old).collect();
    assert_eq!((kept[0], kept[1], kept[2]), (true, false, true));
    assert_eq!(damage(&bundle), [""; 0]);
}

#[test]
fn damaged_and_incomplete_caches_are_noticed() {
    let dir = Dir::new();
    let laptop = dir.cache("laptop");
    let bundle = dir.at("usb");
    fill(&laptop);
    let tiny = repo(&laptop, "acme/tiny");
    fs::remove_file(tiny.dir().join("snapshots").join(OLD).join("pytorch_model.bin")).unwrap();
    let plan =
        |partial| BundlePlan::new(&Chosen::in_cache(&laptop, &[]).unwrap(), &Have::default(), None, partial);
    let refused = plan(false).err().unwrap().to_string();
    assert!(refused.contains("acme/tiny: 1 of 5 files") && refused.contains("--partial"), "{refused}");
    plan(true).unwrap().write(&bundle, None, &|_| ()).unwrap();
    let cluster = dir.cache("cluster");
    import(&bundle, &cluster).unwrap();
    let missing = repo(&cluster, "acme/tiny").missing(OLD).unwrap().unwrap();
    assert_eq!(missing.iter().map(|file| file.path.as_str()).collect::<Vec<_>>(), ["pytorch_model.bin"]);

    let fork = repo(&laptop, "acme/fork");
    fs::write(fork.blob(&git_oid(&noise(1, 600))), noise(9, 600)).unwrap();
    let refused = plan(true).unwrap().write(&dir.at("damaged"), None, &|_| ()).unwrap_err().to_string();
    assert!(refused.contains("config.json") && refused.contains("download it again"), "{refused}");
    assert!(!dir.at("damaged/manifest.json").exists());
}

fn continuation(cache: &PlainCache, first: &Manifest) -> BundlePlan {
    let mut have = Have::default();
    have.add_bundle(first).unwrap();
    BundlePlan::new(&Chosen::in_cache(cache, &[]).unwrap(), &have, None, false).unwrap()
}

#[test]
fn the_files_of_a_gated_repository_only_count_for_itself() {
    let dir = Dir::new();
    let (laptop, cluster) = (dir.cache("laptop"), dir.cache("cluster"));
    let weights = [("model.bin", noise(1, MIB))];
    put(&repo(&laptop, "acme/gated"), OLD, &weights);
    let mut chosen = Chosen::in_cache(&laptop, &[]).unwrap();
    chosen.ask_hub(false, &|_, _| Some(Visibility::Gated));
    let plan = BundlePlan::new(&chosen, &Have::default(), None, false).unwrap();
    let first = plan.write(&dir.at("first"), None, &|_| ()).unwrap();
    // A program that only knows the versions up to 4 would publish it.
    assert_eq!(first.format_version, 5);
    import(&dir.at("first"), &cluster).unwrap();
    assert_eq!(repo(&cluster, "acme/gated").dir().metadata().unwrap().mode() & 0o077, 0);

    put(&repo(&laptop, "acme/gated"), NEW, &weights);
    assert_eq!(continuation(&laptop, &first).bytes(), 0);
    put(&repo(&laptop, "acme/copy"), OLD, &weights);
    continuation(&laptop, &first).write(&dir.at("second"), None, &|_| ()).unwrap();
    assert_eq!(import(&dir.at("second"), &cluster), Ok((1, 2)));
}

#[test]
fn a_second_bundle_has_only_what_is_new() {
    let dir = Dir::new();
    let laptop = dir.cache("laptop");
    let cluster = dir.cache("cluster");
    fill(&laptop);
    let first = create(&laptop, &dir.at("first"), None);
    import(&dir.at("first"), &cluster).unwrap();
    // A new commit, and a new repository with a file that the other side has elsewhere.
    let config = ("config.json", noise(7, 700));
    put(&repo(&laptop, "acme/tiny"), NEW, &[config, ("pytorch_model.bin", noise(3, 5 * MIB))]);
    put(&repo(&laptop, "acme/copy"), OLD, &[("model.bin", noise(3, 5 * MIB))]);
    let second = continuation(&laptop, &first);
    assert_eq!(second.bytes(), 700);
    second.write(&dir.at("second"), None, &|_| ()).unwrap();
    let refused = import(&dir.at("second"), &dir.cache("empty")).unwrap_err();
    assert!(refused.contains("first import the bundle"), "{refused}");
    assert!(!dir.at("empty").exists());
    // Branches stay where they are, unless they may be moved.
    let main = || repo(&cluster, "acme/tiny").refs().unwrap()[0].1.clone();
    assert_eq!(import(&dir.at("second"), &cluster), Ok((2, 2)));
    assert_eq!(main(), OLD);
    assert_eq!(repo(&cluster, "acme/tiny").missing(NEW).unwrap(), Some(vec![]));
    assert_eq!(import_with(&dir.at("second"), &cluster, true), Ok((0, 1)));
    assert_eq!(main(), NEW);
    assert_eq!(content(&cluster), content(&laptop));
}

#[test]
fn links_in_the_cache_lead_nowhere_else() {
    let dir = Dir::new();
    let laptop = dir.cache("laptop");
    let cluster = dir.cache("cluster");
    fill(&laptop);
    create(&laptop, &dir.at("usb"), None);
    // Somebody has put a link where a client stores a file.
    let snapshot = repo(&cluster, "acme/tiny").dir().join("snapshots").join(OLD);
    fs::create_dir_all(&snapshot).unwrap();
    fs::write(dir.at("victim"), "safe").unwrap();
    symlink(dir.at("victim"), snapshot.join("config.json")).unwrap();
    import(&dir.at("usb"), &cluster).unwrap();
    assert_eq!(fs::read(dir.at("victim")).unwrap(), b"safe");
    assert_eq!(content(&cluster), content(&laptop));
}

#[test]
fn minisign_accepts_our_signatures_and_we_accept_its() {
    let dir = Dir::new();
    let laptop = dir.cache("laptop");
    let bundle = dir.at("usb");
    fill(&laptop);
    let (secret, key) = generate_key().unwrap();
    let signer = BundleSigner::new(&secret).unwrap();
    let plan =
        BundlePlan::new(&Chosen::in_cache(&laptop, &[]).unwrap(), &Have::default(), None, false).unwrap();
    plan.write(&bundle, Some(&signer), &|_| ()).unwrap();
    Bundle::open(&bundle).unwrap().check_signature(std::slice::from_ref(&key)).unwrap();
    let minisign = |args: &[&str]| Command::new("minisign").current_dir(&bundle).args(args).output();
    match minisign(&["-V", "-P", &key.to_string(), "-m", "manifest.json"]) {
        Ok(output) => assert!(output.status.success(), "{output:?}"),
        Err(e) => skip!("minisign is not installed: {e}"),
    }
    fs::write(dir.at("secret"), &secret).unwrap();
    let secret = dir.at("secret");
    let signed = minisign(&["-S", "-s", secret.to_str().unwrap(), "-m", "manifest.json"]).unwrap();
    assert!(signed.status.success(), "{signed:?}");
    Bundle::open(&bundle).unwrap().check_signature(&[key]).unwrap();
}
