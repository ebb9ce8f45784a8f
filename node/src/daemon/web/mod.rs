//! The web pages that show the cluster and its repositories, and the metrics, on the address of the Hub
//! endpoint. Nothing here changes anything.

mod card;
pub mod catalogue;
mod saving;
mod timed;

use crate::handlers::cache::space::shown_to;
use crate::health::overview::{Collected, StatusViewer};
use crate::running::RunningNode;
use async_trait::async_trait;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::{ParameterCounts, SpaceReport, UsageGrouping, UsageQuery};
use hfcache_gateway::{NoPage, Page, PageRequest, Pages};
use hfcache_layout::RepoAt;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use timed::TimedResult;

/// How long all viewers get the same status, so that many of them are no load for the cluster.
const STATUS_TTL: Duration = Duration::from_secs(1);
/// How long all viewers get the same report of space, which looks at all repositories.
const SPACE_TTL: Duration = Duration::from_secs(5);

/// Most rows on the page of usage.
const USAGE_ROWS: usize = 200;
const UNKNOWN_VISITOR: &str = "This page is only for users whom the node can identify, and at this address that \
    leaves out root and visitors from other machines. On a node, `hfcache usage` lists the models that were used. \
    As root, you can also run `eval \"$(hfcache env)\"` there, and open `$HF_ENDPOINT/usage`";

pub struct Web {
    node: Arc<RunningNode>,
    collected: TimedResult<Arc<Collected>>,
    space: TimedResult<SpaceReport>,
    saving: TimedResult<Value>,
    parameters: ParameterCounts,
}

impl Web {
    pub fn new(node: Arc<RunningNode>) -> Arc<Self> {
        Arc::new(Self {
            node,
            collected: TimedResult::new(),
            space: TimedResult::new(),
            saving: TimedResult::new(),
            parameters: ParameterCounts::default(),
        })
    }

    async fn collected(&self) -> Result<Arc<Collected>> {
        let find = async { Ok(Arc::new(Collected::new(&self.node).await?)) };
        self.collected.get(self.node.clock.as_ref(), |_| STATUS_TTL, find).await
    }

    async fn space(&self, request: &PageRequest<'_>) -> Result<Vec<u8>> {
        let find = async { self.node.cache_space()?.report().await };
        let report = self.space.get(self.node.clock.as_ref(), |_| SPACE_TTL, find).await?;
        let mut report = json!(shown_to(&self.node, report, request.user).await?);
        report["silent_nodes"] = self.node.silent_storage_nodes().into();
        Ok(report.to_string().into())
    }

    async fn usage(&self, request: &PageRequest<'_>) -> Result<Vec<u8>> {
        let by = match request.parameter("by") {
            Some("user") => UsageGrouping::User,
            Some("job") => UsageGrouping::Job,
            _ => UsageGrouping::Model,
        };
        let repo = request.parameter("name").map(|name| name.parse::<RepoAt>()).transpose();
        let words = request.parameter("search").unwrap_or_default().split_whitespace();
        let mut query = UsageQuery {
            by,
            repos: repo
                .map_err(|problem| Error::new(Kind::Invalid, problem))?
                .map(|at| at.id)
                .into_iter()
                .collect(),
            words: words.map(str::to_lowercase).collect(),
            job: request.parameter("job").map(str::to_owned),
            since: request.parameter("since").and_then(|seconds| seconds.parse().ok()),
            limit: USAGE_ROWS,
            // Downloads belong to no job, so all that one job has loaded would seem to be saved.
            with_saving: request.parameter("job").is_none(),
            ..UsageQuery::default()
        };
        if request.user.is_some()
            && let Some(name) = request.parameter("user")
        {
            query.uid = Some(self.node.user_id(name.to_owned()).await?);
        }
        serde_json::to_vec(&self.node.usage_report(query, request.user).await?)
            .map_err(|e| Error::new(Kind::Internal, "encode report").with_source(e))
    }

