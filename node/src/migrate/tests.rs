use super::*;
use hfcache_base::access::User;
use hfcache_base::meta::{FileKind, Limit, NewNode, Op, Presence, SetAttr, SetTime, Subject, Timestamp};
use hfcache_base::seam::Meta;
use hfcache_cache::cache::io::CacheIndex;
use hfcache_cache::{AccountCertainty, ClusterCache, wanted_for};
use hfcache_files::Caller;
use hfcache_layout::paths::{INCOMPLETE, LOCKS, LOST, MANAGED, WANTED};
use hfcache_layout::record::{CommitRecord, RECORD};
use hfcache_layout::tree::Tree;
use hfcache_layout::{CommitSource, ManagedSettings, Origin, Readers, RepoFile, RepoId, git_oid};
use hfcache_sim::mini::{Node, ROOT, World};
use serde_json::{Value, json};
use std::sync::atomic::Ordering::SeqCst;

const OLD: &str = "1111111111111111111111111111111111111111";
const NEW: &str = "2222222222222222222222222222222222222222";
/// This cluster has no leader that would build an index.
const CONVERSIONS: &[Conversion] = Conversion::ALL.split_last().expect("conversions").1;

fn repo(name: &str) -> RepoId {
    RepoId::from_directory(format!("models--{name}").as_bytes()).expect("a name")
}

fn store_of(node: &Node) -> Store {
    ClusterCache::new(&node.files, ROOT).requests
}

/// The record of the commit `OLD`, as 0.4.0 has written it.
fn record(source: CommitSource, readers: &Readers) -> Value {
    let record = CommitRecord { origin: Some(Origin::new(source, None, Timestamp(0))), ..Default::default() };
    json!({ "record": record, "readers": readers, "askers": null, "files": { "weights": 900, "dir/empty": 0 } })
}

fn download(readers: &Readers) -> Value {
    record(CommitSource::Upstream { url: "https://huggingface.co".into() }, readers)
}

/// With `is_kept`, the commit was in `.by-name`.
async fn put_evicted(store: &Store, name: &str, record: &Value, is_kept: Option<bool>) -> Result<()> {
    let dir = store.dir(&format!(".evicted/models--{name}")).await?;
    let path = format!(".evicted/models--{name}/{OLD}");
    if name == "large" {
        store.put(&path, record.to_string().as_bytes()).await?;
    } else {
        store.mark(&path).await?;
        store.put_attribute(store.find(&path).await?.ok_or(Kind::NotFound)?.ino, RECORD, record).await?;
    }
    let Some(is_kept) = is_kept else { return Ok(()) };
    let named = json!({ "commit": OLD, "is_kept": is_kept });
    store.put_attribute(dir.ino, b"trusted.hfcache.by-name", &named).await
}

/// Gives a repository a `main` that has only its list.
async fn put_main(store: &Store, name: &str) -> Result<()> {
    let repo = store.repo(&repo(name));
    store.ensure_repo(&repo.id).await?;
    let weights = RepoFile::of_blob("weights".into(), git_oid(b"newer"), 5);
    repo.writer().put_tree(NEW, &Tree::of(vec![weights])).await?;
    repo.branches().set_ref("main", NEW).await
}

