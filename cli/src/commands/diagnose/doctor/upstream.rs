//! Reports whether a gateway can download from its upstream Hub.

use super::Finding;
use anyhow::Result;
use hfcache_base::seam::Clock;
use hfcache_gateway::{CheckOutcome, UpstreamCheck};
use hfcache_node::admin::client::{self, RequestError};
use hfcache_node::data::DataDir;
use hfcache_node::data::config::hub::HubConfig;
use hfcache_node::handlers::diagnose::upstream::CheckUpstream;
use hfcache_node::system::RealClock;
use std::sync::Arc;
use std::time::Duration;

pub(super) fn examine(data: &DataDir, config: &HubConfig) -> Vec<Finding> {
    match try_out(data, config) {
        Ok(checks) => checks.into_iter().map(describe).collect(),
        Err(e) => {
            vec![Finding::fail("upstream", format!("{e:#}"), "check hub.upstream, hub.proxy and hub.ca")]
        }
    }
}

/// A running node tries it itself, because a service has other variables for proxies than a shell.
fn try_out(data: &DataDir, config: &HubConfig) -> Result<Vec<UpstreamCheck>> {
    let Some(options) = config.upstream()? else { return Ok(Vec::new()) };
    if data.in_use() == Some(true) {
        match client::ask(data, CheckUpstream {}, Duration::from_secs(45), |_| ()) {
            // The caller is an ordinary user.
            Err(RequestError::Refused(_)) => {}
            reply => return client::parse(reply?),
        }
    }
    let clock: Arc<dyn Clock> = Arc::new(RealClock);
    Ok(tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(options.try_out(&clock))?)
}

fn describe(UpstreamCheck { name, outcome, found, advice }: UpstreamCheck) -> Finding {
    match outcome {
        CheckOutcome::Works => Finding::ok(&name, found),
        CheckOutcome::Unknown => Finding::warn(&name, found, advice),
        CheckOutcome::Fails => Finding::fail(&name, found, advice),
    }
}
