//! Refuses requests for what is withdrawn, and puts the commits of a job's lock file in place of its revisions.
//!
//! A question gives a job no line in its lock file, so a lock file refuses no question.

use super::Revisions;
use hfcache_base::access::NOBODY;
use hfcache_cache::access::programs::AccessControl;
use hfcache_cache::usage::record::{Evidence, Use};
use hfcache_gateway::http::connection::{Connection, RequestContext};
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::mounted::Mounted;
use hfcache_gateway::http::route::HubRoute;
use hfcache_layout::branch::{BY_NAME, MAIN};
use hfcache_layout::card::README;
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

/// Whether a request only looks at a repository. Clients ask for the head of a file in order to load it.
const fn is_question(route: &HubRoute) -> bool {
    matches!(
        route,
        HubRoute::Info { .. }
            | HubRoute::Tree { .. }
            | HubRoute::PathsInfo { .. }
            | HubRoute::Refs { .. }
            | HubRoute::Commits { .. }
            | HubRoute::PullRequests { .. }
            | HubRoute::PullRequest { .. }
            | HubRoute::AuthCheck { .. }
    )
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
        let means_main = matches!(
            route,
            HubRoute::OllamaManifest { .. } | HubRoute::OllamaBlob { .. } | HubRoute::Git { .. }
        );
        let only_looks = is_question(route);
        let is_card =
            matches!(&*route, HubRoute::File { revision, path, .. } if is_commit(revision) && path == README);
        let Some((name, revision)) = route.target() else { return Ok(None) };
        self.waits.begin(context, name).run(|_| Box::pin(self.require_open(name))).await?;
        let Some(access) = &self.access else { return Ok(None) };
        let Some(lock) = lock_of(access, context).await? else { return Ok(None) };
        if let Some(lock) = Mounted::of(context.head).and_then(Mounted::lock)
            && access.outputs.awaits_commit(lock, name)
        {
            // `datasets` builds its commit on the head of the branch, and on the card that this has.
            if only_looks || is_card {
                return Ok(None);
            }
            // The upload may have failed, and the next job must find its locked commit.
            access.outputs.note(lock, name, false);
        }
        let lines = access.lines(&lock, name).await?;
        let asked = revision.as_deref().map_or(MAIN, String::as_str).to_owned();
        match (lines.commit(&asked), revision) {
            _ if lines.is_free() => return Ok(None),
            (Some(commit), Some(revision)) => {
                let stored = &self.store.stored_name(name).await?;
                let named = Use::named(stored, name, revision, commit, Evidence::Mention);
                count(access, context, stored, vec![named]);
                commit.clone_into(revision);
            }
            (commit, None) if commit.is_some() || !means_main && !lines.is_empty() => {}
            _ if only_looks => return Ok(None),
            _ => return Err(Box::pin(self.not_in_lock(context, name, &asked, &lines)).await.into()),
        }
        Ok(Some(lines))
    }

    async fn require_open(&self, name: &RepoId) -> Result<(), ApiError> {
        Ok(self.store.require_open_name(&self.store.access_policy().await?, name).await??)
    }

    /// The branch or tag by which a client has probably found a commit, among those that have no line.
    async fn unlocked_name(
        &self,
        context: RequestContext<'_>,
        name: &RepoId,
        commit: &str,
        lines: &RepoLines,
    ) -> Option<String> {
        let repo = self.store.as_user(context.user).existing(name).await.ok()??;
        let mut refs = repo.refs().await.ok()?;
        refs.retain(|(branch, at)| at == commit && branch != BY_NAME && lines.commit(branch).is_none());
        refs.into_iter().map(|(branch, _)| branch).min_by_key(|branch| branch != MAIN)
    }

    async fn not_in_lock(
        &self,
        context: RequestContext<'_>,
        name: &RepoId,
        revision: &str,
        lines: &RepoLines,
    ) -> Forbidden {
        let current = async {
            match self.existing_revision(context.user, name, revision).await {
                _ if is_commit(revision) => Some(revision.to_owned()),
                Ok(Some((_, commit))) => Some(commit),
                _ => self.preview(context, name, revision).await.ok().map(|(commit, _)| commit),
            }
        };
        let commit = self.waits.clock.within(SUGGESTION_WAIT, current).await.flatten();
        let branch = if is_commit(revision) {
            self.waits
                .clock
                .within(SUGGESTION_WAIT, self.unlocked_name(context, name, revision, lines))
                .await
                .flatten()
        } else {
            Some(revision.to_owned())
        };
        let named = RepoAt { id: name.clone(), revision: branch };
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
        let evidence = match HubRoute::find(&head.method, head.uri.path()) {
            Some(HubRoute::Pull { .. } | HubRoute::Reserve { .. }) => return,
            Some(HubRoute::Refs { .. }) => Evidence::Mention,
            Some(route) if is_question(&route) && Mounted::of(head).is_some() => Evidence::Question,
            Some(route) if is_question(&route) => Evidence::Mention,
            _ => Evidence::Load,
        };
        count(access, context, stored, vec![Use::named(stored, asked, revision, commit, evidence)]);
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
            Some(Use::named(stored, asked, entry["name"].as_str()?, commit, Evidence::Mention))
        });
        count(access, context, stored, uses.collect());
        Ok(())
    }
}
