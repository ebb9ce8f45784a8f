//! One suite for both ways to reach the files of a cache.

use super::add::{Addition, NewCommit, NotMoved};
use super::branches::NotMovedReason;
use super::cluster::node_cache::ClusterCache;
use super::directory::PlainCache;
use super::inspect::Defect;
use super::io::CacheIo;
use super::policy::RemovalMode;
use super::repo::Repo;
use hfcache_base::Kind;
use hfcache_base::meta::FileKind;
use hfcache_layout::etag::git_oid;
use hfcache_layout::origin::{CommitSource, Origin};
use hfcache_layout::paths::{HUB, RepoLock};
use hfcache_layout::pins::{Pin, Pinned};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::tree::{RepoFile, Tree};
use hfcache_sim::mini::{ROOT, World};
use std::collections::BTreeSet;
use std::sync::Arc;

const OLD: &str = "1111111111111111111111111111111111111111";
const NEW: &str = "2222222222222222222222222222222222222222";

/// Paths with their content.
type Files<'a> = &'a [(&'a str, &'a str)];

const FIRST: Files<'_> = &[("README.md", "old"), ("a/same", "x"), ("b/same", "x"), ("empty", "")];
const SECOND: Files<'_> = &[("README.md", "new"), ("a/same", "x"), ("b/same", "x"), ("empty", "")];

macro_rules! on_both {
    ($($case:ident),* $(,)?) => {
        mod in_the_cluster {
            use super::*;
            $(#[tokio::test(flavor = "multi_thread")]
            async fn $case() {
                let node = World::empty().node();
                node.mkdir(ROOT, HUB).await.unwrap();
                super::$case(repo_in(Arc::new(ClusterCache::new(&node.files, ROOT).requests))).await;
            })*
        }

        mod in_a_directory {
            use super::*;
            $(#[test]
            fn $case() {
                let temporary = tempfile::tempdir().unwrap();
let dir = temporary.path().to_owned();
                futures::executor::block_on(super::$case(repo_in(PlainCache::new(&dir).io())));
            })*
        }
    };
}

on_both!(
    a_commit_has_the_layout_of_the_clients,
    nothing_is_added_without_its_blobs_or_against_the_list,
    a_branch_waits_for_the_files_that_it_had,
    a_held_branch_stays,
    removing_keeps_what_other_commits_need,
    only_empty_directories_give_way_to_a_branch,
    locks_exclude_each_other,
    changes_never_follow_links,
    wrong_and_dangling_links_are_found,
);

fn repo_in(io: Arc<dyn CacheIo>) -> Repo {
    Repo { id: RepoId::new(RepoKind::Model, "acme/tiny").unwrap(), io }
}

fn oid(content: &str) -> String {
    git_oid(content.as_bytes())
}

fn tree(files: Files<'_>) -> Tree {
    let file = |(path, content): &(&str, &str)| {
        RepoFile::of_blob((*path).into(), oid(content), content.len() as u64)
    };
    Tree::of(files.iter().map(file).collect())
}

fn addition(commit: NewCommit, source: CommitSource) -> Addition {
    let refs = vec![("main".into(), commit.commit.clone())];
    Addition {
        continues: false,
        shares_data: false,
        stamps: Default::default(),
        claims: Default::default(),
        commits: vec![commit],
        refs,
        keeps_refs: false,
        aliases: Vec::new(),
        origin: Origin::new(source, Some(7), hfcache_layout::from_unix_seconds(5)),
    }
}

async fn store(repo: &Repo, content: &str) {
    repo.io.make_dir(&repo.id.directory()).await.unwrap();
    repo.io.put(&repo.id.blob_path(&oid(content)), content.as_bytes()).await.unwrap();
}

/// Adds a complete commit as `main`.
async fn add(repo: &Repo, commit: &str, files: Files<'_>) -> NotMoved {
    for (_, content) in files {
        store(repo, content).await;
    }
    let lock = repo.lock(RepoLock::Commit).await.unwrap();
    repo.writer()
        .add(&lock, &addition(NewCommit::complete(commit, tree(files)), CommitSource::Upload))
        .await
        .unwrap()
}

async fn main_of(repo: &Repo) -> String {
    repo.commit("main").await.unwrap().unwrap()
}

async fn held(repo: &Repo, commit: &str) -> String {
    Vec::from_iter(repo.cached_files(commit).await.unwrap()).join(" ")
}

