//! Gets what git's objects are made of: the list of a commit, and its small files.

use super::Visit;
use super::attributes::{Attributes, is_attributes};
use super::objects::Snapshot;
use crate::api::asker;
use crate::api::files::changed;
use hfcache_base::access::User;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::content::FileReader;
use hfcache_cache::threads::compute;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::load::{Consumer, FileLocation, LoadError};
use hfcache_layout::etag::GIT_MAX;
use hfcache_layout::paths::split_last;
use hfcache_layout::tree::{RepoFile, Tree};
use hyper::StatusCode;
use std::sync::Arc;

/// How much a client needs a commit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// It has asked for it. So it waits out faults, and `hfcache wanted` shows what is missing.
    Asked,
    /// It can do without.
    Optional,
}

/// Where a file that is not in the cache would come from.
pub(super) enum Source {
    /// It was found elsewhere in the cluster, and is here now.
    Found,
    Directory,
    Hub,
}

/// Opens a small file of a commit, if it is stored and has its hash.
pub(super) async fn open(
    repo: &ExistingRepo,
    user: Option<&User>,
    commit: &str,
    file: &RepoFile,
) -> Result<FileReader, ApiError> {
    let store = repo.store.as_root();
    let permit = store.access_policy().await?.let_out(&repo.id, &file.path, file.etag())?;
    let blob = match repo.blob_named(file.etag()).await? {
        Some(blob) => Some(blob),
        None => repo.file(commit, &file.path).await?.map(|blob| blob.attr),
    };
    let blob = blob.ok_or_else(|| ApiError::not_held(&repo.id, &file.path))?;
    if blob.size != file.size || !store.files.has_hash(&blob, file.etag()).await? {
        return Err(changed(repo, &file.path));
    }
    Ok(FileReader::open_for(&store.files, user, blob.ino, permit).await?)
}

impl Visit<'_> {
    pub(super) fn unclonable(&self, reason: &str) -> ApiError {
        let message = format!("git cannot get {}, because {reason}; use `hf download`", self.repo.id);
        ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, message)
    }

    /// Finds out whether the rules let a file come, and from where. Downloads nothing.
    pub(super) async fn source(&self, commit: &str, path: &str) -> Result<Source, LoadError> {
        let loader = &self.files.loader;
        let located = loader.locate(&self.repo, commit, path, &asker(self.context)).await?;
        let FileLocation::Upstream(relay) = located else { return Ok(Source::Found) };
        loader.store.access_policy().await?.check_file(path)?;
        Ok(if relay.wanted.holder.is_some() { Source::Directory } else { Source::Hub })
    }

    /// Those of these files that are not stored. Fails if one is withdrawn, or if the rules keep one out.
    async fn missing<'f>(&self, mut files: Vec<&'f RepoFile>) -> Result<Vec<&'f RepoFile>, ApiError> {
        let access_policy = self.files.store.access_policy().await?;
        for file in &files {
            access_policy.let_out(&self.repo.id, &file.path, file.etag())?;
        }
        let etags: Vec<_> = files.iter().map(|file| file.etag()).collect();
        let here = self.repo.blobs_among(&etags).await?;
        files.retain(|file| !here.contains_key(file.etag()));
        files.iter().try_for_each(|file| access_policy.check_file(&file.path))?;
        Ok(files)
    }

    /// Whether these files of a commit are here, or can probably come now.
    pub(super) async fn can_bring(&self, commit: &str, files: Vec<&RepoFile>) -> bool {
        let Ok(missing) = self.missing(files).await else { return false };
        for file in missing {
            // A source that has one file of a commit has the others, too.
            match self.source(commit, &file.path).await {
                Ok(Source::Found) => {}
                Ok(Source::Directory) => break,
                Ok(Source::Hub) => return self.files.loader.is_hub_reachable().await,
                Err(_) => return false,
            }
        }
        true
    }

    /// Returns when these files of a commit are in the cache.
    pub(super) async fn bring(
        &self,
        commit: &str,
        files: Vec<&RepoFile>,
        need: Need,
    ) -> Result<(), ApiError> {
        let lacking = || self.unclonable(&format!("some files of {commit} cannot come"));
        if need == Need::Optional && !self.can_bring(commit, files.clone()).await {
            return Err(lacking());
        }
        let asker = asker(self.context);
        for file in self.missing(files).await? {
            let mut wait = self.files.waits.begin(self.context, &self.repo.id);
            loop {
                let loader = &self.files.loader;
                let get =
                    loader.get(&self.repo, commit, &file.path, &asker, Consumer::Program, &mut wait.retry);
                let Err(error) = Box::pin(get).await else { break };
                if need == Need::Optional {
                    return Err(lacking());
                }
                wait.pause(self.refusal(commit, &file.path, error)).await?;
            }
        }
        Ok(())
    }

    /// Why a file does not come. The client wants the others, too, so the next bundle should bring them all.
    pub(super) fn refusal(&self, commit: &str, path: &str, error: LoadError) -> ApiError {
        self.files.wishes.record_listing(self.context, &self.repo.id);
        self.files.refusal(self.context, &self.repo.id, commit, path, error)
    }

    /// The list of a commit's files, and git's objects for it.
    pub(super) async fn snapshot(&self, commit: &str, need: Need) -> Result<(Arc<Tree>, Snapshot), ApiError> {
        let list = match need {
            Need::Asked => self.descriptions.listed(self.context, &self.repo, commit, true).await?,
            Need::Optional => {
                self.repo.tree(commit).await?.ok_or_else(|| ApiError::unlisted(&self.repo.id, true))?
            }
        };
        let files: Vec<_> = list.files.iter().filter(|file| is_attributes(file)).collect();
        if files.iter().map(|file| file.size).fold(0, u64::saturating_add) > GIT_MAX {
            return Err(self.unclonable("its .gitattributes is too large"));
        }
        self.bring(commit, files.clone(), need).await?;
        let mut attributes = Attributes::new();
        for file in files {
            let text =
                open(&self.repo, self.context.user, commit, file).await?.read_exact(0, file.size).await?;
            // Eviction forgets a commit that has no link to a file, and all later commits would get other ids.
            if self.repo.entry(commit, file.path.clone()).await?.etag.is_none() {
                let _may_fail = Box::pin(self.source(commit, &file.path)).await;
            }
            attributes.insert(split_last(&file.path).0.to_owned(), text);
        }
        let listed = Arc::clone(&list);
        let snapshot = compute(move || Snapshot::of(&listed, attributes)).await?;
        Ok((list, snapshot.map_err(|reason| self.unclonable(&reason))?))
    }
}
