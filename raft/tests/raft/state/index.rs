//! The index: its answers, its build while the tree changes, and its check.

#![expect(clippy::unwrap_used, reason = "a failure ends the test")]

use super::support::*;
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView;
use hfcache_base::seam::index::{IndexStatus, name_order};
use hfcache_base::seeded_rng::SeededRng;
use hfcache_base::{InodeId, Kind, SessionId};
use hfcache_raft::kv::{Table, Write as _};
use hfcache_raft::state::apply;
use std::collections::{BTreeMap, BTreeSet};

const CLUSTER: SessionId = SessionId(0);
const ALL: usize = usize::MAX;

/// Reads two items at a time.
fn paged<T>(page: impl Fn(Option<&T>, usize) -> Option<Vec<T>>) -> Vec<T> {
    let mut all = Vec::new();
    loop {
        let next = page(all.last(), 2).unwrap();
        assert!(next.len() <= 2);
        if next.is_empty() {
            return all;
        }
        all.extend(next);
    }
}

/// Compares what the index says about [`NAMES`] with listings.
pub fn compare_answers(view: &dyn MetaView, with_trash: bool) {
    let mut entries = Vec::new();
    let mut dirs = vec![ROOT];
    while let Some(dir) = dirs.pop() {
        let listed = view.readdir(dir, 0, ALL).unwrap();
        for prefix in ["", "A--", "a--b-", "b"] {
            let mut names = Vec::from_iter(listed.iter().map(|entry| entry.name.clone()));
            names.retain(|name| {
                let name = String::from_utf8_lossy(name).to_lowercase();
                name.contains("--") && name.starts_with(&prefix.to_lowercase())
            });
            names.sort_by_key(|name| name_order(name));
            let page = |after: Option<&Vec<u8>>, limit| {
                view.indexed_names(dir, prefix.as_bytes(), after.map(Vec::as_slice), limit).unwrap()
            };
            assert_eq!(paged(page), names);
        }
        dirs.extend(listed.iter().filter(|e| e.attr.kind == FileKind::Directory).map(|e| e.attr.ino));
        entries.extend(listed.into_iter().map(|entry| (dir, entry)));
    }
    entries.sort_by_key(|(dir, _)| *dir);
    let mut hashes: BTreeMap<InodeId, BTreeSet<String>> = BTreeMap::new();
    for hash in [SHA1, SHA256] {
        let (mut files, mut links) = (Vec::new(), Vec::new());
        for (dir, DirEntry { name, attr, .. }) in &entries {
            let of_inode = hashes.entry(attr.ino).or_default();
            if attr.kind == FileKind::File && name == hash.as_bytes() {
                files.push(*dir);
                of_inode.insert(hash.into());
            }
            links.extend(
                view.readlink(attr.ino).is_ok_and(|to| to.ends_with(hash.as_bytes())).then_some(*dir),
            );
        }
        let page = |after: Option<&InodeId>, limit| {
            view.dirs_with_file(hash, after.copied().unwrap_or(InodeId(0)), limit).unwrap()
        };
        assert_eq!(paged(page), files);
        assert_eq!(view.dirs_with_link(hash, 1).unwrap().unwrap().len(), links.len().min(1));
        assert_eq!(view.dirs_with_link(hash, ALL).unwrap(), Some(links));
    }
    for (ino, names) in hashes {
        assert_eq!(view.hash_names(ino).unwrap(), Some(Vec::from_iter(names)));
    }
    if with_trash {
        compare_trash(view);
    }
}

fn compare_trash(view: &dyn MetaView) {
    let mut trash = view.trash(None, ALL).unwrap();
    trash.sort_by_key(|entry| (entry.path.clone(), entry.id.ino));
    let mut sums: BTreeMap<u32, Usage> = BTreeMap::new();
    for entry in &trash {
        let sum = sums.entry(entry.payer.uid).or_default();
        sum.bytes += entry.attr.allocated;
        sum.inodes += 1;
    }
    assert_eq!(view.trash_usage().unwrap(), Some(sums));
    for path in NAMES.map(str::as_bytes) {
        let below =
            trash.iter().filter(|entry| matches!(entry.path.strip_prefix(path), Some([] | [b'/', ..])));
        let page = |after: Option<&Trashed>, limit| {
            view.indexed_trash(path, after.map(|last| (last.path.as_slice(), last.id.ino)), limit).unwrap()
        };
        assert_eq!(paged(page), Vec::from_iter(below.cloned()));
    }
}

