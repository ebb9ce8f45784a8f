//! The readers and payers of a repository on its way out of the cluster, and into it again.

use super::{ManagedWriter, rights};
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_base::access::User;
use hfcache_base::meta::{Attr, FileKind, Payer};
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::accounts;
use hfcache_cache::cache::add::Addition;
use hfcache_cache::cache::io::{CacheIo, random_suffix};
use hfcache_cache::cache::records::{Charge, bringer};
use hfcache_layout::etag::is_etag;
use hfcache_layout::paths::{RepoLock, STAGED_PREFIX};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::imported::{Author, Restriction, describe};
use hfcache_layout::rules::readers::Readers;
use std::collections::{BTreeMap, BTreeSet};

const CONCURRENT_CHARGES: usize = 16;

impl ManagedWriter {
    /// Who may read a repository; `None` if everybody may.
    pub async fn restriction(&self, id: &RepoId) -> Result<Option<Restriction>> {
        let dir = self.store.find(&id.directory()).await?.ok_or(Kind::NotFound)?;
        let readers = self.store.permissions().readers(&dir).await?;
        Ok((readers != Readers::Everybody).then_some(Restriction { readers, author: Author::Root }))
    }

    /// The user and group for which each blob counts. Those of root stand for nobody.
    pub async fn payers(&self, id: &RepoId, blobs: &[String]) -> Result<Vec<(u32, u32)>> {
        let mut payers = Vec::new();
        for etag in blobs {
            let blob = if is_etag(etag) { self.store.find(&id.blob_path(etag)).await? } else { None };
            payers.push(match blob {
                Some(blob) => self
                    .store
                    .files
                    .payer(blob.ino)
                    .await?
                    .map_or((blob.uid, blob.gid), |of| (of.uid, of.gid)),
                None => (0, 0),
            });
        }
        Ok(payers)
    }

    /// Creates the closed directory for an import, also in a shared cache. Fails if the repository exists and
    /// has more readers. Returns who may read it, in words.
    pub async fn restrict_import(
        &self,
        user: &User,
        id: &RepoId,
        restriction: &Restriction,
    ) -> Result<String> {
        let policy = self.store.policy().await?;
        if policy.has_namespaces() {
            self.authorize(user, id).await?;
        }
        let writer = self.store.as_user(policy.writer(Some(user)));
        let lock = writer.repo(id).lock(RepoLock::Commit).await?;
        if let Some(dir) = writer.find(&id.directory()).await? {
            // The size of a directory is the number of its entries.
            if dir.size > 0 || self.store.permissions().readers(&dir).await? != Readers::Everybody {
                let present = self.require_within(user, id, &dir, restriction).await?;
                self.store.admission(&lock, id).keep_to(&restriction.readers).await?;
                return Ok(describe(&present));
            }
            // Whoever has made it would keep their rights as its owner.
            writer.remove_dir(&id.directory()).await?;
        }
        let readers = self.readers_for(user, id, restriction).await?;
        // Under another name, so that an interruption leaves no half of a rule.
        let staged = format!("{STAGED_PREFIX}{}", random_suffix()?);
        let published = async {
            self.store.permissions().set_readers(&writer.dir(&staged).await?, &readers).await?;
            writer.directories().publish_repo(&staged, id).await
        };
        if let Err(error) = published.await {
            // Otherwise, it goes after a day.
            let _ = self.store.remove_all(&staged).await;
            return Err(error);
        }
        let readers = describe(&readers);
        tracing::info!(target: "hfcache_audit", uid = user.uid, repo = %id, readers, "restricted an import");
        Ok(readers)
    }

    pub(super) async fn readers_for(
        &self,
        user: &User,
        id: &RepoId,
        restriction: &Restriction,
    ) -> Result<Readers> {
        let namesake = accounts::user_id(&self.accounts, id.namespace().unwrap_or_default()).await;
        Ok(match restriction.readers_for(user, namesake) {
            // A shared directory widens permissions that are set by hand, so a gate has to keep people out.
            readers @ Readers::Custom { .. } if self.store.policy().await?.users_write() => {
                Restriction { readers, author: Author::Anybody }.readers_for(user, namesake)
            }
            readers => readers,
        })
    }

    /// The readers of a directory, unless there are more than an import allows.
    pub(super) async fn require_within(
        &self,
        user: &User,
        id: &RepoId,
        dir: &Attr,
        restriction: &Restriction,
    ) -> Result<Readers> {
        if dir.kind != FileKind::Directory {
            return Err(Error::new(Kind::Changed, format!("{id} was renamed meanwhile; repeat the import")));
        }
        let present = self.store.permissions().readers(dir).await?;
        restriction.require_within(id, &present, &self.readers_for(user, id, restriction).await?)?;
        Ok(present)
    }

    /// Lets the blobs that root has imported count for those who had brought them. Returns how many do not fit
    /// into a quota, which must not cost anybody their only copy.
    pub(super) async fn charge_others(&self, id: &RepoId, addition: &Addition) -> Result<u64> {
        let settings = self.require_managed().await?;
        let mut bringers = BTreeMap::new();
        let uids: BTreeSet<_> = addition.claims.records.origins.values().filter_map(bringer).collect();
        for uid in uids {
            let user = accounts::absent_user(&self.accounts, uid).await;
            bringers.insert(uid, rights::payer(&settings, &self.accounts, &user, id).await);
        }
        let payer = |(etag, charge)| match charge {
            Charge::Named(payer) => Some((etag, payer)),
            Charge::BroughtBy(uid) => Some((etag, (*bringers.get(&uid)?)?)),
        };
        let charges: Vec<_> = addition.charges().into_iter().filter_map(payer).collect();
        let charged =
            stream::iter(charges).map(|(etag, payer)| self.charge_other(id.blob_path(&etag), payer));
        let charged: Vec<bool> = charged.buffer_unordered(CONCURRENT_CHARGES).try_collect().await?;
        Ok(charged.into_iter().filter(|fits| !fits).count() as u64)
    }

    /// Returns `false` if the blob does not fit. One that counts for somebody already stays theirs.
    async fn charge_other(&self, path: String, payer: Payer) -> Result<bool> {
        let Some(blob) = self.store.find(&path).await? else { return Ok(true) };
        if self.store.files.payer(blob.ino).await?.is_some_and(|payer| payer.uid != 0) {
            return Ok(true);
        }
        match self.store.files.set_payer(blob.ino, payer).await {
            Err(e) if e.kind() == Kind::Quota => Ok(false),
            charged => charged.map(|()| true),
        }
    }
}
