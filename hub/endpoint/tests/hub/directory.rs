//! Caches in ordinary directories, with files as the clients of the Hub write them.
//! `tests/tests/cache/commands.rs` tests the same with the real clients.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use hfcache_cache::{
    Defect, FoundRepo, ImportOptions, Imported, PlainCache, PlainImport, PlainRepo, Verification, Verified,
};
use hfcache_layout::{Pinned, RepoAt};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

const OLD: &str = "1111111111111111111111111111111111111111";
const NEW: &str = "2222222222222222222222222222222222222222";

/// A directory that is removed at the end.
struct Scratch(tempfile::TempDir);

impl Scratch {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("create a directory"))
    }

    fn repo(&self, cache: &str) -> PlainRepo {
        PlainCache::new(self.0.path().join(cache))
            .repo("acme/tiny".parse::<RepoAt>().expect("a repository").id)
    }
}

fn hex(digest: impl AsRef<[u8]>) -> String {
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn git(content: &str) -> String {
    hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, format!("blob {}\0{content}", content.len()).as_bytes()))
}

fn sha256(content: &str) -> String {
    hex(digest(&SHA256, content.as_bytes()))
}

fn write(path: &Path, content: &str) {
    fs::create_dir_all(path.parent().expect("a file has a directory")).expect("create a directory");
    fs::write(path, content).expect("write a file");
}

/// What `huggingface_hub` 0.x leaves: blobs, links and a branch.
fn download(repo: &PlainRepo, commit: &str, files: &[(&str, &str)]) {
    for (path, content) in files {
        let etag = if path.ends_with(".bin") { sha256(content) } else { git(content) };
        write(&repo.blob(&etag), content);
        repo.link(commit, path, &etag).expect("link a blob");
    }
    repo.set_ref("main", commit).expect("set the branch");
}

