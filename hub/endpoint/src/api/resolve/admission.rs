//! Refuses requests for what is withdrawn, and puts the commits of a job's lock file in place of its revisions.

use super::Revisions;
use hfcache_base::access::NOBODY;
use hfcache_cache::access::programs::AccessControl;
use hfcache_cache::usage::record::Use;
use hfcache_gateway::http::connection::{Connection, RequestContext};
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::mounted::Mounted;
use hfcache_gateway::http::route::HubRoute;
use hfcache_layout::branch::MAIN;
use hfcache_layout::lock_file::{LockFile, LockLine, RepoLines};
use hfcache_layout::repo_id::{RepoAt, RepoId, is_commit};
use hfcache_layout::rules::entry::Forbidden;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

/// Most branches, and most tags, that are noted for a job which has listed them.
const REFS_MAX: usize = 200;
/// How long a refusal waits for the commit that it suggests.
const SUGGESTION_WAIT: Duration = Duration::from_secs(5);

fn uid(context: RequestContext<'_>) -> u32 {
    context.user.map_or(NOBODY, |user| user.uid)
}

/// Adds a request to the record of use.
pub(in crate::api) fn count(
    access: &Arc<AccessControl>,
    context: RequestContext<'_>,
    repo: &RepoId,
    uses: Vec<Use>,
) {
    let Connection { process, client, .. } = Connection::of(context.head);
    access.count_request(uid(context), (process, client), repo, uses);
}

async fn lock_of(
    access: &AccessControl,
    context: RequestContext<'_>,
) -> Result<Option<Arc<LockFile>>, ApiError> {
    let connection = Connection::of(context.head);
    let mut lock = Mounted::of(context.head).and_then(Mounted::lock);
    // A program that ignores `HF_ENDPOINT` sends no digest.
    let needs_program = lock.map_or(connection.is_intercepted, |lock| !access.knows_lock(lock));
    if needs_program && let Some(process) = connection.process {
        lock = lock.or(access.client(process).await?.lock);
    }
    let Some(lock) = lock else { return Ok(None) };
    let unknown = "this node does not have the lock file of this job; run `eval \"$(hfcache env --lock FILE)\"` \
                   again, and see whether it can store the file";
    Ok(Some(access.lock_file(lock, uid(context)).await?.ok_or_else(|| Forbidden(unknown.into()))?))
}

impl Revisions {
    /// Returns what the lock file says about the repository, if that restricts it.
    pub(in crate::api) async fn admit(
        &self,
        context: RequestContext<'_>,
        route: &mut HubRoute,
    ) -> Result<Option<RepoLines>, ApiError> {
        let means_main = matches!(route, HubRoute::OllamaManifest { .. } | HubRoute::OllamaBlob { .. });
        let Some((name, revision)) = route.target() else { return Ok(None) };
        self.waits.begin(context, name).run(|_| Box::pin(self.require_open(name))).await?;
        let Some(access) = &self.access else { return Ok(None) };
        let Some(lock) = lock_of(access, context).await? else { return Ok(None) };
        let lines = access.lines(&lock, name).await?;
        let asked = revision.as_deref().map_or(MAIN, String::as_str).to_owned();
        match (lines.commit(&asked), revision) {
            _ if lines.is_free() => return Ok(None),
            (Some(commit), Some(revision)) => {
                let stored = &self.store.stored_name(name).await?;
                count(access, context, stored, vec![Use::named(stored, name, revision, commit, false)]);
                commit.clone_into(revision);
            }
            (commit, None) if commit.is_some() || !means_main && !lines.is_empty() => {}
            _ => return Err(Box::pin(self.not_in_lock(context, name, &asked)).await.into()),
        }
        Ok(Some(lines))
    }

    async fn require_open(&self, name: &RepoId) -> Result<(), ApiError> {
        Ok(self.store.require_open_name(&self.store.access_policy().await?, name).await??)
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

    /// `hfcache pull` loads nothing.
    pub(super) fn count_revision(
        &self,
        context: RequestContext<'_>,
        asked: &RepoId,
        revision: &str,
        stored: &RepoId,
        commit: &str,
    ) {
        let head = context.head;
        let Some(access) = &self.access else { return };
        let is_load = match HubRoute::find(&head.method, head.uri.path()) {
            Some(HubRoute::Pull { .. } | HubRoute::Reserve { .. }) => return,
            Some(HubRoute::File { .. } | HubRoute::Raw { .. } | HubRoute::OllamaBlob { .. }) => true,
            Some(HubRoute::Refs { .. }) => false,
            _ => Mounted::of(head).is_some(),
        };
        count(access, context, stored, vec![Use::named(stored, asked, revision, commit, is_load)]);
    }

    /// Clients such as `kernels` look a branch up in these lists, and then only name its commit. The lock file of
    /// such a job needs the branch.
    pub(in crate::api) async fn count_refs(
        &self,
        context: RequestContext<'_>,
        asked: &RepoId,
        lists: &Value,
    ) -> Result<(), ApiError> {
        let Some(access) = &self.access else { return Ok(()) };
        let stored = &self.store.stored_name(asked).await?;
        let listed = ["branches", "tags"].into_iter().filter_map(|kind| lists[kind].as_array());
        let uses = listed.flat_map(|list| list.iter().take(REFS_MAX)).filter_map(|entry| {
            let commit = entry["targetCommit"].as_str().filter(|commit| is_commit(commit))?;
            Some(Use::named(stored, asked, entry["name"].as_str()?, commit, false))
        });
        count(access, context, stored, uses.collect());
        Ok(())
    }
}
