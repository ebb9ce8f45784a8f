//! Finds the lock file and the job behind a request to the endpoint.

use super::tally::{Tally, Visitor, unknown_job};
use super::watch::{LoadWatch, recorded_name};
use crate::http::connection::{Connection, RequestContext};
use crate::http::error::ApiError;
use crate::http::mounted::Mounted;
use crate::layout::lock_file::LockFile;
use crate::layout::repo_id::RepoId;
use crate::rules::entry::Forbidden;
use hfcache_base::access::NOBODY;
use hyper::http::request::Parts;
use std::sync::Arc;

/// A revision that a request has named, and what it means.
pub(crate) struct Resolution<'a> {
    pub(crate) asked: &'a RepoId,
    pub(crate) revision: &'a str,
    pub(crate) stored: &'a RepoId,
    pub(crate) commit: &'a str,
}

impl LoadWatch {
    pub(crate) async fn lock_of(&self, head: &Parts) -> Result<Option<Arc<LockFile>>, ApiError> {
        let connection = Connection::of(head);
        let digest = Mounted::of(head).and_then(Mounted::lock);
        if let Some(lock) = digest.and_then(|digest| self.locks.lock().get(digest).cloned()) {
            return Ok(Some(lock));
        }
        // A program that ignores `HF_ENDPOINT` sends no digest.
        let lock = match connection.process.filter(|_| digest.is_some() || connection.is_intercepted) {
            Some(process) => self.loaders.of_client(process).await?.lock,
            None => None,
        };
        let Some(digest) = digest else { return Ok(lock) };
        let lock = lock.filter(|lock| lock.digest() == digest).ok_or_else(|| {
            Forbidden(format!(
                "HF_ENDPOINT is that of a lock file, but this program was not started with the same {}; run \
                 `eval \"$(hfcache env --lock FILE)\"` before it starts",
                LockFile::VARIABLE
            ))
        })?;
        self.remember(&lock);
        Ok(Some(lock))
    }

    /// Unless it `is_load`, it only counts if the job loads the commit later.
    pub(crate) fn note_resolution(
        self: &Arc<Self>,
        context: RequestContext<'_>,
        resolution: &Resolution<'_>,
        is_load: bool,
    ) {
        let Resolution { asked, revision, stored, commit } = *resolution;
        let (name, commit) = (recorded_name(stored, asked, revision), commit.to_owned());
        self.note(context, stored, move |tally, who| tally.asked(who, &name, &commit, is_load));
    }

    /// For a file that the client does not read from the mount.
    pub(crate) fn note_file(
        self: &Arc<Self>,
        context: RequestContext<'_>,
        repo: &RepoId,
        commit: &str,
        path: &str,
        size: u64,
    ) {
        let (commit, path) = (commit.to_owned(), path.to_owned());
        self.note(context, repo, move |tally, who| tally.sent(who, &commit, &path, size));
    }

    /// The request does not wait while its job is looked up.
    fn note(
        self: &Arc<Self>,
        context: RequestContext<'_>,
        repo: &RepoId,
        note: impl FnOnce(&mut Tally, &Visitor<'_>) + Send + 'static,
    ) {
        let Connection { process, client, .. } = Connection::of(context.head);
        let (me, repo, uid) = (Arc::clone(self), repo.clone(), context.user.map_or(NOBODY, |user| user.uid));
        let finish = move |job: Option<String>| {
            me.with_visitor(uid, job.as_deref(), &repo, |who| note(&mut me.record.tally.lock(), who));
        };
        match (process, Arc::clone(&self.lookups).try_acquire_owned()) {
            (Some(process), Ok(place)) => {
                let loaders = Arc::clone(&self.loaders);
                tokio::spawn(self.store.files.pending().track(async move {
                    finish(loaders.of_client(process).await.unwrap_or_default().job);
                    drop(place);
                }));
            }
            (None, _) => finish(client.map(|address| unknown_job(&address.to_string(), self.record.now()))),
            _ => finish(None),
        }
    }
}
