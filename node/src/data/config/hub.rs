//! The configuration of the Hub endpoint and the gateway.

use crate::units;
use anyhow::{Context, Result, anyhow, bail};
use hfcache_bundle::BundleKey;
use hfcache_endpoint::Tls;
use hfcache_gateway::{INTERCEPT_ADDRESS, UpstreamOptions, mounted_url};
use hfcache_layout::secrets::HIDDEN;
use hfcache_layout::{LoginUrl, SiteRules};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

pub const DEFAULT_LISTEN: &str = "127.0.0.1:8610";

/// `[hub]` in `hfcache.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HubConfig {
    pub listen: String,
    pub socket: PathBuf,
    pub token: String,
    /// PEM files for clients that connect with TLS.
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub url: String,
    /// Whether to answer for the names of the real Hub, too.
    pub intercept: bool,
    pub intercept_certificate: PathBuf,
    pub intercept_key: PathBuf,
    /// Makes this node a gateway.
    pub upstream: LoginUrl,
    pub upstream_token: String,
    pub proxy: LoginUrl,
    pub ca: PathBuf,
    pub recheck: String,
    pub timeout: String,
    pub outage: String,
    /// What may be downloaded from there.
    pub allow: Vec<String>,
    pub deny: Vec<String>,
    pub licenses: Vec<String>,
    pub deny_files: Vec<String>,
    pub contact: String,
    /// Public keys whose bundles may be imported.
    pub bundle_keys: Vec<String>,
}

impl Default for HubConfig {
    fn default() -> Self {
        Self {
            listen: DEFAULT_LISTEN.into(),
            socket: "hub.sock".into(),
            token: String::new(),
            certificate: PathBuf::new(),
            key: PathBuf::new(),
            url: String::new(),
            intercept: false,
            intercept_certificate: PathBuf::new(),
            intercept_key: PathBuf::new(),
            upstream: LoginUrl::default(),
            upstream_token: String::new(),
            proxy: LoginUrl::default(),
            ca: PathBuf::new(),
            recheck: "10m".into(),
            timeout: "15m".into(),
            outage: "3d".into(),
            allow: Vec::new(),
            deny: Vec::new(),
            licenses: Vec::new(),
            deny_files: Vec::new(),
            contact: String::new(),
            bundle_keys: Vec::new(),
        }
    }
}

impl HubConfig {
    /// The address to listen on; `None` if the endpoint is off.
    pub fn address(&self) -> Result<Option<SocketAddr>> {
        if self.listen == "off" {
            return Ok(None);
        }
        let address: SocketAddr = self
            .listen
            .parse()
            .map_err(|_| anyhow!("hub.listen must be IP:PORT or \"off\", not {}", self.listen))?;
        if address.port() == 0 {
            bail!("hub.listen needs a port");
        }
        if !address.ip().is_loopback() && self.token.is_empty() {
            bail!("other machines can reach hub.listen = {address}, so hub.token must be set");
        }
        if !self.token.chars().all(|c| c.is_ascii_graphic()) {
            bail!("hub.token may only contain printable characters without spaces");
        }
        Ok(Some(address))
    }

    pub fn check(&self) -> Result<()> {
        for key in &self.bundle_keys {
            key.parse::<BundleKey>().with_context(|| format!("hub.bundle_keys: {key:?}"))?;
        }
        self.recheck()?;
        self.timeout()?;
        self.rules().check().context("hub.allow, hub.deny, hub.licenses or hub.deny_files")?;
        if self.certificate.as_os_str().is_empty() != self.key.as_os_str().is_empty() {
            bail!("hub.certificate and hub.key must be set together");
        }
        for (key, url) in [("hub.url", &LoginUrl::from(&self.url)), ("hub.upstream", &self.upstream)] {
            if !url.is_empty() && !is_url(url.with_login()) {
                bail!("{key} must start with http:// or https://, not {url}");
            }
        }
        let is_hidden = |url: &LoginUrl| {
            url.with_login().contains(&format!("{HIDDEN}@")) && url.to_string() == url.with_login()
        };
        if self.upstream_token == HIDDEN || is_hidden(&self.upstream) || is_hidden(&self.proxy) {
            bail!(
                "hub.upstream, hub.upstream_token and hub.proxy need the secret itself, and not the {HIDDEN} that is shown for it"
            );
        }
        self.check_intercept(self.address()?)
    }

    /// Replaces the secrets for the upstream Hub and the proxy, before these settings are printed.
    pub fn hide_secrets(&mut self) {
        self.upstream = self.upstream.to_string().into();
        self.proxy = self.proxy.to_string().into();
        if !self.upstream_token.is_empty() {
            self.upstream_token = HIDDEN.into();
        }
    }

    fn check_intercept(&self, endpoint: Option<SocketAddr>) -> Result<()> {
        if self.intercept_certificate.as_os_str().is_empty() != self.intercept_key.as_os_str().is_empty() {
            bail!("hub.intercept_certificate and hub.intercept_key must be set together");
        }
        if !self.intercept {
            return Ok(());
        }
        let endpoint = endpoint.context("hub.intercept needs the Hub endpoint; set hub.listen")?;
        let is_everywhere = endpoint.ip().is_unspecified() && endpoint.port() == INTERCEPT_ADDRESS.port();
        if is_everywhere || endpoint == INTERCEPT_ADDRESS {
            bail!("hub.intercept needs {INTERCEPT_ADDRESS}; give hub.listen another address or port");
        }
        Ok(())
    }

    /// Whether the node makes the certificate for `intercept` itself.
    pub fn has_own_authority(&self) -> bool {
        self.intercept && self.intercept_certificate.as_os_str().is_empty()
    }

