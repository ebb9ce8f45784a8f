//! The two Secrets in which members leave what new ones need. The chart creates them empty.

use crate::kubernetes::api::Api;
use anyhow::Result;
use data_encoding::BASE64;
use hfcache_base::NodeId;
use serde_json::{Map, Value, json};

/// The Secret of the storage nodes. Its token allows everything, so light members may not read it.
pub const STORAGE: &str = "hfcache-storage";
pub const LIGHT: &str = "hfcache-light";

/// The ID of the cluster. Whoever sets it has created the cluster.
pub const CLUSTER: &str = "cluster";
pub const TOKEN: &str = "token";
/// When the token was made, in nanoseconds since 1970.
pub const RENEWED: &str = "renewed";
/// The members at that time.
pub const SEEDS: &str = "seeds";
/// The machine whose node a rollout is restarting, and since when, in seconds since 1970.
pub const RESTARTING: &str = "restarting";
/// What replaces the machine's name for a member that was removed because its machine was gone.
pub const REMOVED: &str = "(removed)";

/// The CSIDriver object, which also records the ID of the cluster in case the Secrets are deleted. `helm
/// template` cannot tell their deletion from a first installation.
const DRIVER_OBJECT: &str = "/apis/storage.k8s.io/v1/csidrivers/hfcache";
const CLUSTER_ANNOTATION: &str = "hfcache/cluster";

pub async fn record_cluster(api: &Api, cluster: &str) -> Result<()> {
    api.patch(DRIVER_OBJECT, &json!({ "metadata": { "annotations": { CLUSTER_ANNOTATION: cluster } } }))
        .await
        .map(drop)
}

pub async fn has_had_cluster(api: &Api) -> Result<bool> {
    Ok(api.get(DRIVER_OBJECT).await?["metadata"]["annotations"][CLUSTER_ANNOTATION].is_string())
}

/// The key of a storage node that the chart has started. Others are none of its business.
pub fn member(node: NodeId) -> String {
    format!("member-{node}")
}

pub struct JoinSecret {
    path: String,
    object: Value,
}

impl JoinSecret {
    pub async fn read(api: &Api, name: &str) -> Result<Self> {
        let path = format!("/api/v1/namespaces/{}/secrets/{name}", api.namespace);
        Ok(Self { object: api.get(&path).await?, path })
    }

    pub fn get(&self, key: &str) -> Option<String> {
        String::from_utf8(BASE64.decode(self.object["data"][key].as_str()?.as_bytes()).ok()?).ok()
    }

    /// Whether the installation has made the Secret, and not an upgrade after the first one was deleted.
    pub fn is_from_installation(&self) -> bool {
        self.object["metadata"]["annotations"]["hfcache/may-create-cluster"] == "true"
    }

    /// Sets values in the Secret. Fails if somebody else has changed it since it was read.
    pub async fn set(&mut self, api: &Api, values: &[(&str, &str)]) -> Result<()> {
        let data: Map<_, _> = values
            .iter()
            .map(|(key, value)| ((*key).to_owned(), BASE64.encode(value.as_bytes()).into()))
            .collect();
        let version = &self.object["metadata"]["resourceVersion"];
        self.object = api
            .patch(&self.path, &json!({ "metadata": { "resourceVersion": version }, "data": data }))
            .await?;
        Ok(())
    }
}
