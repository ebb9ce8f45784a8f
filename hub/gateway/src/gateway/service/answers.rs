//! Lets the record of a commit follow what the upstream Hub says about it, whoever has asked. Every call to a gateway
//! ends here. A refusal counts at once, but only a [check](super::checks) shows that the site can download a commit.

use super::GatewayService;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::message::{Request, UpstreamQuery, WantedFile};
use hfcache_base::Result;
use hfcache_base::access::is_private;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_layout::record::{HubAnswer, Offer};
use hfcache_layout::repo_id::{RepoId, is_commit};

/// What a call asks about.
pub(super) struct Topic {
    repo: RepoId,
    /// Empty for the whole repository.
    revision: String,
    about: About,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum About {
    /// The gateway asks under the name that the repository has here.
    Branch,
    /// A file that the commit is known to have.
    Content,
    Other,
}

impl Topic {
    fn new(directory: &str, revision: &str, about: About) -> Option<Self> {
        Some(Self {
            repo: RepoId::from_directory(directory.as_bytes())?,
            revision: revision.to_owned(),
            about,
        })
    }

    pub(super) fn of_file(file: &WantedFile) -> Option<Self> {
        Self::new(&file.repo, &file.commit, About::Content)
    }

    pub(super) fn of(request: &Request) -> Option<Self> {
        match request {
            Request::ResolveWith { repo, revision, .. } => Self::new(repo, revision, About::Branch),
            Request::Check { repo, revision }
            | Request::Preview { repo, revision, .. }
            | Request::PassOn { query: UpstreamQuery::Description { repo, commit: revision }, .. } => {
                Self::new(repo, revision, About::Other)
            }
            Request::Fetch { file, .. }
            | Request::FetchWith { file, .. }
            | Request::FetchAhead { file, .. }
            | Request::Range { file, .. } => Self::of_file(file),
            Request::PassOn { query: UpstreamQuery::Refs { repo, .. }, .. } => {
                Self::new(repo, "", About::Other)
            }
            Request::PassOn { query, .. } => {
                query.commit().and_then(|(id, commit)| Self::new(&id.directory(), commit, About::Other))
            }
            Request::Hello
            | Request::Unused1
            | Request::Unused3
            | Request::Downloads
            | Request::InPlace(_)
            | Request::FetchBatch { .. }
            | Request::LogIn { .. } => None,
        }
    }
}

impl GatewayService {
    /// The caller gets its answer even if this fails.
    pub(super) async fn record_answer(&self, topic: Option<Topic>, error: Option<&DownloadError>) {
        let Some(topic) = topic else { return };
        let recorded = match error {
            Some(error) => self.store.files.unless_outage(Box::pin(self.record_refusal(&topic, error))).await,
            None if topic.about == About::Branch => {
                // The Hub describes what it has refused before, but may still block the content.
                let doubted = self.doubt(&topic, |answer| answer.offer != Offer::Site);
                self.store.files.unless_outage(Box::pin(doubted)).await
            }
            None => None,
        };
        if let Some(Err(error)) = recorded {
            tracing::debug!(repo = %topic.repo, %error, "record the answer of the Hub");
        }
    }

    /// What the Hub says about a closed repository depends on who asks.
    async fn public_repo(&self, topic: &Topic) -> Result<Option<ExistingRepo>> {
        let is_meant = |repo: &ExistingRepo| repo.id == topic.repo || topic.about == About::Branch;
        Ok(self.store.existing(&topic.repo).await?.filter(|repo| is_meant(repo) && !is_private(repo.dir())))
    }

    async fn record_refusal(&self, topic: &Topic, error: &DownloadError) -> Result<()> {
        let Topic { revision, about, .. } = topic;
        let is_missing =
            error.cause == Cause::NoRevision || error.cause == Cause::NoFile && *about == About::Content;
        let is_about_all = error.cause.is_hidden() || error.is_blocked() && !is_commit(revision);
        if error.cause == Cause::NoRevision && !is_commit(revision) {
            // A branch or tag is gone, and its commit may have gone with it.
            return self.doubt(topic, |answer| answer.offer == Offer::Site).await;
        }
        if !(is_about_all || is_commit(revision) && (is_missing || error.is_blocked())) {
            return Ok(());
        }
        let Some(repo) = self.public_repo(topic).await? else { return Ok(()) };
        let records = if is_about_all {
            repo.records().all().await?
        } else {
            [(revision.clone(), repo.records().of(revision).await?)].into()
        };
        let offer = if error.is_gated() { Offer::Admitted } else { Offer::Nobody };
        for (commit, record) in records {
            if !record.is_upload() && record.answer.is_none_or(|known| known.offer != offer) {
                repo.records().put_answer(&commit, HubAnswer { offer, time: self.store.now() }).await?;
            }
        }
        Ok(())
    }

    /// Puts the last answer about the commit of a revision in doubt, if it `is_outdated`. Backups save such a commit
    /// until a check has shown that the Hub has it.
    async fn doubt(&self, topic: &Topic, is_outdated: fn(HubAnswer) -> bool) -> Result<()> {
        let Some(repo) = self.public_repo(topic).await? else { return Ok(()) };
        let Some(commit) = repo.commit(&topic.revision).await? else { return Ok(()) };
        let answer = repo.records().of(&commit).await?.last_answer();
        if answer.is_some_and(|answer| answer != HubAnswer::IN_DOUBT && is_outdated(answer)) {
            repo.records().put_answer(&commit, HubAnswer::IN_DOUBT).await?;
        }
        Ok(())
    }
}