/// A managed cache with all that needs a conversion.
async fn old_cache() -> Result<(World, Node, Store)> {
    let world = World::empty();
    let node = world.node();
    node.files.make(Caller::default(), ROOT, HUB.as_bytes(), NewNode::Directory, 0o755).await?;
    let store = store_of(&node);
    store.put(MANAGED, json!(ManagedSettings::default()).to_string().as_bytes()).await?;
    let (public, team) = (download(&Readers::Everybody), download(&Readers::Group(7)));
    put_evicted(&store, "plain", &public, Some(false)).await?;
    put_evicted(&store, "large", &public, None).await?;
    put_evicted(&store, "damaged", &json!({}), None).await?;
    put_evicted(&store, "upload", &record(CommitSource::Upload, &Readers::Everybody), Some(false)).await?;
    put_evicted(&store, "opened", &team, Some(false)).await?;
    put_evicted(&store, "team", &team, Some(false)).await?;
    store.permissions().set_readers(&store.ensure_repo(&repo("team")).await?, &Readers::Group(7)).await?;
    for (name, is_kept) in [("imported", true), ("moved-on", false)] {
        put_evicted(&store, name, &public, Some(is_kept)).await?;
        put_main(&store, name).await?;
    }

    store.ensure_repo(&repo("converted")).await?;
    store.add_left_out(&repo("converted"), OLD, &[("weights".to_owned(), 900)].into()).await?;

    let lost = store.ensure_repo(&repo("lost")).await?;
    store.mark(&format!("{LOST}/{}", lost.ino.0)).await?;
    for content in ["gone", "back"] {
        let aside = format!("models--lost/.damaged/{}.lost", git_oid(content.as_bytes()));
        store.put(&aside, b"????").await?;
        let file = store.find(&aside).await?.ok_or(Kind::NotFound)?;
        store.folders().hard_link(&format!("models--lost/folders/{NEW}/{content}"), file.ino).await?;
    }
    store.put(&repo("lost").blob_path(&git_oid(b"back")), b"back").await?;

    store.put(&repo("asked").wanted_path(5), br#"{"revision":"v1","path":"a"}"#).await?;
    let asked = store.find(&repo("asked").wanted_path(5)).await?.ok_or(Kind::NotFound)?;
    let mtime = Some(SetTime::To(Timestamp(7_000_000_000)));
    store.files.set_attr(asked.ino, SetAttr { mtime, ..SetAttr::default() }).await?;

    store.put("blobs/ab/abcd", b"shared").await?;
    for id in [repo("one"), repo("two")] {
        store.ensure_repo(&id).await?;
        store.symlink(&id.blob_path(&git_oid(b"shared")), "../../blobs/ab/abcd").await?;
    }
    Ok((world, node, store))
}

/// What is at each path of the cache, without locks, and without the temporary files that any crash can leave.
async fn contents(store: &Store) -> Result<BTreeMap<String, String>> {
    let mut found = BTreeMap::new();
    let mut todo = vec![(String::new(), store.dir("").await?)];
    while let Some((above, dir)) = todo.pop() {
        for (name, entry) in store.entries(&dir).await? {
            let path = format!("{above}{}", String::from_utf8_lossy(&name));
            let is_cleaned_up = above.ends_with("/blobs/") || above.starts_with(WANTED);
            if path == LOCKS || is_cleaned_up && path.ends_with(INCOMPLETE) {
                continue;
            }
            let what = match (entry.kind, entry.presence()) {
                (FileKind::Directory, _) if path == LOST => format!("{} marks", entry.size),
                (FileKind::Directory, presence) => {
                    todo.push((format!("{path}/"), entry.clone()));
                    format!("{presence:?} directory {:o}", entry.mode & 0o777)
                }
                (FileKind::Symlink, _) => store.read_link(&path).await?.unwrap_or_default(),
                (_, Presence::Present) => {
                    String::from_utf8_lossy(&store.read(&path, 1 << 20).await?.unwrap_or_default()).into()
                }
                (_, presence) => format!("{presence:?} {} bytes, {} names", entry.size, entry.nlink),
            };
            found.insert(path, what);
        }
    }
    Ok(found)
}

fn notes_of(node: &Node) -> Vec<String> {
    notes(node.meta.read_stale().as_ref(), ROOT).expect("read the mark")
}

#[tokio::test(start_paused = true)]
async fn an_old_cache_is_converted_once() -> Result<()> {
    let (_world, node, store) = old_cache().await?;
    Migration::new(&store).run(CONVERSIONS).await?;
    let found = contents(&store).await?;
    let absent = "Dropped 900 bytes, 2 names";
    let expected = [
        ("plain".to_owned(), "Dropped directory 755"),
        ("plain/refs/main".to_owned(), OLD),
        (format!("plain/snapshots/{OLD}/weights"), absent),
        (format!("plain/snapshots/{OLD}/dir/empty"), ""),
        (format!("plain/folders/{OLD}/weights"), absent),
        (format!("large/snapshots/{OLD}/weights"), absent),
        ("team".to_owned(), "Dropped directory 750"),
        (format!("team/snapshots/{OLD}/weights"), absent),
        ("imported/refs/by-name".to_owned(), OLD),
        ("imported/refs/main".to_owned(), NEW),
        ("moved-on/refs/main".to_owned(), NEW),
        (format!("moved-on/blobs/{}", git_oid(b"newer")), "Dropped 5 bytes, 1 names"),
        (format!("converted/folders/{OLD}/weights"), absent),
        (format!("lost/blobs/{}", git_oid(b"gone")), "Lost 4 bytes, 2 names"),
        (format!("lost/folders/{NEW}/back"), "back"),
        (format!("one/blobs/{}", git_oid(b"shared")), "shared"),
        (format!("two/blobs/{}", git_oid(b"shared")), "shared"),
    ];
    for (path, what) in expected {
        assert_eq!(found.get(&format!("models--{path}")).map(String::as_str), Some(what), "{path}");
    }
    let gone =
        [".evicted/", "blobs", "models--damaged", "models--upload", "models--opened", "models--lost/.d"];
    for path in found.keys() {
        assert!(!gone.iter().any(|gone| path.starts_with(gone)), "{path}");
    }
    let wanted = wanted_for(&ClusterCache::new(&node.files, ROOT), &User::SUPERUSER).await?;
    let wanted = Vec::from_iter(wanted.iter().map(|one| (one.uid, one.wanted.path.as_deref(), one.time)));
    assert_eq!(wanted, [(5, Some("a"), 7)]);
    assert!(store.stored_record(&repo("imported"), NEW).await?.is_some());
    assert!(notes_of(&node).is_empty());

    let commits = node.meta.commits.load(SeqCst);
    Migration::new(&store).run(CONVERSIONS).await?;
    assert_eq!(node.meta.commits.load(SeqCst), commits);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_crash_at_any_point_gives_the_same_result() -> Result<()> {
    let (_world, _node, store) = old_cache().await?;
    Migration::new(&store).run(CONVERSIONS).await?;
    let expected = contents(&store).await?;
    let mut has_shown_progress = false;
    for changes in 0.. {
        let (world, node, store) = old_cache().await?;
        let first = world.node();
        let session = first.meta.status().session.ok_or(Kind::Fenced)?;
        first.meta.crashes_after.store(changes, SeqCst);
        if Migration::new(&store_of(&first)).run(CONVERSIONS).await.is_ok() {
            assert!(changes > 100 && has_shown_progress, "{changes}");
            break;
        }
        world.cluster.run(Op::CloseSessions(vec![session]));
        has_shown_progress |= notes_of(&node).iter().any(|note| note.ends_with("commits, 0 of 8 done"));

        // A job that starts now finds all that the old release has shown.
        let migration = Migration::new(&store);
        migration.before_mount(true, || true).await?;
        let mounted = contents(&store).await?;
        let can_wait = |path: &str| path.starts_with("models--converted") || path.starts_with(WANTED);
        for (path, what) in expected.iter().filter(|(path, _)| !can_wait(path)) {
            assert_eq!(mounted.get(path), Some(what), "{path} after {changes} changes");
        }
        migration.run(CONVERSIONS).await?;
        assert_eq!(contents(&store).await?, expected, "after {changes} changes");
        assert!(notes_of(&node).is_empty());
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_node_that_may_not_convert_waits_for_another() -> Result<()> {
    let (world, node, store) = old_cache().await?;
    let reader = world.node_with(true, 1);
    let waiting = Migration::new(&store_of(&reader));
    let mut mounts = std::pin::pin!(waiting.before_mount(false, || true));
    assert!(tokio::time::timeout(Duration::from_secs(60), &mut mounts).await.is_err());
    assert_eq!(notes_of(&node), ["nodes mount once the cache of an earlier release is converted"]);
    Migration::new(&store).before_mount(true, || true).await?;
    mounts.await
}

#[tokio::test(start_paused = true)]
async fn a_full_cache_mounts_and_is_converted_when_it_has_room() -> Result<()> {
    let (_world, _node, store) = old_cache().await?;
    Migration::new(&store).run(CONVERSIONS).await?;
    let expected = contents(&store).await?;

    let (_world, node, store) = old_cache().await?;
    let subject = Subject::Tree(store.dir("").await?.ino);
    let set_quota = |inodes| node.meta.commit(Op::SetQuota { subject, limit: Limit { bytes: None, inodes } });
    set_quota(Some(1)).await?;
    let migration = Migration::new(&store);
    migration.before_mount(true, || true).await?;
    let notes = notes_of(&node);
    assert!(notes[0].contains("evicted commits has failed") && notes[0].contains("quota"), "{notes:?}");
    set_quota(None).await?;
    migration.run(CONVERSIONS).await?;
    assert_eq!(contents(&store).await?, expected);
    assert!(notes_of(&node).is_empty());
    Ok(())
}

/// Gives the next of these primary groups each time that it is asked, and then repeats the last.
struct Directory(AccountCertainty, parking_lot::Mutex<Vec<Option<u32>>>);

impl AccountNames for Directory {
    fn user_name(&self, _: u32) -> Option<String> {
        None
    }

    fn group(&self, _: &str) -> Option<u32> {
        None
    }

    fn groups(&self, _: u32) -> Vec<u32> {
        let mut answers = self.1.lock();
        Vec::from_iter(if answers.len() > 1 { answers.remove(0) } else { answers[0] })
    }

    fn certainty(&self, _: u32) -> AccountCertainty {
        self.0
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_account_tells_which_group_loses_an_upload() -> Result<()> {
    use AccountCertainty::{Current, Remembered, Unlisted};
    for (certainty, primary, is_closed) in [
        (Current, vec![Some(7)], true),
        (Current, vec![Some(8)], false),
        (Remembered, vec![Some(7)], false),
        (Unlisted, vec![None], false),
        // A process of the user starts meanwhile, or runs with the team's group.
        (Unlisted, vec![None, Some(8)], false),
        (Unlisted, vec![Some(7)], false),
        (Unlisted, vec![Some(8)], false),
    ] {
        let (_world, _node, store) = old_cache().await?;
        let (id, case) = (repo("team"), format!("{certainty:?} {primary:?}"));
        let origin = Origin::new(CommitSource::Upload, Some(5), Timestamp(0));
        store.put(&id.origin_path(NEW), json!(origin).to_string().as_bytes()).await?;
        store.repo(&id).branches().set_ref("main", NEW).await?;

        let accounts: Arc<dyn AccountNames> = Arc::new(Directory(certainty, primary.into()));
        let result = private::close(&store, &accounts, &id).await;
        assert_eq!(result.is_err(), certainty == Remembered, "{case}: {result:?}");
        let readers = store.permissions().readers(&store.ensure_repo(&id).await?).await?;
        assert_eq!(readers != Readers::Group(7), is_closed, "{case}");

        // `doctor` names what may have stayed open by mistake.
        let is_named = private::find(&store, &accounts).await?.contains(&(id, 7));
        assert_eq!(is_named, certainty != Current, "{case}");
    }
    Ok(())
}
