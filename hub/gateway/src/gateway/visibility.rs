//! Asks what the upstream Hub has under a name, before an import or an upload takes it.

use super::error::{Cause, DownloadError};
use super::message::{HubRequester, RepoList, UpstreamQuery};
use super::{Asker, GatewayClient, Lookup};
use hfcache_cache::threads::compute;
use hfcache_layout::branch::MAIN;
use hfcache_layout::record::is_restricted;
use hfcache_layout::repo_id::{RepoId, is_commit};
use hfcache_layout::rules::imported::HubVisibility;
use hfcache_layout::tree::PublishedFiles;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(30);
const VERDICT_AGE_MAX: Duration = Duration::from_secs(600);
const REFS_MAX: usize = 5_000;
const CANDIDATES_MAX: usize = 12;
const FILES_MAX: usize = 10_000;

impl GatewayClient {
    async fn describe_main(&self, asker: &Asker, repo: &RepoId) -> Result<Value, DownloadError> {
        let query = UpstreamQuery::Description { repo: repo.directory(), commit: "main".into() };
        self.pass_on(asker, query, Duration::ZERO).await
    }

    /// Whether the Hub shows a repository to the site or to the asker. `None` if it does not say so soon.
    pub async fn has_name(&self, asker: &Asker, repo: &RepoId) -> Option<bool> {
        if !self.any().await || self.upstream_failure().is_some() {
            return None;
        }
        let ask = async {
            let site = Asker { token: None, ..asker.clone() };
            match self.describe_main(&site, repo).await {
                Err(error) if asker.token.is_some() && !error.cause.is_cut_off() && !error.is_gated() => {
                    self.describe_main(asker, repo).await
                }
                described => described,
            }
        };
        match self.briefly(ask).await {
            Ok(_) => Some(true),
            Err(error) if error.is_gated() || error.cause == Cause::NoRevision => Some(true),
            Err(error) => error.cause.is_hidden().then_some(false),
        }
    }

