//! Closes the private uploads that releases up to 0.3.0 have given to the primary group of their user.
//!
//! Nothing tells them from those that an administrator has given to that group on purpose. So all are closed once, and
//! `hfcache doctor` names those that have this group later, for example after a restore.

use hfcache_base::Result;
use hfcache_base::access::is_private;
use hfcache_cache::AccountCertainty::{Current, Remembered, Unknown, Unlisted};
use hfcache_cache::AccountNames;
use hfcache_cache::accounts::{absent_user, certainty, group_id, may_hide, namespace, no_answer, user_id};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_layout::branch::MAIN;
use hfcache_layout::{Readers, RepoGate, RepoId};
use std::sync::Arc;

/// Each such upload with the group that can read it. Where no account answers, any group may be the primary one.
pub async fn find(store: &Store, accounts: &Arc<dyn AccountNames>) -> Result<Vec<(RepoId, u32)>> {
    let mut found = Vec::new();
    for (id, dir) in store.repos(None).await?.into_iter().filter(|(_, dir)| is_private(dir)) {
        if let Readers::Group(gid @ 1..) = store.permissions().readers(&dir).await?
            && let Some(uid) = uploader(store, &id).await?
            && !is_named_after(accounts, gid, uid, &id).await
            && primary_group(accounts, uid).await.ok().flatten().is_none_or(|primary| primary == gid)
        {
            found.push((id, gid));
        }
    }
    Ok(found)
}

/// The directories of the repositories that not everybody can read.
pub(super) async fn repos(store: &Store) -> Result<Vec<String>> {
    let private = store.repos(None).await?.into_iter().filter(|(_, dir)| is_private(dir));
    Ok(private.map(|(id, _)| id.directory()).collect())
}

/// Leaves such an upload to its user, and to the user in its name.
pub(super) async fn close(store: &Store, accounts: &Arc<dyn AccountNames>, id: &RepoId) -> Result<()> {
    let Some(uid) = uploader(store, id).await? else { return Ok(()) };
    let _lock = store.repo(id).lock_to_remove().await?;
    let Some(dir) = store.find(&id.directory()).await? else { return Ok(()) };
    let name = id.namespace().unwrap_or_default();
    let owners = user_id(accounts, name).await.into_iter().chain([uid]).collect();
    let closed = Readers::Gate(RepoGate::private(owners));
    let is_due = match store.permissions().readers(&dir).await? {
        Readers::Group(gid @ 1..) => {
            let is_unchosen = primary_group(accounts, uid).await? == Some(gid)
                && !is_named_after(accounts, gid, uid, id).await;
            if may_hide(accounts, uid, name).await {
                return Err(no_answer());
            }
            is_unchosen
        }
        // An interrupted change has stored its record, but maybe not yet its list.
        readers => readers == closed,
    };
    if is_due {
        store.permissions().set_readers(&dir, &closed).await?;
        store.permissions().unpin_outsiders(id, accounts).await?;
        tracing::info!(target: "hfcache_audit", repo = %id, "upgrade: only its owners can read a private upload");
    }
    Ok(())
}

/// Who has uploaded `main`.
async fn uploader(store: &Store, id: &RepoId) -> Result<Option<u32>> {
    let repo = store.repo(id);
    let Some(main) = repo.commit(MAIN).await? else { return Ok(None) };
    let record = repo.records().of(&main).await?;
    Ok(record.origin.as_ref().and_then(|origin| origin.uid).filter(|_| record.is_upload()))
}

/// Only an account tells it. The groups of other users are those of whichever processes run just now.
async fn primary_group(accounts: &Arc<dyn AccountNames>, uid: u32) -> Result<Option<u32>> {
    match certainty(accounts, uid).await {
        Current => Ok(absent_user(accounts, uid).await.gids.first().copied()),
        Unlisted => Ok(None),
        Remembered | Unknown => Err(no_answer()),
    }
}

/// Whether a group has the name of a user or of the repository's namespace, so that it is meant to read.
async fn is_named_after(accounts: &Arc<dyn AccountNames>, gid: u32, uid: u32, id: &RepoId) -> bool {
    let own = namespace(accounts, uid).await;
    group_id(accounts, &own).await == Some(gid)
        || group_id(accounts, id.namespace().unwrap_or_default()).await == Some(gid)
}
