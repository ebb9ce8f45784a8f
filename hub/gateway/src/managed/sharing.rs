//! Shares a private repository with colleagues and groups, and takes that back. Also in a shared directory.

use super::{ManagedWriter, rights};
use hfcache_base::access::{User, is_private};
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::imported::Restriction;
use hfcache_layout::rules::readers::{NAMED_MAX, ReaderList, Readers, ReadersChange, ReadersRefusal, Wish};
use serde::{Deserialize, Serialize};

/// A change of the readers of a repository.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sharing {
    Add(ReaderList),
    Remove(ReaderList),
    MakePublic,
    MakePrivate,
    /// Leaves it to those who can still read the source of an import.
    Only(Restriction),
}

impl ManagedWriter {
    /// Returns who can read it afterwards.
    pub async fn share(&self, user: &User, id: &RepoId, change: &Sharing, dry_run: bool) -> Result<Readers> {
        let policy = self.store.policy().await?;
        if policy.has_namespaces() {
            self.authorize(user, id).await?;
        }
        let store = self.store.as_user(policy.writer(Some(user)));
        let lock = store.repo(id).lock_to_remove().await?;
        self.require_visible(user, id).await?;
        let repo = store.existing(id).await?.ok_or(Kind::NotFound)?;
        store.require_write(repo.dir()).await?;
        let old = store.permissions().readers(repo.dir()).await?;
        if let Readers::Gate(gate) = &old
            && policy.users_write()
        {
            rights::require_owner(gate, user, id)?;
        }
        if let (Readers::Upstream(users), Sharing::Remove(named), 0) = (&old, change, user.uid)
            && named.groups.is_empty()
        {
            if !dry_run {
                store.admission(&lock, id).suspend(|uid| named.users.contains(&uid)).await?;
            }
            return Ok(Readers::Upstream(users - &named.users));
        }
        let owners = || rights::owners(&self.accounts, Some(user), id);
        let new = match change {
            Sharing::Add(named) => old.with(named),
            Sharing::Remove(named) => old.without(named, &owners().await?),
            Sharing::MakePublic => old.after(ReadersChange::Settings(Wish::PUBLIC), &owners().await?),
            // The group may contain everybody.
            Sharing::MakePrivate if matches!(old, Readers::Group(_)) => {
                Readers::Everybody.after(ReadersChange::Settings(Wish::PRIVATE), &owners().await?)
            }
            Sharing::MakePrivate => old.after(ReadersChange::Settings(Wish::PRIVATE), &owners().await?),
            Sharing::Only(_) if matches!(old, Readers::Upstream(_)) => Err(ReadersRefusal::UpstreamDecides),
            Sharing::Only(restriction) => Ok(self.readers_for(user, id, restriction).await?),
        };
        let new = new.map_err(|refusal| rights::refused(refusal, id))?;
        if new.list().is_some_and(|list| list.users.len() + list.groups.len() > NAMED_MAX) {
            return Err(Error::new(
                Kind::Invalid,
                format!("{id} can have {NAMED_MAX} readers; name a group instead"),
            ));
        }
        if dry_run {
            return Ok(new);
        }
        // An interrupted change has stored its record, but maybe not yet its list.
        if new != old || matches!(new, Readers::Gate(_)) {
            store.permissions().set_readers(repo.dir(), &new).await?;
        }
        store.permissions().unpin_outsiders(id, &self.accounts).await?;
        tracing::info!(target: "hfcache_audit", uid = user.uid, repo = %id, ?change, "changed who may read");
        Ok(new)
    }

    /// The repositories and names that are restricted to one group, as far as this user may read them.
    pub async fn restricted_to_groups(&self, user: &User) -> Result<Vec<(RepoId, u32)>> {
        let mut found = Vec::new();
        for (id, dir) in self.store.as_user(Some(user)).repo_dirs(None).await? {
            if is_private(&dir)
                && let Readers::Group(gid) = self.store.permissions().readers(&dir).await?
            {
                found.push((id, gid));
            }
        }
        Ok(found)
    }
}
