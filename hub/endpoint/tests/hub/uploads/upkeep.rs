//! What would only grow gets an end, and none of it goes to the trash.

use super::Desk;
use hfcache_base::InodeId;
use hfcache_base::meta::{Op, SetAttr, SetTime, Timestamp, XattrMode};
use hfcache_base::seam::Meta;
use hfcache_sim::mini::{ROOT, flock};

const DAY: i64 = 86_400 * 1_000_000_000;
const DANGLING: &str = "trusted.hfcache.dangling";

impl Desk {
    /// With the repository `acme/tiny` and a trash. Also returns the directory of the cache.
    async fn with_trash() -> (Self, InodeId) {
        let desk = Self::new().await;
        desk.create().await;
        desk.node.meta.commit(Op::SetTrash { retention: 86_400 }).await.expect("turn the trash on");
        let cache = desk.node.lookup(ROOT, "hub").await.expect("find the cache").attr.ino;
        (desk, cache)
    }

    async fn directory(&self, parent: InodeId, name: &str) -> InodeId {
        match self.node.lookup(parent, name).await {
            Ok(found) => found.attr.ino,
            Err(_) => self.node.mkdir(parent, name).await.expect("make a directory"),
        }
    }

    async fn make_old(&self, ino: InodeId, days: i64) {
        let then = Timestamp(self.node.files.clock().wall().0 - days * DAY);
        let set = SetAttr { mtime: Some(SetTime::To(then)), ..SetAttr::default() };
        self.node.setattr(ino, set).await.expect("make it old");
    }

    /// Sorted, without hidden ones.
    async fn names(&self, dir: InodeId) -> Vec<String> {
        let rows = self.node.list(dir, 100, false).await;
        let mut names =
            Vec::from_iter(rows.iter().map(|row| String::from_utf8_lossy(&row.name).into_owned()));
        names.retain(|name| !name.starts_with('.'));
        names.sort();
        names
    }

    fn trashed(&self) -> usize {
        self.node.meta.read_stale().trash(None, 100).expect("read the trash").len()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_end_when_they_are_old_or_fulfilled() {
    let (desk, cache) = Desk::with_trash().await;
    let wanted = desk.directory(cache, ".wanted").await;
    for (repo, uid, revision, days) in [
        ("acme--TINY", 1, "main", 0),
        ("acme--tiny", 1, "main", 0),
        ("acme--tiny", 2, "v2", 0),
        ("acme--typo", 1, "main", 201),
        ("acme--waits", 1, "main", 190),
    ] {
        let dir = desk.directory(wanted, &format!("models--{repo}")).await;
        let request = format!(r#"{{"revision":"{revision}","requests":[[{{"revision":"{revision}"}},0]]}}"#);
        desk.make_old(desk.node.put(dir, &format!("{uid}.json"), request.as_bytes()).await, days).await;
    }
    desk.directory(wanted, "models--acme--empty").await;
    for lock in ["1.lock", "3.lock"] {
        desk.make_old(desk.node.put(wanted, lock, b"").await, 2).await;
    }
    let tiny = desk.directory(wanted, "models--acme--tiny").await;
    let asked = desk.node.getattr(tiny).await.expect("a directory").mtime;
    desk.clean_up().await;
    assert_eq!(desk.names(wanted).await, ["models--acme--tiny", "models--acme--waits"]);
    assert_eq!(desk.names(tiny).await, ["2.json"]);
    assert_eq!(desk.node.getattr(tiny).await.expect("a directory").mtime, asked);
    assert_eq!(desk.trashed(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_go_after_their_repository_unless_somebody_may_need_them() {
    let (desk, cache) = Desk::with_trash().await;
    let locks = desk.directory(cache, ".locks").await;
    desk.node.symlink(cache, "models--alias", "models--acme--tiny").await.expect("make an alias");
    for (name, days) in [("alias", 2), ("gone", 2), ("held", 2), ("new", 0)] {
        let dir = desk.directory(locks, &format!("models--{name}")).await;
        let file = desk.node.put(dir, "commit.lock", b"").await;
        desk.make_old(file, days).await;
        desk.make_old(dir, days).await;
        if name == "held" {
            desk.node.lock(file, flock(u64::MAX, true), false).await.expect("take the lock");
        }
    }
    let mut expected = desk.names(locks).await;
    desk.clean_up().await;
    expected.retain(|name| name != "models--gone");
    assert_eq!(desk.names(locks).await, expected);
    assert_eq!(desk.trashed(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_automatic_links_go_long_after_their_repository() {
    let (desk, cache) = Desk::with_trash().await;
    let mut links = Vec::new();
    for (name, target, is_redirect) in [
        ("models--ACME--gone", "models--acme--gone", false),
        ("models--back", "models--acme--tiny", true),
        ("models--chosen", "models--acme--gone", false),
        ("models--old", "models--acme--gone", true),
    ] {
        let link = desk.node.symlink(cache, name, target).await.expect("make a link");
        if is_redirect {
            let marked = desk.node.setxattr(link, "trusted.hfcache.redirect", b"1", XattrMode::Any).await;
            marked.expect("mark the link");
        }
        links.push(link);
    }
    let all = desk.names(cache).await;
    desk.clean_up().await;
    desk.clean_up().await;
    assert_eq!(desk.names(cache).await, all);
    assert!(desk.node.getxattr(links[0], DANGLING).await.is_ok());
    for link in &links {
        desk.node.setxattr(*link, DANGLING, b"1", XattrMode::Any).await.expect("make it old");
    }
    desk.clean_up().await;
    assert_eq!(desk.names(cache).await, ["models--acme--tiny", "models--back", "models--chosen"]);
    assert!(desk.node.getxattr(links[1], DANGLING).await.is_err());
    assert_eq!(desk.trashed(), 0);
}