async fn a_commit_has_the_layout_of_the_clients(repo: Repo) {
    add(&repo, OLD, FIRST).await;
    let link = repo.io.read_link(&format!("models--acme--tiny/snapshots/{OLD}/b/same")).await.unwrap();
    assert_eq!(link, Some(format!("../../../blobs/{}", oid("x"))));
    assert_eq!(repo.io.read("models--acme--tiny/refs/main", 99).await.unwrap().unwrap(), OLD.as_bytes());
    assert_eq!(held(&repo, OLD).await, "README.md a/same b/same empty");
    assert_eq!(repo.commit(&OLD[..7]).await.unwrap().as_deref(), Some(OLD));
    assert_eq!(repo.commit("../refs/main").await.unwrap(), None);

    let lock = repo.lock(RepoLock::Commit).await.unwrap();
    repo.writer()
        .add(&lock, &addition(NewCommit::complete(OLD, tree(FIRST)), CommitSource::Unmanaged))
        .await
        .unwrap();
    let scan = repo.scanner().scan().await.unwrap();
    assert_eq!((scan.size(), scan.revisions[0].missing), (4, Some(0)));
    assert_eq!(
        scan.revisions[0].origin.as_ref().unwrap().source,
        CommitSource::Upload,
        "the first one counts"
    );
}

async fn nothing_is_added_without_its_blobs_or_against_the_list(repo: Repo) {
    add(&repo, OLD, FIRST).await;
    let lock = repo.lock(RepoLock::Commit).await.unwrap();
    for (commit, path, content, kind) in [
        (NEW, "README.md", "not stored", Kind::Changed),
        (NEW, "../outside", "x", Kind::Invalid),
        (OLD, "README.md", "x", Kind::Corrupt),
        (OLD, "unlisted", "x", Kind::Corrupt),
    ] {
        let files = vec![(path.into(), oid(content))];
        let new = NewCommit { commit: commit.into(), files, ..NewCommit::default() };
        assert_eq!(
            repo.writer().add(&lock, &addition(new, CommitSource::Upload)).await.unwrap_err().kind(),
            kind
        );
    }
    assert_eq!(repo.commits().await.unwrap(), BTreeSet::from([OLD.into()]));
    assert_eq!(repo.entry(OLD, "README.md".into()).await.unwrap().etag, Some(oid("old")));
}

async fn a_branch_waits_for_the_files_that_it_had(repo: Repo) {
    add(&repo, OLD, FIRST).await;
    repo.writer().put_tree(NEW, &tree(SECOND)).await.unwrap();
    let lock = repo.lock(RepoLock::Commit).await.unwrap();
    repo.branches().follow_upstream(&lock, "main", NEW).await.unwrap();
    drop(lock);
    repo.branches().advance(NEW).await.unwrap();
    assert_eq!(main_of(&repo).await, OLD);
    assert_eq!(repo.branches().pending("main").await.unwrap(), Some((OLD.into(), NEW.into())));
    assert_eq!(held(&repo, NEW).await, "a/same b/same empty", "unchanged files are linked");

    store(&repo, "new").await;
    repo.writer().link(NEW, "README.md", &oid("new")).await.unwrap();
    repo.branches().advance(NEW).await.unwrap();
    assert_eq!((main_of(&repo).await.as_str(), repo.branches().pending("main").await.unwrap()), (NEW, None));
}

async fn a_held_branch_stays(repo: Repo) {
    add(&repo, OLD, FIRST).await;
    let hold =
        |branch: &str| Pin { what: Pinned::Branch(branch.into()), owner: Some(7), pod: None, until: None };
    assert_eq!(repo.pin(&hold("other")).await.unwrap_err().kind(), Kind::NotFound);
    repo.pin(&hold("main")).await.unwrap();
    assert_eq!(add(&repo, NEW, SECOND).await, NotMoved::from([("main".into(), NotMovedReason::Held)]));
    assert_eq!(main_of(&repo).await, OLD);
    assert!(!repo.unpin(None, |pin| pin.owner == Some(8)).await.unwrap());
    assert!(repo.unpin(Some(OLD), |pin| pin.owner == Some(7)).await.unwrap());
    assert_eq!((add(&repo, NEW, SECOND).await, main_of(&repo).await.as_str()), (NotMoved::new(), NEW));
}