    async fn overview(&self, request: &PageRequest<'_>) -> Result<Vec<u8>> {
        let overview = self.collected().await?.show(&self.node, StatusViewer::User(request.user)).await?;
        serde_json::to_vec(&overview)
            .map_err(|e| Error::new(Kind::Internal, "encode overview").with_source(e))
    }
}

#[async_trait]
impl Pages for Web {
    async fn page(&self, request: PageRequest<'_>) -> Result<Page, NoPage> {
        let fixed = |content_type, text: &'static str| Page { content_type, body: text.into() };
        let page = match request.path {
            "/" => fixed("text/html; charset=utf-8", include_str!("page.html")),
            "/status.css" => fixed("text/css; charset=utf-8", include_str!("status.css")),
            "/status.js" => fixed("text/javascript; charset=utf-8", include_str!("status.js")),
            "/status.json" => {
                let overview = self.overview(&request).await.map_err(|e| {
                    tracing::warn!(error = %e, "collect facts for the web page");
                    NoPage::Failed(format!("collect facts: {e}"))
                })?;
                Page { content_type: "application/json", body: overview.into() }
            }
            "/saving.json" => {
                let saving =
                    self.saving.get(self.node.clock.as_ref(), saving::ttl, saving::totals(&self.node));
                let saving = saving.await.map_err(|e| NoPage::Failed(e.to_string()))?;
                Page { content_type: "application/json", body: saving.to_string().into() }
            }
            "/common.js" => fixed("text/javascript; charset=utf-8", include_str!("common.js")),
            "/catalogue" | "/catalogue/" => fixed("text/html; charset=utf-8", include_str!("catalogue.html")),
            "/catalogue.js" => fixed("text/javascript; charset=utf-8", include_str!("catalogue.js")),
            "/catalogue.json" => {
                let found = match request.parameter("name") {
                    Some(name) => {
                        catalogue::repository(&self.node, &self.parameters, request.user, name).await
                    }
                    None => catalogue::list(&self.node, &self.parameters, &request).await,
                };
                let found = found.map_err(|e| NoPage::Failed(format!("read the cache: {e}")))?;
                Page { content_type: "application/json", body: found.to_string().into() }
            }
            "/preview.txt" => Page {
                content_type: "text/plain; charset=utf-8",
                body: catalogue::preview(&self.node, &request).await?.into(),
            },
            "/space" | "/space/" => fixed("text/html; charset=utf-8", include_str!("space.html")),
            "/space.js" => fixed("text/javascript; charset=utf-8", include_str!("space.js")),
            "/space.json" => {
                let report = self.space(&request).await.map_err(|e| NoPage::Failed(e.to_string()))?;
                Page { content_type: "application/json", body: report.into() }
            }
            "/usage" | "/usage/" => fixed("text/html; charset=utf-8", include_str!("usage.html")),
            "/usage.js" => fixed("text/javascript; charset=utf-8", include_str!("usage.js")),
            "/usage.json" => {
                let report = self.usage(&request).await.map_err(|e| match e.kind() {
                    Kind::NotPermitted if request.user.is_none() => NoPage::Refused(UNKNOWN_VISITOR.into()),
                    Kind::NotPermitted | Kind::Invalid => NoPage::Refused(e.to_string()),
                    _ => NoPage::Failed(e.to_string()),
                })?;
                Page { content_type: "application/json", body: report.into() }
            }
            "/verdict.json" => {
                let verdict = catalogue::verdict(&self.node, &request).await;
                let verdict = verdict.map_err(|e| NoPage::Failed(format!("read the cache: {e}")))?;
                Page { content_type: "application/json", body: verdict.to_string().into() }
            }
            "/metrics" => Page {
                content_type: "text/plain; version=0.0.4; charset=utf-8",
                body: self.node.metrics().await.into(),
            },
            _ => return Err(NoPage::NotFound),
        };
        Ok(page)
    }
}