/// A state that needs several batches for its names, and for its trash.
struct Large {
    world: World,
    session: SessionId,
    dirs: Vec<InodeId>,
    rng: SeededRng,
}

impl Large {
    fn new() -> Self {
        let (mut world, session) = World::new();
        world.run(session, Op::SetTrash { retention: 600 }).unwrap();
        let mut this = Self { world, session, dirs: Vec::new(), rng: SeededRng::seeded(1 << 32) };
        let top = this.make(ROOT, "n", NewNode::Directory);
        for number in 0..600 {
            let dir = this.make(top, &format!("models--{number}"), NewNode::Directory);
            this.dirs.push(dir);
            for _ in 0..4 {
                let file = this.make(dir, SHA1, NewNode::File);
                this.apply(commit(file, vec![Piece::Inline(vec![1; number % 9 + 1])], 10)).unwrap();
                this.apply(unlink(dir, SHA1)).unwrap();
            }
            this.make(dir, SHA256, NewNode::File);
            this.make(dir, "n", link_to(SHA256));
        }
        this
    }

    /// Without the checks of [`World::run`], which read the whole state.
    fn apply(&mut self, op: Op) -> Result<Reply, Kind> {
        let command = self.world.command(self.session, op);
        apply(&mut self.world.store, Timestamp(self.world.now), &command).unwrap().reply
    }

    fn make(&mut self, dir: InodeId, name: &str, node: NewNode) -> InodeId {
        let Ok(Reply::Entry { attr, .. }) = self.apply(create(dir, name, node)) else { panic!("no entry") };
        attr.ino
    }

    /// Changes names and the trash all over the state.
    fn change(&mut self) {
        let trash = self.world.view().trash(None, ALL).unwrap();
        for _ in 0..200 {
            let [dir, other] = [(); 2].map(|()| self.dirs[self.rng.under(self.dirs.len() as u64) as usize]);
            let [name, new_name] = [(); 2].map(|()| NAMES[self.rng.under(6) as usize]);
            let id = trash[self.rng.under(trash.len() as u64) as usize].id;
            let op = match self.rng.under(9) {
                0 => create(dir, name, NewNode::File),
                1 => create(dir, name, link_to(new_name)),
                2 => unlink(dir, name),
                3 => rename(dir, name, other, new_name, RenameMode::Replace),
                4 => rename(dir, name, other, new_name, RenameMode::Exchange),
                5 => Op::Restore { id, parent: dir, name: name.into() },
                6 => Op::EmptyTrash(vec![id]),
                7 => chown(id.ino, 10 + self.rng.under(3) as u32, 20),
                _ => truncate(id.ino, self.rng.under(4)),
            };
            let _may_fail = self.apply(op);
        }
    }

    /// Returns the number of batches.
    fn finish_pass(&mut self, between: impl Fn(&mut Self)) -> usize {
        let mut batches = 0;
        while self.world.view().index_pass_since().unwrap().is_some() {
            between(self);
            self.apply(Op::BuildIndex).unwrap();
            batches += 1;
        }
        assert_eq!(self.world.view().index_difference().unwrap(), None);
        batches
    }

    /// Returns how many rows were mended.
    fn check(&mut self, between: impl Fn(&mut Self)) -> u64 {
        let Ok(Reply::Count(before)) = self.apply(Op::CheckIndex) else { panic!("no check") };
        self.finish_pass(|this| {
            assert!(this.world.view().index_status().unwrap().unwrap().is_being_checked);
            assert!(this.world.view().dirs_with_link(SHA256, 1).unwrap().is_some());
            between(this);
        });
        self.world.view().index_status().unwrap().unwrap().mended - before
    }
}