    /// How long a branch is valid before it is checked again.
    pub fn recheck(&self) -> Result<Duration> {
        units::parse_span(&self.recheck).map_err(|error| anyhow!("hub.recheck: {error}"))
    }

    /// How long a job waits for a download that makes no progress.
    pub fn timeout(&self) -> Result<Duration> {
        units::parse_span(&self.timeout).map_err(|error| anyhow!("hub.timeout: {error}"))
    }

    fn rules(&self) -> SiteRules {
        SiteRules {
            allow: self.allow.clone(),
            deny: self.deny.clone(),
            licenses: self.licenses.clone(),
            deny_files: self.deny_files.clone(),
            contact: self.contact.clone(),
        }
    }

    /// Where this node downloads what is missing; `None` if it is no gateway.
    pub fn upstream(&self) -> Result<Option<UpstreamOptions>> {
        if self.upstream.is_empty() {
            return Ok(None);
        }
        let ca = if self.ca.as_os_str().is_empty() {
            Vec::new()
        } else {
            std::fs::read(&self.ca).with_context(|| format!("read hub.ca = {}", self.ca.display()))?
        };
        Ok(Some(UpstreamOptions {
            transport: None,
            url: self.upstream.clone(),
            token: Some(self.upstream_token.clone()).filter(|token| !token.is_empty()),
            proxy: Some(self.proxy.clone()).filter(|proxy| !proxy.is_empty()),
            ca,
            rules: self.rules(),
            timeout: self.timeout()?,
            recheck: self.recheck()?,
        }))
    }

    /// Loads the endpoint's certificate; `None` if there is none. Fails if it cannot be used.
    pub fn tls(&self) -> Result<Option<Tls>> {
        if self.certificate.as_os_str().is_empty() {
            return Ok(None);
        }
        Tls::new(&self.certificate, &self.key).map(Some).context("set up hub.certificate and hub.key")
    }

    /// Whether files and tokens cross the network without encryption.
    pub fn is_exposed(&self) -> bool {
        let is_local = |address: SocketAddr| address.ip().is_loopback();
        self.certificate.as_os_str().is_empty()
            && self.address().is_ok_and(|a| a.is_some_and(|a| !is_local(a)))
    }

    /// What clients on this machine use as `HF_ENDPOINT`.
    pub fn url(&self) -> Option<String> {
        let mut address = self.address().ok()??;
        if !self.url.is_empty() {
            return Some(self.url.clone());
        }
        if address.ip().is_unspecified() {
            let ip: IpAddr =
                if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
            address.set_ip(ip);
        }
        let scheme = if self.certificate.as_os_str().is_empty() { "http" } else { "https" };
        Some(format!("{scheme}://{address}"))
    }

    /// `HF_ENDPOINT` for clients whose cache is the mount. They need no token.
    pub fn mounted_url(&self) -> Option<String> {
        Some(mounted_url(&self.url()?, Some(self.token.as_str()).filter(|token| !token.is_empty())))
    }
}

fn is_url(text: &str) -> bool {
    ["http://", "https://"].iter().any(|scheme| text.starts_with(scheme))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(listen: &str, token: &str) -> HubConfig {
        HubConfig { listen: listen.into(), token: token.into(), ..HubConfig::default() }
    }

    #[test]
    fn only_this_machine_may_ask_without_a_token() {
        for (listen, token, url) in [
            (DEFAULT_LISTEN, "", Some("http://127.0.0.1:8610")),
            ("[::1]:80", "", Some("http://[::1]:80")),
            ("10.0.0.1:8610", "hf_secret", Some("http://10.0.0.1:8610")),
            ("0.0.0.0:8610", "hf_secret", Some("http://127.0.0.1:8610")),
            ("off", "", None),
        ] {
            let config = config(listen, token);
            assert!(config.address().is_ok());
            assert_eq!(config.url().as_deref(), url);
        }
        let with_tls = |listen| HubConfig {
            certificate: "/etc/hub.crt".into(),
            key: "/etc/hub.key".into(),
            ..config(listen, "hf_secret")
        };
        assert_eq!(with_tls("10.0.0.1:443").url().as_deref(), Some("https://10.0.0.1:443"));
        let named = HubConfig { url: "https://node1:443".into(), ..with_tls("10.0.0.1:443") };
        assert!(named.check().is_ok() && named.url().as_deref() == Some("https://node1:443"));
        assert!(HubConfig { key: PathBuf::new(), ..with_tls(DEFAULT_LISTEN) }.check().is_err());
        assert!(HubConfig { url: "node1".into(), ..HubConfig::default() }.check().is_err());
        assert!(config("10.0.0.1:443", "hf_secret").is_exposed() && !config(DEFAULT_LISTEN, "").is_exposed());
        assert!(!with_tls("10.0.0.1:443").is_exposed());
        let upstream = |url: &str| HubConfig { upstream: url.into(), ..HubConfig::default() };
        assert!(upstream("").upstream().unwrap().is_none() && upstream("huggingface.co").check().is_err());
        assert!(upstream("127.0.0.1:9000").check().is_err());
        assert_eq!(
            upstream("https://huggingface.co").upstream().unwrap().unwrap().url.with_login(),
            "https://huggingface.co"
        );
        for (listen, token) in [
            ("10.0.0.1:8610", ""),
            ("0.0.0.0:8610", ""),
            ("on", ""),
            ("127.0.0.1:0", ""),
            (DEFAULT_LISTEN, "a b"),
        ] {
            assert!(config(listen, token).address().is_err(), "{listen} {token}");
        }
    }
}
