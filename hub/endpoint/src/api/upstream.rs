//! Asks the upstream Hub through the gateways, if the cluster has any.

use super::asker;
use super::waiting::Waits;
use crate::upload::body::{BodyLimit, Sent};
use futures::FutureExt;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_gateway::gateway::GatewayClient;
use hfcache_gateway::gateway::error::Cause;
use hfcache_gateway::gateway::message::UpstreamQuery;
use hfcache_gateway::gateway::publishers;
use hfcache_gateway::http::connection::{RequestContext, endpoint};
use hfcache_gateway::http::credentials::{HubToken, LoginStep};
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::response::{HubBody, TOTAL_COUNT, json_response, value};
use hfcache_gateway::load::FileLoader;
use hfcache_layout::tree::Tree;
use hyper::header::LINK;
use hyper::{Response, StatusCode};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// Longest query that is passed on.
const QUERY_MAX: usize = 1_024;
const LOGIN_FORM: BodyLimit = BodyLimit::streamed(16 << 10, 128 << 10);

pub(super) struct UpstreamHub {
    pub(super) loader: Arc<FileLoader>,
    /// How long its answers are valid.
    pub(super) recheck: Duration,
    pub(super) waits: Arc<Waits>,
}

impl UpstreamHub {
    /// The client for the gateways; `None` if the cluster has none, so that waiting is of no use.
    pub(super) async fn gateways(&self) -> Option<&Arc<GatewayClient>> {
        self.loader.gateways().await
    }

    /// The files of a commit that a gateway has stored without its list. It waits while that arrives. `None`
    /// if it is too long.
    pub(super) async fn long_tree(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        commit: &str,
    ) -> Result<Option<Arc<Tree>>, ApiError> {
        self.waits.begin(context, &repo.id).run(|_| self.try_long_tree(context, repo, commit).boxed()).await
    }

    async fn try_long_tree(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        commit: &str,
    ) -> Result<Option<Arc<Tree>>, ApiError> {
        match self.loader.complete_tree(&asker(context), repo, commit).await? {
            Err(Some(error)) if error.cause != Cause::TooManyFiles => Err(error.into()),
            tree => Ok(tree.ok()),
        }
    }

    /// Passes a query on to the upstream Hub; `None` if there is no answer in time.
    pub(super) async fn ask(&self, context: RequestContext<'_>, query: UpstreamQuery) -> Option<Value> {
        let gateways = self.gateways().await?;
        gateways.pass_on(&asker(context), query, self.recheck).await.ok()
    }

    /// Passes on a step of `hf auth login`, or the renewal or revocation of its token. `None` without a gateway.
    pub(super) async fn log_in(
        &self,
        context: RequestContext<'_>,
        step: LoginStep,
        sent: &mut Sent<'_>,
    ) -> Result<Option<Response<HubBody>>, ApiError> {
        let form = HubToken::of_any_form(&String::from_utf8_lossy(&sent.read_all(&LOGIN_FORM).await?));
        let Some(gateways) = self.gateways().await else { return Ok(None) };
        let (status, answer) = gateways.log_in(asker(context).requester, step, form).await?;
        Ok(Some(json_response(StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY), &answer)))
    }

    /// `kernels` only runs the code of publishers that the Hub trusts. Without a gateway, it trusts none.
    pub(super) async fn organization(&self, context: RequestContext<'_>, name: String) -> Value {
        let mut unknown = json!({ "name": name, "fullname": name });
        let Some(gateways) = self.gateways().await else { return unknown };
        let asker = asker(context);
        if let Ok(answer) =
            gateways.pass_on(&asker, UpstreamQuery::Organization(name.clone()), self.recheck).await
        {
            return answer;
        }
        if matches!(publishers::was_trusted(&self.loader.store, &name).await, Ok(true)) {
            unknown[publishers::TRUSTED] = true.into();
        }
        unknown
    }
}

pub(super) fn query_to_pass_on(context: RequestContext<'_>) -> Result<&str, ApiError> {
    let query = context.head.uri.query().unwrap_or_default();
    if query.len() > QUERY_MAX {
        Err(ApiError::too_large(QUERY_MAX, "bytes in its query"))
    } else {
        Ok(query)
    }
}

/// The response for a page that a gateway has passed on.
pub(super) fn passed_page(context: RequestContext<'_>, answer: &Value) -> Response<HubBody> {
    let mut response = json_response(StatusCode::OK, &answer["page"]);
    response.headers_mut().extend(answer["total"].as_u64().map(|total| (TOTAL_COUNT, total.into())));
    if let Some(next) = answer["next"].as_str() {
        let url = format!("{}{}?{next}", endpoint(context.head), context.head.uri.path());
        if !url.contains(['<', '>']) {
            response.headers_mut().insert(LINK, value(&format!("<{url}>; rel=\"next\"")));
        }
    }
    response
}
