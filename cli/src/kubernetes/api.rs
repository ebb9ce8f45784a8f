//! The few calls to the API of Kubernetes.

use anyhow::{Context, Result, bail};
use hfcache_gateway::http_client;
use hfcache_layout::PinningPod;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use reqwest::{Certificate, Method, RequestBuilder, Url};
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

/// The files of the pod's service account.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(20);
/// Leaves out everything but the metadata.
const ONLY_METADATA: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

#[derive(Clone)]
pub struct Api {
    client: reqwest::Client,
    server: Url,
    pub namespace: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ObjectMeta {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub annotations: BTreeMap<String, String>,
}

fn account(file: &str) -> Result<String> {
    fs::read_to_string(Path::new(ACCOUNT).join(file)).with_context(|| format!("read {ACCOUNT}/{file}"))
}

impl Api {
    pub fn of_this_pod() -> Result<Self> {
        let variable =
            |name| std::env::var(name).context("this command only runs in a pod of the Helm chart");
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let authorities = Certificate::from_pem_bundle(account("ca.crt")?.as_bytes())?;
        let client = http_client().tls_certs_only(authorities).no_proxy().timeout(TIMEOUT).build()?;
        Ok(Self {
            client,
            server: format!("https://{host}:{port}").parse()?,
            namespace: account("namespace")?,
        })
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        send(self.client.get(self.server.join(path)?)).await
    }

    /// Patches an object. If the patch has `metadata.resourceVersion`, fails if the object has changed since.
    pub async fn patch(&self, path: &str, patch: &Value) -> Result<Value> {
        let request = self.client.request(Method::PATCH, self.server.join(path)?);
        send(request.header(CONTENT_TYPE, "application/merge-patch+json").body(patch.to_string())).await
    }

    pub async fn create(&self, path: &str, object: &Value) -> Result<()> {
        send(self.client.post(self.server.join(path)?).json(object)).await.map(drop)
    }

    pub async fn delete(&self, path: &str) -> Result<()> {
        send(self.client.delete(self.server.join(path)?)).await.map(drop)
    }

    /// The metadata of the objects that one parameter selects.
    pub async fn list(&self, path: &str, parameter: &str, value: &str) -> Result<Vec<ObjectMeta>> {
        let mut url = self.server.join(path)?;
        url.query_pairs_mut().append_pair(parameter, value);
        let list = send(self.client.get(url).header(ACCEPT, ONLY_METADATA)).await?;
        let items = list["items"].as_array().into_iter().flatten();
        items.map(|item| Ok(ObjectMeta::deserialize(&item["metadata"])?)).collect()
    }

    /// The machines that have these labels, by their names as members.
    pub async fn machines(&self, labels: &str) -> Result<BTreeSet<String>> {
        let nodes = self.list("/api/v1/nodes", "labelSelector", labels).await?;
        Ok(nodes.iter().map(|node| PinningPod::shorten(&node.name)).collect())
    }

    /// The cordoned machines: their names as members, and in Kubernetes.
    pub async fn cordoned(&self) -> Result<BTreeMap<String, String>> {
        let nodes = self.list("/api/v1/nodes", "fieldSelector", "spec.unschedulable=true").await?;
        Ok(nodes.into_iter().map(|node| (PinningPod::shorten(&node.name), node.name)).collect())
    }
}

async fn send(request: RequestBuilder) -> Result<Value> {
    // The kubelet renews the token.
    let response = request.bearer_auth(account("token")?.trim()).send().await.context("ask Kubernetes")?;
    let status = response.status();
    let answer: Value =
        response.json().await.with_context(|| format!("read the answer of Kubernetes ({status})"))?;
    if !status.is_success() {
        bail!("Kubernetes says: {}", answer["message"].as_str().unwrap_or(status.as_str()));
    }
    Ok(answer)
}
