//! Refuses requests for what is withdrawn, and puts the commits of a job's lock file in place of its revisions.

use super::Revisions;
use crate::api::DEFAULT_BRANCH;
use crate::http::connection::RequestContext;
use crate::http::error::ApiError;
use crate::http::mounted::Mounted;
use crate::http::route::Route;
use crate::layout::lock_file::{LockLine, RepoLines};
use crate::layout::repo_id::{RepoAt, RepoId, is_commit};
use crate::rules::entry::Forbidden;
use crate::usage::requests::Resolution;
use std::time::Duration;

/// How long a refusal waits for the commit that it suggests.
const SUGGESTION_WAIT: Duration = Duration::from_secs(5);

impl Revisions {
    /// Returns what the lock file says about the repository, if that restricts it.
    pub(in crate::api) async fn admit(
        &self,
        context: RequestContext<'_>,
        route: &mut Route,
    ) -> Result<Option<RepoLines>, ApiError> {
        let means_main = matches!(route, Route::OllamaManifest { .. } | Route::OllamaBlob { .. });
        let Some((name, revision)) = route.target() else { return Ok(None) };
        self.waits.begin(context, name).run(|_| Box::pin(self.require_open(name))).await?;
        let Some(watch) = &self.watch else { return Ok(None) };
        let Some(lock) = watch.lock_of(context.head).await? else { return Ok(None) };
        let lines = watch.lines(&lock, name).await?;
        let asked = revision.as_deref().map_or(DEFAULT_BRANCH, String::as_str).to_owned();
        match (lines.commit(&asked), revision) {
            _ if lines.is_free() => return Ok(None),
            (Some(commit), Some(revision)) => {
                let stored = &self.store.stored_name(name).await?;
                watch.note_resolution(context, &Resolution { asked: name, revision, stored, commit }, false);
                commit.clone_into(revision);
            }
            (commit, None) if commit.is_some() || !means_main && !lines.is_empty() => {}
            _ => return Err(Box::pin(self.not_in_lock(context, name, &asked)).await.into()),
        }
        Ok(Some(lines))
    }

    async fn require_open(&self, name: &RepoId) -> Result<(), ApiError> {
        let Some(exit) = self.store.exit().await? else { return Ok(()) };
        Ok(self.store.require_open_name(&exit, name).await??)
    }

    async fn not_in_lock(&self, context: RequestContext<'_>, name: &RepoId, revision: &str) -> Forbidden {
        let current = async {
            match self.existing_revision(context.user, name, revision).await {
                _ if is_commit(revision) => Some(revision.to_owned()),
                Ok(Some((_, commit))) => Some(commit),
                _ => self.preview(context, name, revision).await.ok().map(|(commit, _)| commit),
            }
        };
        let commit = self.waits.clock.within(SUGGESTION_WAIT, current).await.flatten();
        let named =
            RepoAt { id: name.clone(), revision: (!is_commit(revision)).then(|| revision.to_owned()) };
        let line = LockLine { name: named, commit: commit.unwrap_or_else(|| "COMMIT".into()) };
        Forbidden(format!(
            "the lock file of this job does not name {name}@{revision}. Add the line `{line}`, and run `hfcache env --lock` again"
        ))
    }

    /// For the record of use. `hfcache pull` loads nothing.
    pub(super) fn note(&self, context: RequestContext<'_>, resolution: &Resolution<'_>) {
        let head = context.head;
        let Some(watch) = &self.watch else { return };
        let is_load = match Route::find(&head.method, head.uri.path()) {
            Some(Route::Pull { .. } | Route::Reserve { .. }) => return,
            Some(Route::File { .. } | Route::Raw { .. } | Route::OllamaBlob { .. }) => true,
            _ => Mounted::of(head).is_some(),
        };
        watch.note_resolution(context, resolution, is_load);
    }
}
