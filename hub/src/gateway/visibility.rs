//! Asks what the upstream Hub has under a name, before an import or an upload takes it.

use super::error::{Cause, DownloadError};
use super::message::{Requester, UpstreamQuery};
use super::{Asker, GatewayClient};
use crate::layout::record::is_restricted;
use crate::layout::repo_id::RepoId;
use crate::rules::imported::HubVisibility;
use serde_json::Value;
use std::time::Duration;

const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(30);

impl GatewayClient {
    async fn describe_main(&self, asker: &Asker, repo: &RepoId) -> Result<Value, DownloadError> {
        let query = UpstreamQuery::Description { repo: repo.directory(), commit: "main".into() };
        self.pass_on(asker, query, Duration::ZERO).await
    }

    /// Whether the Hub shows a repository to the site or to the asker. `None` if it does not say so soon.
    pub(crate) async fn has_name(&self, asker: &Asker, repo: &RepoId) -> Option<bool> {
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

    /// Whether the site could download a repository for everybody.
    pub async fn visibility(&self, repo: &RepoId) -> HubVisibility {
        let site = Asker { requester: Requester::default(), token: None };
        let ask = async {
            match self.describe_main(&site, repo).await {
                Ok(about) if about["sha"].is_string() && !is_restricted(&about) => Ok(()),
                Err(error) if error.cause.is_hidden() => Err(error),
                // This also tries the token of the site, waits out faults, and works with older gateways.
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
