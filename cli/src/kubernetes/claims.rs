//! Makes a PersistentVolume for each claim of the StorageClass, from the claim's annotations. That is only a
//! name for what is in the cache: nothing is stored or deleted here, and the plugin applies the rules again.

use super::api::{Api, ObjectMeta};
use super::rules::Permissions;
use super::source::{ALL_FORMATS, DRIVER, VolumeContent, VolumeSource};
use anyhow::{Result, anyhow};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};
use tonic::Status;
use tracing::{info, warn};

const INTERVAL: Duration = Duration::from_secs(3);
/// A refused claim is tried again after this time, or when it changes.
const RETRY_AFTER: Duration = Duration::from_secs(60);
const VOLUMES: &str = "/api/v1/persistentvolumes";
/// The label of the volumes that are made here, with the UID of the claim.
const CLAIM_LABEL: &str = "hfcache/claim";

/// When a claim was refused, by its UID and annotations.
type Refusals = BTreeMap<(String, BTreeMap<String, String>), Instant>;

pub async fn run(rules: &Path) -> Result<()> {
    let api = Api::of_this_pod()?;
    let mut refusals = Refusals::new();
    loop {
        if let Err(e) = reconcile(&api, rules, &mut refusals).await {
            warn!(error = format!("{e:#}"), "serve the claims");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn reconcile(api: &Api, rules: &Path, refusals: &mut Refusals) -> Result<()> {
    refusals.retain(|_, time| time.elapsed() < RETRY_AFTER);
    let volumes = api.list(&format!("{VOLUMES}?resourceVersion=0"), "labelSelector", CLAIM_LABEL).await?;
    let mut unclaimed = BTreeSet::from_iter(volumes.into_iter().map(|volume| volume.name));
    // Version 0 comes from the API server's memory.
    for claim in api.list("/api/v1/persistentvolumeclaims", "resourceVersion", "0").await? {
        let provisioner = claim.annotations.get("volume.kubernetes.io/storage-provisioner");
        let is_waiting = provisioner.is_some_and(|name| name == DRIVER)
            && !claim.annotations.contains_key("pv.kubernetes.io/bind-completed");
        if unclaimed.remove(&volume_name(&claim)) || !is_waiting {
            continue;
        }
        let key = (claim.uid.clone(), claim.annotations.clone());
        if !refusals.contains_key(&key)
            && let Err(e) = provision(api, rules, &claim).await
        {
            refusals.insert(key, Instant::now());
            explain(api, &claim, &format!("{e:#}")).await?;
        }
    }
    for name in unclaimed {
        let path = format!("{VOLUMES}/{name}");
        let volume = api.get(&path).await?;
        if volume["status"]["phase"] == "Released"
            && volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
        {
            api.delete(&path).await?;
        }
    }
    Ok(())
}

fn volume_name(claim: &ObjectMeta) -> String {
    format!("pvc-{}", claim.uid)
}

fn reference(claim: &ObjectMeta) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "namespace": claim.namespace,
        "name": claim.name,
        "uid": claim.uid,
    })
}

async fn provision(api: &Api, rules: &Path, claim: &ObjectMeta) -> Result<()> {
    let ObjectMeta { namespace, name, .. } = claim;
    let object = api.get(&format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}")).await?;
    let volume =
        Permissions::of(rules, namespace).and_then(|rules| volume_for(claim, &object["spec"], &rules));
    api.create(VOLUMES, &volume.map_err(|e| anyhow!("{}", e.message()))?).await?;
    info!(namespace, name, "made the volume of a claim");
    Ok(())
}

/// Records why a claim was refused, as an event that `kubectl describe` shows.
async fn explain(api: &Api, claim: &ObjectMeta, reason: &str) -> Result<()> {
    info!(claim.namespace, claim.name, why = reason, "refused a claim");
    let now = jiff::Timestamp::now().to_string();
    let event = json!({
        "metadata": { "generateName": "hfcache-" },
        "involvedObject": reference(claim),
        "type": "Warning",
        "reason": "ProvisioningFailed",
        "message": reason,
        "source": { "component": DRIVER },
        "firstTimestamp": now,
        "lastTimestamp": now,
    });
    api.create(&format!("/api/v1/namespaces/{}/events", claim.namespace), &event).await
}

