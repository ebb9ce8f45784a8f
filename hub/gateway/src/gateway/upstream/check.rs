//! Tries the way to the upstream Hub, for `hfcache doctor`: its API, the token of the site, and one byte of a
//! large file, which comes from another host.

use super::faults::Subject;
use super::{Upstream, UpstreamOptions};
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::message::WantedFile;
use futures::future::BoxFuture;
use hfcache_base::seam::Clock;
use hfcache_base::{Kind, Result};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

const STEP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UpstreamCheck {
    pub name: String,
    pub outcome: CheckOutcome,
    pub found: String,
    /// What to do unless it works.
    pub advice: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckOutcome {
    Works,
    Fails,
    Unknown,
}

/// A large file that the upstream Hub should have.
pub(crate) struct Sample {
    pub(crate) repo: RepoId,
    pub(crate) revision: String,
    pub(crate) path: String,
}

impl Sample {
    /// A well-known file, for a cluster that has downloaded nothing yet.
    pub(crate) fn well_known() -> Result<Self> {
        let repo = RepoId::new(RepoKind::Model, "openai-community/gpt2").ok_or(Kind::Internal)?;
        Ok(Self { repo, revision: "main".into(), path: "model.safetensors".into() })
    }
}

impl UpstreamCheck {
    fn of(name: &str, tried: Result<String, DownloadError>) -> Self {
        let (outcome, found, advice) = match tried {
            Ok(found) => (CheckOutcome::Works, found, ""),
            Err(error) if error.cause.is_cut_off() || error.cause == Cause::WrongResponse => {
                let advice = error.cause.advice().unwrap_or("check hub.upstream, hub.proxy and the firewall");
                (CheckOutcome::Fails, error.message, advice)
            }
            Err(error) => (
                CheckOutcome::Unknown,
                format!("not checked: {}", error.message),
                "try again after a first download",
            ),
        };
        Self { name: name.into(), outcome, found, advice: advice.into() }
    }
}

impl UpstreamOptions {
    /// Checks the way to the upstream Hub for a gateway that is not running.
    pub fn try_out<'a>(&'a self, clock: &'a Arc<dyn Clock>) -> BoxFuture<'a, Result<Vec<UpstreamCheck>>> {
        Box::pin(async move { Ok(Upstream::new(self, clock)?.try_out(&Sample::well_known()?).await) })
    }
}

impl Upstream {
    pub(crate) async fn try_out(&self, sample: &Sample) -> Vec<UpstreamCheck> {
        let described = self.briefly(self.describe(&sample.repo, &sample.revision)).await;
        let reached = match &described {
            Err(error) if error.cause.is_cut_off() => Err(error.clone()),
            _ => Ok(format!("{} answers", self.url())),
        };
        let is_reached = reached.is_ok();
        let mut checks = vec![UpstreamCheck::of("upstream", reached)];
        if is_reached {
            checks.extend(self.try_token().await);
            let fetched = async { self.first_byte(sample, &described?.commit).await };
            let began = self.clock.now();
            checks.push(UpstreamCheck::of("large files", self.briefly(fetched).await));
            checks.extend(self.faults.since(&Subject::Allowance, began).map(|fault| {
                let (found, advice) = fault.split_once("; ").unwrap_or((&fault, ""));
                let (name, outcome) = ("allowance".into(), CheckOutcome::Fails);
                UpstreamCheck { name, outcome, found: found.into(), advice: advice.into() }
            }));
        }
        checks
    }

    async fn briefly<T>(
        &self,
        step: impl Future<Output = Result<T, DownloadError>>,
    ) -> Result<T, DownloadError> {
        let silent = || {
            let message = format!("{} has not answered within {} s", self.host(), STEP_TIMEOUT.as_secs());
            Err(DownloadError::new(Cause::UpstreamDown, message))
        };
        self.clock.within(STEP_TIMEOUT, step).await.unwrap_or_else(silent)
    }

    async fn try_token(&self) -> Option<UpstreamCheck> {
        let name = "site token";
        let only_token = self.for_user(None, self.site_token.clone()).as_user()?;
        Some(match self.briefly(only_token.ask(&self.address(["api", "whoami-v2"]))).await {
            Err(error) if error.cause == Cause::UnknownToken => UpstreamCheck {
                name: name.into(),
                outcome: CheckOutcome::Fails,
                found: format!("{} does not accept hub.upstream_token", self.host()),
                advice: "replace or remove it".into(),
            },
            asked => UpstreamCheck::of(name, asked.map(|_| "hub.upstream_token is valid".into())),
        })
    }

    async fn first_byte(&self, sample: &Sample, commit: &str) -> Result<String, DownloadError> {
        let file = self.file(&sample.repo, commit, &sample.path).await?;
        let opened = self.open(&sample.repo, &WantedFile::new(&sample.repo, commit, &file), &(0..1)).await?;
        Ok(format!("large files arrive from {}", opened.response.url().host_str().unwrap_or_default()))
    }
}