/// Newer clients also store the list of all files.
fn store_tree(repo: &PlainRepo, commit: &str, files: &[(&str, &str)]) {
    let file = |(path, content): &(&str, &str)| {
        let size = content.len();
        let git = git(content);
        let lfs = if path.ends_with(".bin") {
            format!(r#","lfs_sha256":"{}","lfs_size":{size},"xet_hash":"x""#, sha256(content))
        } else {
            String::new()
        };
        format!(r#""{path}":{{"size":{size},"blob_id":"{git}"{lfs}}}"#)
    };
    let files: Vec<String> = files.iter().map(file).collect();
    let tree = format!(r#"{{"format_version":1,"files":{{{}}}}}"#, files.join(","));
    write(&repo.dir().join("trees").join(format!("{commit}.json")), &tree);
}

fn verify(repo: &PlainRepo) -> Verified {
    let mut verification = Verification::default();
    verification.add(repo, None).expect("read the repository");
    verification.run(&|_| ())
}

fn defects(verified: &Verified) -> Vec<(&str, Defect)> {
    verified.defective.iter().map(|file| (file.path.as_str(), file.defect.clone())).collect()
}

fn import(from: &PlainRepo, to: &PlainRepo, update_refs: bool) -> Imported {
    let plan = FoundRepo::in_folder(from.dir(), None)
        .and_then(|from| PlainImport::plan(from, to))
        .expect("read the source");
    plan.run(ImportOptions { update_refs, in_place: false }, &|_| ()).expect("import")
}

fn read(repo: &PlainRepo, commit: &str, path: &str) -> String {
    fs::read_to_string(repo.dir().join("snapshots").join(commit).join(path)).expect("read a file")
}

/// The number of files in the directory of the blobs, also temporary ones.
fn blobs_left(repo: &PlainRepo) -> usize {
    fs::read_dir(repo.dir().join("blobs")).expect("list the blobs").count()
}

const FILES: [(&str, &str); 3] = [("config.json", "{}"), ("onnx/model.bin", "weights"), ("README.md", "old")];

#[test]
fn a_scan_counts_shared_content_once() {
    let scratch = Scratch::new();
    let repo = scratch.repo("cache");
    download(&repo, OLD, &FILES);
    download(&repo, NEW, &[("config.json", "{}"), ("README.md", "newer")]);
    store_tree(&repo, NEW, &[("config.json", "{}"), ("README.md", "newer"), ("more", "x")]);
    write(&repo.dir().join("blobs").join(format!("{}.0123abcd.incomplete", git("x"))), "half");
    repo.pin(Pinned::Commit(OLD.into())).unwrap();
    let scan = repo.scan().unwrap();
    assert_eq!((scan.size(), scan.files()), (2 + 7 + 3 + 5, 4));
    let [old, new] = scan.revisions.as_slice() else { panic!("{scan:?}") };
    assert_eq!((old.refs.len(), old.complete(), scan.pins.keep(OLD)), (0, None, true));
    assert_eq!(
        (new.refs.as_slice(), new.missing, scan.pins.keep(NEW)),
        (["main".to_owned()].as_slice(), Some(1), false)
    );
    assert_eq!((scan.downloads.len(), scan.downloads[0].locked), (1, false));
    let lock = repo.dir().join("../.locks/models--acme--tiny").join(format!("{}.lock", git("x")));
    write(&lock, "");
    let lock = fs::File::open(lock).unwrap();
    lock.lock().unwrap();
    assert!(repo.scan().unwrap().downloads[0].locked);
    assert!(repo.unpin(None, false).unwrap() && !repo.unpin(Some(OLD), false).unwrap());
}

#[test]
fn every_kind_of_defect_is_found_and_damage_can_be_taken_away() {
    let scratch = Scratch::new();
    let repo = scratch.repo("cache");
    download(
        &repo,
        NEW,
        &[("a.bin", "right"), ("b.bin", "wrong"), ("c", "gone"), ("d", "other"), ("copy.bin", "wrong")],
    );
    store_tree(
        &repo,
        NEW,
        &[("a.bin", "right"), ("d", "as it was"), ("e", "never downloaded"), ("f", "right")],
    );
    write(&repo.blob(&sha256("wrong")), "wrohg");
    // Without links, as on Windows.
    write(&repo.dir().join("snapshots").join(NEW).join("f"), "wrong");
    write(&repo.blob(&git("orphan")), "o");
    fs::remove_file(repo.blob(&git("gone"))).unwrap();
    let verified = verify(&repo);
    let found = [
        (format!("blobs/{}", git("orphan")), Defect::Damaged),
        ("b.bin".into(), Defect::Damaged),
        ("c".into(), Defect::Dangling),
        ("copy.bin".into(), Defect::Damaged),
        ("d".into(), Defect::Mismatch),
        ("e".into(), Defect::Missing),
        ("f".into(), Defect::Damaged),
    ];
    assert_eq!(defects(&verified), found.each_ref().map(|(path, defect)| (path.as_str(), defect.clone())));

    let taken: Vec<bool> = verified.defective.iter().map(|file| repo.take_away(file).unwrap()).collect();
    assert_eq!(taken, [true, true, true, true, true, false, true]);
    assert_eq!(defects(&verify(&repo)), ["d", "e", "f"].map(|path| (path, Defect::Missing)));
    assert_eq!(fs::read_dir(repo.dir().join(".damaged")).unwrap().count(), 3);
    assert_eq!(repo.files(NEW).unwrap().len(), 1);
}

#[test]
fn content_that_was_stored_again_is_not_taken_away() {
    let scratch = Scratch::new();
    let repo = scratch.repo("cache");
    download(&repo, NEW, &[("a.bin", "right")]);
    write(&repo.blob(&sha256("right")), "wrong");
    let verified = verify(&repo);
    write(&repo.dir().join("new"), "right");
    fs::rename(repo.dir().join("new"), repo.blob(&sha256("right"))).unwrap();
    assert!(!repo.take_away(&verified.defective[0]).unwrap());
    assert_eq!(read(&repo, NEW, "a.bin"), "right");
}

#[test]
fn an_import_copies_what_is_right_and_absent() {
    let scratch = Scratch::new();
    let from = scratch.repo("from");
    let to = scratch.repo("to");
    download(&from, OLD, &FILES);
    download(&from, NEW, &[("config.json", "{}"), ("bad.bin", "right")]);
    from.set_ref("v1", OLD).unwrap();
    store_tree(&from, OLD, &FILES);
    write(&from.blob(&sha256("right")), "wrong");
    write(&from.dir().join("blobs").join(format!("{}.incomplete", git("x"))), "half");
    write(&from.dir().join(".no_exist").join(OLD).join("adapter.json"), "");
    let done = import(&from, &to, false);
    assert_eq!((done.copied, done.linked, done.refused.len()), (3, 4, 1));
    assert_eq!((done.refs, done.partial_refs), (vec!["v1".to_owned()], vec!["main".to_owned()]));
    assert_eq!(
        (done.refused[0].path.as_str(), done.refused[0].reason.as_str()),
        ("bad.bin", "the content is damaged")
    );
    assert_eq!(read(&to, OLD, "onnx/model.bin"), "weights");
    assert!(to.dir().join(".no_exist").join(OLD).join("adapter.json").exists());
    assert_eq!((blobs_left(&to), to.missing(OLD).unwrap()), (3, Some(vec![])));

    // The source was repaired, and the branch moves on.
    write(&from.blob(&sha256("right")), "right");
    to.set_ref("main", OLD).unwrap();
    let done = import(&from, &to, false);
    assert_eq!((done.copied, done.linked, done.kept_refs), (1, 5, vec!["main".to_owned()]));
    assert_eq!(to.commit("main").unwrap().as_deref(), Some(OLD));
    let done = import(&from, &to, true);
    assert_eq!((done.copied, done.refs), (0, vec!["main".to_owned()]));
    assert_eq!(to.commit("main").unwrap().as_deref(), Some(NEW));
    assert!(verify(&to).defective.is_empty());
}

#[test]
fn old_and_unusual_layouts_are_imported() {
    let scratch = Scratch::new();
    let from = scratch.repo("from");
    let to = scratch.repo("to");
    download(&from, OLD, &FILES);
    let snapshot = from.dir().join("snapshots").join(OLD);
    // Old clients wrote absolute links, and this cache was at another place then.
    fs::remove_file(snapshot.join("config.json")).unwrap();
    symlink(format!("/scratch/hub/models--acme--tiny/blobs/{}", git("{}")), snapshot.join("config.json"))
        .unwrap();
    // Without links, as on Windows.
    write(&snapshot.join("vocab.txt"), "a\nb\n");
    write(&snapshot.join("tensors"), "a\0b");
    for copy in 0..8 {
        write(&snapshot.join(format!("copy{copy}.txt")), "same");
    }
    let done = import(&from, &to, false);
    assert_eq!((done.linked, done.refused.len()), (13, 0));
    for (path, content) in [("config.json", "{}"), ("vocab.txt", "a\nb\n"), ("tensors", "a\0b")] {
        assert_eq!(read(&to, OLD, path), content);
    }
    assert!(to.blob(&git("a\nb\n")).exists() && to.blob(&sha256("a\0b")).exists());
    assert_eq!(blobs_left(&to), 6);
    assert!(verify(&to).defective.is_empty());
    let again = import(&from, &to, false);
    assert_eq!((again.copied, again.linked), (0, 13));
}

#[test]
fn removing_a_revision_keeps_what_others_need() {
    let scratch = Scratch::new();
    let repo = scratch.repo("cache");
    download(&repo, OLD, &FILES);
    store_tree(&repo, OLD, &FILES);
    // As clients store what an abbreviation means.
    repo.set_ref(&OLD[..7], OLD).unwrap();
    download(&repo, NEW, &[("config.json", "{}"), ("README.md", "new")]);
    let old = BTreeSet::from([OLD.to_owned()]);
    assert_eq!(repo.scan().unwrap().frees(&old), 7 + 3);
    repo.remove(&old).unwrap();
    let mut left: Vec<_> =
        fs::read_dir(repo.dir()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    left.sort();
    assert_eq!(left, ["blobs", "refs", "snapshots", "trees"]);
    assert_eq!((repo.commits().unwrap(), blobs_left(&repo)), (vec![NEW.to_owned()], 2));
    assert_eq!(fs::read_dir(repo.dir().join("refs")).unwrap().count(), 1);
    assert!(verify(&repo).defective.is_empty());
    repo.remove(&BTreeSet::from([NEW.to_owned()])).unwrap();
    assert!(!repo.dir().exists());
}

#[test]
fn a_branch_waits_for_a_card_only_if_the_whole_model_was_here() {
    for (cached, wanted) in [(&FILES[1..], NEW), (&FILES[..], OLD)] {
        let scratch = Scratch::new();
        let from = scratch.repo("from");
        download(&from, NEW, &FILES[..2]);
        store_tree(&from, NEW, &[FILES[0], FILES[1], ("README.md", "new")]);
        let to = scratch.repo("to");
        download(&to, OLD, cached);
        store_tree(&to, OLD, &FILES);
        import(&from, &to, true);
        assert_eq!(fs::read_to_string(to.dir().join("refs/main")).unwrap(), wanted);
    }
}

#[test]
fn nothing_is_left_of_a_repository_that_is_refused() {
    let scratch = Scratch::new();
    let from = scratch.repo("from");
    let to = scratch.repo("to");
    download(&from, NEW, &[("a.bin", "right")]);
    store_tree(&from, NEW, &[("a.bin", "right")]);
    write(&from.blob(&sha256("right")), "wrong");
    assert_eq!(import(&from, &to, false).partial_refs, ["main"]);
    assert!(!to.dir().exists());
}

/// All users can write to a shared cache, and root works in it.
#[test]
fn links_lead_nobody_out_of_a_repository() {
    let scratch = Scratch::new();
    let repo = scratch.repo("cache");
    let to = scratch.repo("to");
    let outside = scratch.0.path().join("outside");
    write(&outside.join("secret"), "secret");
    symlink("nowhere", outside.join("link")).unwrap();
    download(&repo, NEW, &[("a", "a")]);
    symlink(&outside, repo.dir().join("snapshots").join(OLD)).unwrap();
    symlink(outside.join("secret"), repo.dir().join("snapshots").join(NEW).join("stolen")).unwrap();
    symlink(&outside, repo.dir().join(".pins")).unwrap();

    for file in verify(&repo).defective {
        repo.take_away(&file).unwrap();
    }
    assert!(repo.pin(Pinned::All).is_err() && !repo.unpin(Some("secret"), false).unwrap());
    let done = import(&repo, &to, false);
    assert_eq!((done.copied, blobs_left(&to)), (1, 1), "{done:?}");
    repo.remove(&BTreeSet::from([OLD.to_owned(), NEW.to_owned()])).unwrap();
    assert!(!repo.dir().exists());
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 2);
}

#[test]
fn a_planted_file_does_not_make_a_shared_directory_managed() {
    let scratch = Scratch::new();
    let repo = scratch.repo("shared");
    download(&repo, NEW, &[("a", "a")]);
    let cache = scratch.0.path().join("shared");
    fs::set_permissions(&cache, fs::Permissions::from_mode(0o777)).unwrap();
    write(&cache.join(".managed"), "{}");
    assert_eq!(repo.scan().unwrap().revisions[0].used, None, "only a managed cache records use");
}