async fn removing_keeps_what_other_commits_need(repo: Repo) {
    for how in [RemovalMode::AtOnce, RemovalMode::InPlace] {
        add(&repo, OLD, FIRST).await;
        add(&repo, NEW, SECOND).await;
        let lock = repo.lock_to_remove().await.unwrap();
        repo.remover().remove(&lock, &BTreeSet::from([NEW.into()]), how).await.unwrap();
        assert_eq!(repo.blobs().await.unwrap(), BTreeSet::from(["old", "x", ""].map(oid)));
        assert_eq!((repo.refs().await.unwrap(), repo.origin(NEW).await.unwrap()), (Vec::new(), None));
        assert_eq!(held(&repo, OLD).await, "README.md a/same b/same empty");
        repo.remover().remove(&lock, &BTreeSet::from([OLD.into()]), how).await.unwrap();
        assert_eq!(repo.io.stat(&repo.id.directory()).await.unwrap(), None);
    }
}

async fn only_empty_directories_give_way_to_a_branch(repo: Repo) {
    add(&repo, OLD, FIRST).await;
    let places = [repo.id.ref_path("dev"), repo.id.upstream_path("dev"), repo.id.behind_path("dev")];
    for place in &places {
        repo.io.make_dir(&format!("{place}/a/b")).await.unwrap();
    }
    repo.branches().set_ref("dev", OLD).await.unwrap();
    assert_eq!(repo.read_ref("dev").await.unwrap().as_deref(), Some(OLD));
    for place in &places[1..] {
        assert_eq!(repo.io.stat(place).await.unwrap(), None);
    }
    repo.branches().set_ref("fix/a/b", OLD).await.unwrap();
    assert!(repo.branches().set_ref("fix", OLD).await.is_err());
    assert_eq!(repo.read_ref("fix/a/b").await.unwrap().as_deref(), Some(OLD));
}

async fn locks_exclude_each_other(repo: Repo) {
    let path = repo.id.lock_path(RepoLock::Commit);
    assert!(!repo.io.is_locked(&path).await);
    let lock = repo.lock(RepoLock::Commit).await.unwrap();
    assert!(repo.io.is_locked(&path).await);
    assert_eq!(repo.io.lock(&path, false).await.err().map(|e| e.kind()), Some(Kind::WouldBlock));
    // A client waits for the gateway while it has the lock of the blob.
    let _client = repo.lock(RepoLock::Client(&oid("x"))).await.unwrap();
    repo.io.lock(&repo.id.lock_path(RepoLock::Download(&oid("x"))), false).await.unwrap();
    drop(lock);
    repo.lock(RepoLock::Commit).await.unwrap();
}

async fn changes_never_follow_links(repo: Repo) {
    repo.io.make_dir(&repo.id.directory()).await.unwrap();
    repo.io.put("outside/main", b"kept").await.unwrap();
    repo.io.symlink(&repo.id.path("refs"), "../outside").await.unwrap();
    assert!(repo.branches().set_ref("main", OLD).await.is_err());
    assert!(!repo.io.remove(&repo.id.ref_path("main")).await.unwrap_or(false));
    repo.io.remove_all(&repo.id.directory()).await.unwrap();
    assert_eq!(repo.io.list("outside").await.unwrap(), [("main".to_owned(), FileKind::File)]);
    assert_eq!(repo.io.read("outside/main", 4).await.unwrap().unwrap(), b"kept");
    assert_eq!(repo.io.read("outside/main", 3).await.unwrap_err().kind(), Kind::TooLarge);
}

async fn wrong_and_dangling_links_are_found(repo: Repo) {
    add(&repo, OLD, FIRST).await;
    repo.writer().link(OLD, "a/same", &oid("old")).await.unwrap();
    repo.io.remove(&repo.id.blob_path(&oid(""))).await.unwrap();
    let found = repo.inspector().inspect(None).await.unwrap().defective;
    let defects: Vec<_> = found.iter().map(|file| (file.path.as_str(), file.defect.clone())).collect();
    assert_eq!(defects, [("a/same", Defect::Mismatch), ("empty", Defect::Dangling)]);
    for file in &found {
        assert!(repo.inspector().take_away(file).await.unwrap());
    }
    assert_eq!(held(&repo, OLD).await, "README.md b/same");
}

#[test]
fn a_long_history_is_added_in_steps_that_end_with_its_branches() {
    let commit = |number: u32| NewCommit { commit: format!("{number:040}"), ..NewCommit::default() };
    let all = Addition {
        commits: (0..10).map(commit).collect(),
        refs: vec![("main".into(), commit(3).commit)],
        ..addition(commit(0), CommitSource::Upload)
    };
    let steps = all.in_steps(4_000);
    steps.iter().for_each(|step| step.check().unwrap());
    let shape =
        Vec::from_iter(steps.iter().map(|step| (step.commits.len(), step.refs.len(), step.continues)));
    assert_eq!(shape, [(4, 0, true), (4, 0, true), (2, 1, false)]);
}
