//! Checks that programs reach this node as huggingface.co if `hub.intercept` is on, and only then.

use super::Finding;
use anyhow::{Context, Result};
use hfcache_base::seam::Clock;
use hfcache_gateway::{HUB_NAMES, INTERCEPT_ADDRESS, http_client, machine_addresses};
use hfcache_node::data::DataDir;
use hfcache_node::data::config::hub::HubConfig;
use hfcache_node::hub;
use hfcache_node::intercept::certificate;
use hfcache_node::intercept::system::{self, TrustStore};
use hfcache_node::system::RealClock;
use reqwest::Certificate;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn examine(data: &DataDir, config: &HubConfig) -> Vec<Finding> {
    if !config.intercept {
        let found = "hub.intercept is off, but this machine is still set up for it";
        let steps = system::steps(data, config);
        return steps.into_iter().map(|step| Finding::fail("intercept", found, step)).collect();
    }
    match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(examine_listener(data, config)),
        Err(e) => vec![Finding::from_error("intercept", e)],
    }
}

async fn examine_listener(data: &DataDir, config: &HubConfig) -> Vec<Finding> {
    if !matches!(timeout(TIMEOUT, TcpStream::connect(INTERCEPT_ADDRESS)).await, Ok(Ok(_))) {
        let found = format!("nothing listens on {INTERCEPT_ADDRESS}");
        return vec![Finding::fail("intercept", found, "start or restart the node")];
    }
    vec![names().await, trust(data, config).await, expiry(data, config)]
}

async fn names() -> Finding {
    let check = "hub names";
    for name in HUB_NAMES {
        let found = timeout(TIMEOUT, machine_addresses(name)).await;
        if !matches!(found, Ok(Ok(all)) if all.first() == Some(&INTERCEPT_ADDRESS.ip())) {
            let fix = format!("remove other lines for it, and run: {}", system::add_names());
            return Finding::fail(check, format!("/etc/hosts does not lead {name} to this node"), fix);
        }
    }
    Finding::ok(check, format!("{} lead to this node", HUB_NAMES.join(" and ")))
}

async fn trust(data: &DataDir, config: &HubConfig) -> Finding {
    let check = "hub trust";
    let store = TrustStore::of_machine();
    let Err(error) = connect(store.bundle).await else {
        return Finding::ok(check, "this machine trusts the certificate");
    };
    let fix = if config.has_own_authority() {
        store.add_authority(data)
    } else {
        "add the authority of hub.intercept_certificate to the trust store".into()
    };
    Finding::fail(check, format!("no connection with {}: {}", store.bundle, error.root_cause()), fix)
}

/// Connects to each name of the Hub with this trust store. Any response will do.
async fn connect(bundle: &str) -> Result<()> {
    let authorities = Certificate::from_pem_bundle(&std::fs::read(bundle).context("read the trust store")?)?;
    for name in HUB_NAMES {
        let client = http_client().tls_certs_only(authorities.clone()).resolve(name, INTERCEPT_ADDRESS);
        let client = client.user_agent("hfcache-doctor").no_proxy().timeout(TIMEOUT).build()?;
        client.head(format!("https://{name}/")).send().await?;
    }
    Ok(())
}

fn expiry(data: &DataDir, config: &HubConfig) -> Finding {
    let check = "hub expiry";
    let fix = certificate::renewal(data, config);
    let expires = match certificate::load(data, config) {
        Ok(tls) => tls.expires(),
        Err(e) => return Finding::fail(check, format!("{e:#}"), fix),
    };
    let now = RealClock.wall();
    match expires.and_then(|expires| hub::expiry(expires, now)) {
        Some(when) if expires < Some(now) => Finding::fail(check, format!("the certificate {when}"), fix),
        Some(when) => Finding::warn(check, format!("the certificate {when}"), fix),
        None => Finding::ok(check, "the certificate is valid for more than a week"),
    }
}
