//! The state as seen by the readers of a light member.

use super::cached_state::CachedState;
use super::snapshot::{DecidedSnapshot, only_on_replicas};
use crate::delegations::Delegations;
use crate::kv::Memory;
use crate::member::query::{Query, TRASH_PAGE_MAX};
use crate::member::route::Route;
use crate::state::StateView;
use futures::future::try_join_all;
use hfcache_base::meta::{
    Attr, ChunkRef, Content, DirEntry, Quota, Rate, Session, SetAttr, Share, Subject, Timestamp, Token,
    Totals, TrashId, Trashed, Usage,
};
use hfcache_base::seam::index::IndexStatus;
use hfcache_base::seam::{Fetch, MetaView};
use hfcache_base::{ChunkId, InodeId, Kind, LightMember, NodeId, Result, SessionId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const CONCURRENT_QUERIES: usize = 32;

/// What the serving replica has answered for this reader, and when that is settled.
type Answers = Vec<(Query, Arc<Memory>, u64)>;

pub(super) struct LightView {
    cached_state: Arc<CachedState>,
    delegations: Arc<Delegations>,
    snapshot: DecidedSnapshot,
    answers: Answers,
    unanswered: RefCell<Vec<Query>>,
    recalls: RefCell<BTreeSet<InodeId>>,
}

impl LightView {
    pub fn boxed(
        cached_state: Arc<CachedState>,
        delegations: Arc<Delegations>,
        answers: Answers,
    ) -> Box<dyn MetaView> {
        let snapshot = cached_state.snapshot();
        let (unanswered, recalls) = Default::default();
        Box::new(Self { cached_state, delegations, snapshot, answers, unanswered, recalls })
    }

    fn state(&self) -> StateView<&DecidedSnapshot> {
        StateView::new(&self.snapshot)
    }

    fn is_own(&self, session: SessionId) -> bool {
        self.cached_state.session.state().id == Some(session)
    }

    /// The directory that an inode belongs to, if another node decides about it.
    fn delegated_home(&self, ino: InodeId) -> Option<InodeId> {
        let dir = self.state().home(ino).ok()??;
        self.state().session_of(dir).ok()?.filter(|session| !self.is_own(*session)).map(|_| dir)
    }

    /// Reads something about an inode from the cache.
    fn cached<T>(
        &self,
        ino: InodeId,
        read: impl FnOnce(StateView<&DecidedSnapshot>) -> Result<T>,
    ) -> Result<T> {
        let missing = || self.snapshot.accessed().missing.len();
        let before = missing();
        let value = read(self.state());
        // The state takes a missing row for damage.
        let value = if missing() > before { Err(Kind::Uncached.into()) } else { value };
        self.recalls.borrow_mut().extend(self.delegated_home(ino));
        value
    }

    fn asked<T>(&self, query: Query, read: impl FnOnce(StateView<&Memory>) -> Result<T>) -> Result<T> {
        let Some((_, rows, settles_at)) = self.answers.iter().find(|(asked, ..)| *asked == query) else {
            self.unanswered.borrow_mut().push(query);
            return Err(Kind::Uncached.into());
        };
        let mut accessed = self.snapshot.accessed();
        accessed.settles_at = accessed.settles_at.max(*settles_at);
        read(StateView::new(rows))
    }
}

impl Drop for LightView {
    fn drop(&mut self) {
        let missing = std::mem::take(&mut self.snapshot.accessed().missing);
        if !missing.is_empty() {
            self.cached_state.want(&missing);
        }
    }
}

/// Reads from the cache; the first argument is the inode.
macro_rules! cached {
    ($(fn $name:ident(&self, $ino:ident: InodeId $(, $arg:ident: $type:ty)*) -> $result:ty;)*) => {
        $(fn $name(&self, $ino: InodeId $(, $arg: $type)*) -> $result {
            self.cached($ino, |state| state.$name($ino $(, $arg)*))
        })*
    };
}

/// Asks the serving replica.
macro_rules! asked {
    ($(fn $name:ident(&self $(, $arg:ident: $type:ty)*) -> $result:ty = $query:expr;)*) => {
        $(fn $name(&self $(, $arg: $type)*) -> $result {
            self.asked($query, |state| state.$name($($arg),*))
        })*
    };
}

impl MetaView for LightView {
    fn settles_at(&self) -> Option<u64> {
        Some(self.snapshot.accessed().settles_at).filter(|index| !self.cached_state.is_settled(*index))
    }

    fn recalls(&self) -> BTreeSet<InodeId> {
        self.recalls.take()
    }

    fn is_incomplete(&self) -> bool {
        !self.snapshot.accessed().missing.is_empty() || !self.unanswered.borrow().is_empty()
    }

    fn fetch(&self, deadline: Duration) -> Option<Fetch> {
        if !self.is_incomplete() {
            return None;
        }
        let missing = std::mem::take(&mut self.snapshot.accessed().missing);
        let queries = self.unanswered.take();
        let cached_state = self.cached_state.clone();
        let mut answers = self.answers.clone();
        // Without a lease, the reader has not asked for the newest state.
        let is_exact = cached_state.known.lock().lease > cached_state.clock.now();
        // The serving replica only knows of the decisions that are recorded.
        let lacks_decisions = queries
            .iter()
            .filter_map(Query::decided_prefix)
            .any(|prefix| self.snapshot.changes_index(&prefix));
        let delegations = self.delegations.clone();
        Some(Box::pin(async move {
            if lacks_decisions {
                cached_state.session.within(deadline, delegations.recorded()).await??;
            }
            // Content without links is deleted, so a replica that is behind must never say that there are none.
            let is_exact =
                |query: &Query| is_exact || lacks_decisions || matches!(query, Query::DirsWithLink(..));
            for some in queries.chunks(CONCURRENT_QUERIES) {
                let asked = try_join_all(
                    some.iter().map(|query| cached_state.answer(query.clone(), is_exact(query), deadline)),
                );
                let asked = cached_state.session.unless_lost(asked).await?;
                answers.extend(
                    some.iter().zip(asked).map(|(query, (rows, at))| (query.clone(), Arc::new(rows), at)),
                );
            }
            cached_state.session.unless_lost(cached_state.fetch(missing, deadline)).await?;
            Ok(Self::boxed(cached_state, delegations, answers))
        }))
    }

    fn is_elsewhere(&self, ino: InodeId) -> bool {
        self.delegated_home(ino).is_some()
    }

    fn is_delegated_here(&self, dir: InodeId) -> bool {
        self.state().session_of(dir).ok().flatten().is_some_and(|session| self.is_own(session))
    }

    fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr> {
        let attr = self.cached(parent, |state| state.lookup(parent, name))?;
        self.cached(attr.ino, |_| Ok(attr))
    }

    fn has_attr(&self, ino: InodeId, set: &SetAttr) -> Result<bool> {
        match self.cached(ino, |state| state.has_attr(ino, set)) {
            Err(e) if e.kind() == Kind::NotSupported => Ok(false),
            result => result,
        }
    }

    cached! {
        fn attr(&self, ino: InodeId) -> Result<Attr>;
        fn parent(&self, dir: InodeId) -> Result<InodeId>;
        fn directory_of(&self, ino: InodeId) -> Result<InodeId>;
        fn readdir(&self, dir: InodeId, after: u64, limit: usize) -> Result<Vec<DirEntry>>;
        fn readlink(&self, ino: InodeId) -> Result<Vec<u8>>;
        fn content(&self, ino: InodeId) -> Result<(Attr, Content)>;
        fn path(&self, dir: InodeId) -> Result<Vec<u8>>;
        fn xattr(&self, ino: InodeId, name: &[u8]) -> Result<Option<Vec<u8>>>;
        fn xattrs(&self, ino: InodeId) -> Result<Vec<Vec<u8>>>;
    }

    asked! {
        fn kept_for(&self, session: SessionId) -> Result<BTreeSet<InodeId>> = Query::KeptFor(session);
        fn is_spent(&self, id: ChunkId) -> Result<bool> = Query::IsSpent(id);
        fn sessions(&self) -> Result<Vec<Session>> = Query::Sessions;
        fn maintenance(&self) -> Result<BTreeMap<NodeId, Timestamp>> = Query::Maintenance;
        fn usage(&self, of: Subject) -> Result<Usage> = Query::Usage(of);
        fn quotas(&self) -> Result<Vec<Quota>> = Query::Quotas;
        fn quotas_on(&self, ino: InodeId) -> Result<Vec<Quota>> = Query::QuotasOn(ino);
        fn shares(&self) -> Result<Vec<(InodeId, Share)>> = Query::Shares;
        fn trash_entries(&self) -> Result<u64> = Query::TrashEntries;
        fn trash_retention(&self) -> Result<u64> = Query::TrashRetention;
        fn light_member_with_key(&self, key: &[u8; 32]) -> Result<Option<LightMember>> = Query::LightMemberWithKey(*key);
        fn light_members(&self) -> Result<Vec<LightMember>> = Query::LightMembers;
    }

    fn trash(&self, after: Option<TrashId>, limit: usize) -> Result<Vec<Trashed>> {
        let mut all: Vec<Trashed> = Vec::new();
        loop {
            let after = all.last().map(|last| last.id).or(after);
            let most = (limit - all.len()).min(TRASH_PAGE_MAX);
            let page = self.asked(Query::Trash(after, most), |state| state.trash(after, most))?;
            let is_last = page.len() < most || all.len() + most == limit;
            all.extend(page);
            if is_last {
                return Ok(all);
            }
        }
    }

    fn indexed_names(
        &self,
        dir: InodeId,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Option<Vec<Vec<u8>>>> {
        // The directory may only exist here so far.
        let is_directory = self.parent(dir);
        let query = Query::IndexedNames { dir, prefix: prefix.to_vec(), after: after.map(Vec::from), limit };
        let names = self.asked(query, |state| {
            // It may have been returned since, but this answer lacks the decisions.
            if state.session_of(dir)?.is_some_and(|session| !self.is_own(session)) {
                self.recalls.borrow_mut().insert(dir);
            }
            state.ask_index(|index| index.names(dir, prefix, after, limit))
        });
        is_directory.and(names)
    }

    fn dirs_with_file(&self, hash: &str, after: InodeId, limit: usize) -> Result<Option<Vec<InodeId>>> {
        let query = Query::DirsWithFile(hash.to_owned(), after, limit);
        self.asked(query, |state| state.dirs_with_file(hash, after, limit))
    }

    fn dirs_with_link(&self, hash: &str, limit: usize) -> Result<Option<Vec<InodeId>>> {
        self.asked(Query::DirsWithLink(hash.to_owned(), limit), |state| state.dirs_with_link(hash, limit))
    }

    fn links_named(&self, dir: InodeId, target: &[u8]) -> Result<Option<Vec<Vec<u8>>>> {
        self.asked(Query::LinksNamed(dir, target.to_vec()), |state| state.links_named(dir, target))
    }

    fn hash_names(&self, file: InodeId) -> Result<Option<Vec<String>>> {
        self.asked(Query::HashNames(file), |state| state.hash_names(file))
    }

    fn trash_usage(&self) -> Result<Option<BTreeMap<u32, Usage>>> {
        self.asked(Query::TrashUsage, |state| state.trash_usage())
    }

    fn indexed_trash(
        &self,
        path: &[u8],
        after: Option<(&[u8], InodeId)>,
        limit: usize,
    ) -> Result<Option<Vec<Trashed>>> {
        let last = after.map(|(path, ino)| (path.to_vec(), ino));
        let query = Query::IndexedTrash { path: path.to_vec(), after: last, limit };
        self.asked(query, |state| state.indexed_trash(path, after, limit))
    }

    fn index_status(&self) -> Result<Option<IndexStatus>> {
        self.asked(Query::IndexStatus, |state| state.index_status())
    }

    fn light_member(&self, id: NodeId) -> Result<Option<LightMember>> {
        if id == self.cached_state.net.me() {
            return StateView::new(self.cached_state.known.lock().common.clone()).light_member(id);
        }
        self.asked(Query::LightMember(id), |state| state.light_member(id))
    }

    fn rates(&self) -> Result<Vec<(Subject, Rate)>> {
        StateView::new(self.cached_state.known.lock().common.clone()).rates()
    }

    /// The totals as of the last reply of the serving replica.
    fn totals(&self) -> Result<Totals> {
        Ok(self.cached_state.known.lock().totals)
    }

    fn chunks(&self, _: ChunkId, _: usize) -> Result<Vec<ChunkRef>> {
        Err(only_on_replicas())
    }

    fn chunk(&self, _: ChunkId) -> Result<Option<ChunkRef>> {
        Err(only_on_replicas())
    }

    fn extents(&self, _: (InodeId, u64), _: usize) -> Result<Vec<(InodeId, u64, ChunkId)>> {
        Err(only_on_replicas())
    }

    fn chunk_session(&self, _: ChunkId) -> Result<Option<SessionId>> {
        Err(only_on_replicas())
    }

    fn is_writer(&self, _: NodeId, _: ChunkId) -> Result<Option<bool>> {
        Err(only_on_replicas())
    }

    fn tokens(&self) -> Result<Vec<Token>> {
        Err(only_on_replicas())
    }
}