    /// What the Hub calls a repository now; `None` if it hides that from the site. Fails if it does not answer soon.
    pub(crate) async fn present_name(&self, repo: &RepoId) -> Result<Option<RepoId>, DownloadError> {
        let site = Asker { requester: HubRequester::default(), token: None };
        let query = UpstreamQuery::Description { repo: repo.directory(), commit: MAIN.into() };
        match self.ask_upstream(&site, query).await {
            Ok(json) => {
                let about: Value = compute(move || serde_json::from_slice(&json).unwrap_or_default()).await?;
                Ok(about["id"].as_str().and_then(|name| RepoId::new(repo.kind, name)))
            }
            Err(error) if error.cause.is_transient() || error.cause.is_cut_off() => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// Some commits of a repository, as far as the Hub tells the site.
    pub(crate) async fn recent_commits(&self, repo: &RepoId) -> Vec<String> {
        let site = Asker { requester: HubRequester::default(), token: None };
        let ask = async |query| self.pass_on(&site, query, Duration::ZERO).await.unwrap_or_default();
        let commit = |value: &Value| value.as_str().filter(|commit| is_commit(commit)).map(str::to_owned);
        let (mut refs, mut commits) = (BTreeMap::new(), Vec::new());
        let lists = ask(UpstreamQuery::Refs { repo: repo.directory(), with_prs: false }).await;
        for entry in
            ["branches", "tags"].iter().filter_map(|list| lists[list].as_array()).flatten().take(REFS_MAX)
        {
            refs.extend(entry["name"].as_str().map(str::to_owned).zip(commit(&entry["targetCommit"])));
        }
        if !refs.contains_key(MAIN) {
            let about = self.describe_main(&site, repo).await.unwrap_or_default();
            refs.extend(commit(&about["sha"]).map(|commit| (MAIN.to_owned(), commit)));
        }
        let Some(main) = refs.get(MAIN).cloned() else { return commits };
        let list = RepoList::Commits(main.clone());
        let history = ask(UpstreamQuery::Page { repo: repo.directory(), list, query: String::new() }).await;
        let older = history["page"].as_array().into_iter().flatten().filter_map(|entry| commit(&entry["id"]));
        let named = refs.values().take(CANDIDATES_MAX / 2).cloned();
        for commit in [main].into_iter().chain(named).chain(older) {
            if commits.len() < CANDIDATES_MAX && !commits.contains(&commit) {
                commits.push(commit);
            }
        }
        commits
    }

    /// The files of a commit on the Hub. Empty if it does not show them to the site, or if there are very
    /// many.
    pub async fn files(&self, repo: &RepoId, commit: &str) -> PublishedFiles {
        self.published_files(repo, commit).await.ok().flatten().unwrap_or_default()
    }

    /// Like [`Self::files`]. `None` if the Hub has no such commit, or if it has very many files.
    pub async fn published_files(
        &self,
        repo: &RepoId,
        commit: &str,
    ) -> Result<Option<PublishedFiles>, DownloadError> {
        let site = Asker { requester: HubRequester::default(), token: None };
        let found = self.clock.within(VISIBILITY_TIMEOUT, self.preview(&site, repo, commit)).await;
        let files =
            match found.unwrap_or_else(|| Err(DownloadError::busy("the upstream Hub is slow".to_owned()))) {
                Ok((_, tree)) if tree.files.len() <= FILES_MAX => tree.files,
                Err(error) if !matches!(error.cause, Cause::NoRevision | Cause::TooManyFiles) => {
                    return Err(error);
                }
                _ => return Ok(None),
            };
        Ok(Some(files.iter().map(|file| (file.path.clone(), (file.size, file.etag().to_owned()))).collect()))
    }

    /// Lets a gateway look at a name that an import has for the time being, and take it back if it is the Hub's.
    pub async fn settle_name(&self, repo: &RepoId) {
        let site = Asker { requester: HubRequester::default(), token: None };
        // A gate refuses the site after that.
        let _may_fail =
            self.clock.within(VISIBILITY_TIMEOUT, self.resolve(&site, repo, MAIN, Lookup::default())).await;
    }

    /// What the Hub's scanners have found in a commit; `null` if it does not tell the site soon.
    pub async fn verdict(&self, repo: &RepoId, commit: &str) -> Value {
        let site = Asker { requester: HubRequester::default(), token: None };
        let query = UpstreamQuery::Verdict { repo: repo.directory(), commit: commit.to_owned() };
        self.pass_on(&site, query, VERDICT_AGE_MAX).await.unwrap_or_default()
    }

    /// Whether the site could download a repository for everybody.
    pub async fn visibility(&self, repo: &RepoId) -> HubVisibility {
        let site = Asker { requester: HubRequester::default(), token: None };
        let ask = async {
            match self.describe_main(&site, repo).await {
                Ok(about) if about["sha"].is_string() && !is_restricted(&about) => Ok(()),
                Err(error) if error.cause.is_hidden() => Err(error),
                // This also tries the token of the site, and waits out faults.
                described => match self.preview(&site, repo, "main").await {
                    Err(error) if error.cause == Cause::SiteRule && described.is_ok() => {
                        Err(DownloadError::new(Cause::Gated, error.message))
                    }
                    previewed => previewed.map(drop),
                },
            }
        };
        match self.clock.within(VISIBILITY_TIMEOUT, ask).await {
            Some(Ok(())) => HubVisibility::Open,
            Some(Err(error)) if error.is_gated() => HubVisibility::Gated,
            Some(Err(error)) if error.cause.is_hidden() => HubVisibility::Hidden,
            Some(Err(error)) if matches!(error.cause, Cause::NoRevision | Cause::TooManyFiles) => {
                HubVisibility::Open
            }
            Some(Err(error)) => HubVisibility::Unanswered(error.message),
            None => HubVisibility::Unanswered("the upstream Hub is slow".into()),
        }
    }
}