#[test]
fn nothing_is_stored_before_the_cluster_has_the_feature() {
    let (mut world, session) = World::new();
    world.file(session, ROOT, SHA1);
    assert_eq!(world.run(CLUSTER, Op::BuildIndex), Err(Kind::Version));
    assert_eq!(world.run(session, Op::CheckIndex), Err(Kind::NotFound));
    assert!(world.store.iter().all(|(table, key, _)| table != Table::Index && !key.starts_with(b"index")));
    assert_eq!(world.view().dirs_with_file(SHA1, InodeId(0), 9).unwrap(), None);
    world.begin_index();
    assert_eq!(world.view().dirs_with_file(SHA1, InodeId(0), 9).unwrap(), Some(vec![ROOT]));
}

#[test]
fn the_index_is_built_and_checked_while_everything_changes() {
    let mut large = Large::new();
    large.world.begin_index();
    let batches = large.finish_pass(|large| {
        assert_eq!(large.world.view().dirs_with_link(SHA256, 1).unwrap(), None);
        assert_eq!(large.world.view().trash_usage().unwrap(), None);
        large.change();
    });
    assert!(batches >= 3, "{batches}");
    let status = IndexStatus { is_being_checked: false, mended: 0 };
    assert_eq!(large.world.view().index_status().unwrap(), Some(status));
    assert_eq!(large.check(Large::change), 0);
    compare_answers(&large.world.view(), true);
}

#[test]
fn a_check_mends_missing_stray_and_wrong_rows() {
    let mut large = Large::new();
    large.world.begin_index();
    large.finish_pass(|_| ());
    // Takes the rows of an earlier state, so that some of each kind are missing and some stand for nothing.
    let rows = |large: &Large| -> BTreeMap<Vec<u8>, Vec<u8>> {
        let rows = large.world.store.iter().filter(|(table, ..)| *table == Table::Index);
        rows.map(|(_, key, value)| (key.to_vec(), value.to_vec())).collect()
    };
    (0..3).for_each(|_| large.change());
    let mut wrong = rows(&large);
    wrong.extend([vec![], vec![1, 200], vec![5, 0, 0, 0, 99], vec![255]].map(|key| (key, vec![7])));
    (0..3).for_each(|_| large.change());
    let damage = |large: &mut Large| {
        let right = rows(large);
        right.keys().for_each(|key| large.world.store.delete(Table::Index, key).unwrap());
        wrong.iter().for_each(|(key, value)| large.world.store.put(Table::Index, key, value).unwrap());
        assert!(large.world.view().index_difference().unwrap().is_some());
        let keys: BTreeSet<&Vec<u8>> = right.keys().chain(wrong.keys()).collect();
        keys.into_iter().filter(|key| right.get(*key) != wrong.get(*key)).count() as u64
    };
    let damaged = damage(&mut large);
    assert_eq!(large.check(|_| ()), damaged);
    assert_eq!(large.check(|_| ()), 0);

    damage(&mut large);
    assert!(large.check(Large::change) > 0);
}

#[test]
fn a_file_in_the_trash_counts_for_whoever_pays_for_it_now() {
    let (mut world, session) = World::new();
    world.begin_index();
    world.run(session, Op::SetTrash { retention: 600 }).unwrap();
    let file = world.file(session, ROOT, "n");
    world.run(session, chown(file, 0, 0)).unwrap();
    world.run(session, unlink(ROOT, "n")).unwrap();
    world.run(session, commit(file, vec![Piece::Inline(vec![1; 9])], 9)).unwrap();
    let value = Payer { uid: 7, gid: 8 }.to_bytes();
    let name = Payer::XATTR.to_vec();
    world
        .run(session, Op::SetXattr { ino: file, name, value, mode: XattrMode::Any, kill_sgid: false })
        .unwrap();
    assert_eq!(world.view().trash_usage().unwrap(), Some([(7, Usage { bytes: 9, inodes: 1 })].into()));
}
