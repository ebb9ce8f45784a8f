//! Decides about each file that a program opens in the mount, and what the names of a view mean.

use super::places::{Place, RepoContent, place_of};
use super::prepared::Prepared;
use super::programs::{AccessControl, Loader, NOT_LOCKED, WITHDRAWN, refuse};
use crate::cache::cluster::entries::{if_found, is_named};
use crate::cache::io::CacheIndex;
use crate::usage::record::{Evidence, Use};
use async_trait::async_trait;
use hfcache_base::seam::MetaView;
use hfcache_base::seam::views::{Admitted, LoadControl, Opener, RefMeaning};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_layout::branch::BY_NAME;
use hfcache_layout::lock_file::RepoLines;
use hfcache_layout::paths::{BLOBS, SNAPSHOTS};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::withdrawal::Withdrawn;
use std::sync::Arc;
use std::time::Duration;

/// How long a light member without a majority waits for a replica, if an open depends on the answer.
const OUTAGE_WAIT: Duration = Duration::from_secs(5);

impl AccessControl {
    /// Published files open without a lease, so this only waits if the node lacks what it needs. `None` if it has
    /// nobody to ask within `wait`.
    async fn look_up<T: Send + 'static>(
        &self,
        wait: Duration,
        find: impl Fn(&dyn MetaView) -> Result<T> + Send + Sync + 'static,
    ) -> Result<Option<T>> {
        let files = &self.store.files;
        match files.stale_view(&find) {
            Some(found) => found.map(Some),
            None if !files.is_in_outage() => files.view(find).await.map(Some),
            None if wait.is_zero() => Ok(None),
            None => Ok(files.clock().within(wait, files.view(find)).await.and_then(Result::ok)),
        }
    }

    async fn place(&self, file: InodeId, wait: Duration) -> Result<Place> {
        let (root, known) = (self.store.root, Arc::clone(&self.repos));
        let find = move |view: &dyn MetaView| {
            Ok(if_found(place_of(view, root, file, &known))?.unwrap_or(Place::Other))
        };
        Ok(self.look_up(wait, find).await?.unwrap_or(Place::Unknown))
    }

    /// Whether it has weights of a withdrawn repository, as far as the node cannot rule that out.
    async fn has_withdrawn_weights(&self, withdrawn: &Withdrawn, content: &RepoContent) -> Result<bool> {
        let etags: Vec<String> =
            withdrawn.blobs_of_size(content.attr.size).map(|(etag, _)| etag.into()).collect();
        if etags.is_empty() || !content.is_blob {
            return self.store.has_withdrawn_hash(withdrawn, &content.attr).await;
        }
        let (dir, file) = (content.dir, content.attr.ino);
        let find = move |view: &dyn MetaView| {
            let blobs = view.lookup(dir, BLOBS.as_bytes())?.ino;
            // All at once, so that a light member needs one round trip for them.
            let found: Vec<_> = etags.iter().map(|etag| is_named(view, blobs, etag, file)).collect();
            found.into_iter().try_fold(false, |any, is_it| Ok(any | is_it?))
        };
        Ok(self.look_up(OUTAGE_WAIT, find).await?.unwrap_or(true))
    }

    /// Whether one of the locked commits has a file. Other commits may have it, too.
    async fn is_locked_in(&self, lines: &RepoLines, content: &RepoContent) -> Result<bool> {
        if lines.is_empty() {
            return Ok(false);
        }
        // The kernel then looks the path up again.
        let repo = self.store.existing(&content.repo).await?;
        let repo = repo.filter(|repo| repo.dir().ino == content.dir).ok_or(Kind::Stale)?;
        let etags: Vec<String> =
            repo.blobs_with_inodes(&[content.attr.ino].into()).await?.into_keys().collect();
        let users = self.store.blob_users(&repo.id, &etags).await?;
        if users.values().any(|users| lines.commits().any(|commit| users.commits.contains(commit))) {
            return Ok(true);
        }
        // A file without a hash is in its snapshot, and may be absent.
        if etags.is_empty()
            && let Some((_, place)) = self.store.place_of(&content.attr).await?
            && lines.commits().any(|commit| place.starts_with(&format!("{SNAPSHOTS}/{commit}/")))
        {
            return Ok(true);
        }
        // The index does not know all links, and none that were only just made.
        for commit in lines.commits() {
            let has_it = match repo.tree(commit).await? {
                Some(tree) if !etags.is_empty() => {
                    etags.iter().any(|etag| tree.with_blob(etag).next().is_some())
                }
                _ => repo.snapshot(commit).await?.into_iter().any(|entry| {
                    entry.etag.is_some_and(|etag| etags.contains(&etag))
                        || entry.content.is_some_and(|file| file.stat.inode.1 == content.attr.ino.0)
                }),
            };
            if has_it {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn admit_content(
        &self,
        opener: Opener,
        content: &RepoContent,
        withdrawn: &Withdrawn,
    ) -> Result<()> {
        let RepoContent { attr, repo, .. } = content;
        if withdrawn.of_repo(repo).is_some() || self.has_withdrawn_weights(withdrawn, content).await? {
            return Err(refuse(opener, Some(repo), WITHDRAWN));
        }
        // A shell may have taken another lock file a moment ago.
        for fresh in [false, true] {
            let loader = self.loader(opener, fresh).await?;
            if let Some(lines) = self.lines_for(opener, &loader, repo).await?
                && !self.is_locked_in(&lines, content).await?
            {
                continue;
            }
            self.count(opener, &loader, repo, Use::Opened { file: attr.ino, size: attr.size });
            return Ok(());
        }
        Err(refuse(opener, Some(repo), NOT_LOCKED))
    }

    async fn admit_prepared(&self, opener: Opener, prepared: &Prepared, withdrawn: &Withdrawn) -> Result<()> {
        let Some(repo) = &self.source_of(prepared, withdrawn).await? else {
            let job = self.loader(opener, false).await?.job;
            self.record.count_prepared(opener.uid, job.as_deref(), &self.machine);
            return Ok(());
        };
        if withdrawn.of_repo(repo).is_some() {
            return Err(refuse(opener, Some(repo), WITHDRAWN));
        }
        let (loader, commit) = (self.loader(opener, true).await?, &prepared.commit);
        if self.lines_for(opener, &loader, repo).await?.is_some_and(|lines| lines.excludes(Some(commit))) {
            return Err(refuse(opener, Some(repo), NOT_LOCKED));
        }
        self.count(opener, &loader, repo, Use::named(repo, repo, commit, commit, Evidence::Load));
        Ok(())
    }

    /// The program, and what its lock file says about a repository.
    async fn look_at(&self, opener: Opener, id: &RepoId) -> Result<(Loader, Option<RepoLines>)> {
        let loader = self.loader(opener, true).await?;
        let lines = self.lines_for(opener, &loader, id).await?;
        Ok((loader, lines))
    }
}

#[async_trait]
impl LoadControl for AccessControl {
    async fn admit(&self, opener: Opener, file: InodeId) -> Result<Admitted> {
        let mut place = match self.place(file, Duration::ZERO).await? {
            Place::Other => return Ok(Admitted::File),
            Place::List(dir) => return Ok(Admitted::ListIn(dir)),
            place => place,
        };
        let withdrawn = self.store.withdrawals().as_heard().await?;
        if matches!(place, Place::Unknown) {
            if withdrawn.is_empty() && self.loader(opener, true).await?.lock.is_none() {
                return Ok(Admitted::File);
            }
            place = self.place(file, OUTAGE_WAIT).await?;
        }
        let admitted = match place {
            Place::Other | Place::List(_) => Ok(()),
            Place::Content(content) => self.admit_content(opener, &content, &withdrawn).await,
            Place::Prepared(prepared) => Box::pin(self.admit_prepared(opener, &prepared, &withdrawn)).await,
            Place::Mirrored(file) => Box::pin(self.admit_mirrored(opener, &file, &withdrawn)).await,
            Place::Unknown => {
                Err(refuse(opener, None, "the node cannot tell to which repository it belongs"))
            }
        };
        admitted.map(|()| Admitted::File)
    }

    async fn ref_meaning(&self, opener: Opener, repo: &str, name: &str) -> Result<RefMeaning> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(RefMeaning::AsStored) };
        if self.store.withdrawals().as_heard().await?.of_repo(&id).is_some() {
            return Ok(RefMeaning::Refused);
        }
        let (loader, lines) = self.look_at(opener, &id).await?;
        let meaning = lines.map_or(RefMeaning::AsStored, |lines| lines.meaning(name));
        let commit = match &meaning {
            RefMeaning::AsStored => self.store.repo(&id).read_ref(name).await.unwrap_or_default(),
            RefMeaning::Locked(commit) => Some(commit.clone()),
            RefMeaning::Refused => None,
        };
        if let Some(commit) = commit {
            self.count(opener, &loader, &id, Use::named(&id, &id, name, &commit, Evidence::Ref));
        }
        Ok(meaning)
    }

    async fn locked_path(&self, opener: Opener, repo: &str, usual: Option<&str>) -> Result<Option<String>> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(None) };
        let (loader, lines) = self.look_at(opener, &id).await?;
        // A line for `main` says nothing about a folder that shares the Hub's repository.
        let has_folder = lines.is_some() && self.store.repo(&id).has_folder_beside_main().await?;
        let lines = lines.filter(|lines| !has_folder || lines.has(BY_NAME));
        // Without a line, the path leads where it always does, and its files cannot be opened.
        let locked = lines.and_then(|lines| lines.commit(BY_NAME).map(str::to_owned));
        if let Some(commit) = locked.as_deref().or(usual) {
            self.count(opener, &loader, &id, Use::named(&id, &id, BY_NAME, commit, Evidence::Mention));
        }
        Ok(locked)
    }

    async fn locked_names(&self, opener: Opener, repo: &str) -> Result<Vec<String>> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(Vec::new()) };
        let (_, lines) = self.look_at(opener, &id).await?;
        Ok(lines.iter().flat_map(RepoLines::refs).map(|(name, _)| name).collect())
    }

    async fn is_locked_out(&self, opener: Opener, repo: &str, commit: Option<&str>) -> Result<bool> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(false) };
        // The program may have the text of the lock file.
        let loader = self.loader(opener, false).await?;
        Ok(self.lines_for(opener, &loader, &id).await?.is_some_and(|lines| lines.excludes(commit)))
    }

    async fn lock_obstacle(&self, opener: Opener) -> Option<String> {
        let is_seen = self.loader(opener, true).await.is_ok_and(|loader| loader.job.is_some());
        let blind = "the node cannot see the environment of this process, so it could not follow a lock file. It has \
                     to run as root, and see all processes of the machine";
        (!is_seen).then(|| blind.into())
    }
}