fn volume_for(claim: &ObjectMeta, spec: &Value, permissions: &Permissions) -> Result<Value, Status> {
    let own =
        |(key, value): (&String, &String)| Some((key.strip_prefix("hfcache/")?.to_owned(), value.clone()));
    let mut attributes: BTreeMap<String, String> = claim.annotations.iter().filter_map(own).collect();
    let secret =
        attributes.remove("tokenSecret").map(|name| json!({ "namespace": claim.namespace, "name": name }));
    if !attributes.contains_key("repo") && !attributes.contains_key("path") {
        return Err(Status::invalid_argument("give the claim the annotation hfcache/repo or hfcache/path"));
    }
    let has = |field: &str| !spec[field].is_null();
    if spec["volumeMode"] == "Block" || has("selector") || has("dataSourceRef") {
        return Err(Status::invalid_argument("remove volumeMode, selector and dataSource from the claim"));
    }
    let is_read_only = match VolumeSource::parse(&attributes)?.content {
        VolumeContent::Commit(at, _) => {
            permissions.require_repo(&at.id, false)?;
            attributes.entry(ALL_FORMATS.into()).or_insert_with(|| "false".into());
            true
        }
        VolumeContent::Directory { path, .. } => {
            let is_read_only = spec["accessModes"] == json!(["ReadOnlyMany"]);
            permissions.require_path(&path, !is_read_only)?;
            is_read_only
        }
    };
    Ok(json!({
        "metadata": {
            "name": volume_name(claim),
            "labels": { CLAIM_LABEL: claim.uid },
            "annotations": { "pv.kubernetes.io/provisioned-by": DRIVER },
        },
        "spec": {
            "claimRef": reference(claim),
            "storageClassName": spec["storageClassName"],
            "accessModes": spec["accessModes"],
            "capacity": { "storage": spec["resources"]["requests"]["storage"] },
            "persistentVolumeReclaimPolicy": "Delete",
            "csi": {
                "driver": DRIVER,
                "volumeHandle": volume_name(claim),
                "readOnly": is_read_only,
                "volumeAttributes": attributes,
                "nodePublishSecretRef": secret,
            },
        },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(annotations: &str, mode: &str) -> Result<Value, Status> {
        let pairs = annotations.split_whitespace().filter_map(|pair| pair.split_once('='));
        let annotations = pairs.map(|(key, value)| (format!("hfcache/{key}"), value.into())).collect();
        let claim = ObjectMeta { namespace: "team".into(), annotations, ..ObjectMeta::default() };
        let rules =
            Permissions::parse("- {namespaces: [team], repos: ['org/*'], read: [/]}", "team").unwrap();
        Ok(volume_for(&claim, &json!({ "accessModes": [mode] }), &rules)?["spec"]["csi"].take())
    }

    #[test]
    fn a_claim_gets_what_it_names_if_the_rules_allow_it() {
        let model = volume("repo=org/model tokenSecret=own", "ReadWriteOnce").unwrap();
        assert_eq!(model["volumeAttributes"], json!({ "repo": "org/model", "allFormats": "false" }));
        assert_eq!(model["nodePublishSecretRef"], json!({ "namespace": "team", "name": "own" }));
        assert_eq!(volume("path=/data", "ReadOnlyMany").unwrap()["readOnly"], true);
        for (annotations, words) in [
            ("", "hfcache/repo"),
            ("repo=other/model", "`repos`"),
            ("repo=org/model includes=*", "includes"),
            ("path=/data", "ReadOnlyMany"),
        ] {
            let error = volume(annotations, "ReadWriteMany").unwrap_err();
            assert!(error.message().contains(words), "{error}");
        }
    }
}
