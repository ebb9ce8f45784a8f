//! Turns Warmup objects into standing orders, and shows in their status how far these are.

use crate::kubernetes::api::Api;
use crate::kubernetes::fetch::Fetches;
use crate::kubernetes::local::{LocalNode, blocking};
use crate::kubernetes::rules::Permissions;
use crate::kubernetes::source::{ALL_FORMATS, TreePath, VolumeContent, VolumeSource, failed};
use anyhow::Result;
use hfcache_node::handlers::cache::warm::{ListedOrder, Orders};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tonic::{Code, Status};

const API: &str = "/apis/hfcache.internal/v1";
/// Stands among the nodes of the orders that are made here. No machine can have this name.
const MARK: &str = "kubernetes/warmup";
/// How often to look at machines and copies while nothing is under way.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
struct Warmup {
    metadata: Metadata,
    spec: Spec,
    #[serde(default)]
    status: WarmupStatus,
}

#[derive(Clone, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Metadata {
    namespace: String,
    name: String,
    uid: String,
    /// Rises when `spec` changes.
    generation: u64,
}

#[derive(Deserialize)]
struct Spec {
    #[serde(default, rename = "nodeSelector")]
    labels: BTreeMap<String, String>,
    #[serde(rename = "allFormats")]
    all_formats: Option<bool>,
    /// The attributes that a volume has, too.
    #[serde(flatten)]
    attributes: BTreeMap<String, String>,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct WarmupStatus {
    phase: Phase,
    /// `2/3`: those with everything, and all.
    nodes: String,
    cached: String,
    message: String,
}

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
enum Phase {
    #[default]
    Pending,
    Downloading,
    Copying,
    Ready,
    Failed,
}

/// The directory of an order in the node's mount, and the machines.
type DesiredState = (String, BTreeSet<String>);

pub struct Warmups {
    node: LocalNode,
    rules: PathBuf,
    fetches: Fetches,
    /// The directories of those whose repository was downloaded.
    downloaded: BTreeMap<Metadata, TreePath>,
    /// When nothing was under way, and with which objects.
    settled: Option<(Instant, Vec<Metadata>)>,
}

impl Warmups {
    pub fn new(node: LocalNode, rules: PathBuf) -> Self {
        Self { fetches: Fetches::new(node.clone()), node, rules, downloaded: BTreeMap::new(), settled: None }
    }

    pub async fn reconcile(&mut self, api: &Api) -> Result<()> {
        let all: Vec<Warmup> =
            serde_json::from_value(api.get(&format!("{API}/warmups")).await?["items"].take())?;
        let objects: Vec<Metadata> = all.iter().map(|warmup| warmup.metadata.clone()).collect();
        if self
            .settled
            .as_ref()
            .is_some_and(|(time, same)| time.elapsed() < POLL_INTERVAL && *same == objects)
        {
            return Ok(());
        }
        self.fetches.forget_old();
        self.downloaded.retain(|object, _| objects.contains(object));
        let mut desired = Vec::new();
        for warmup in &all {
            desired.push(self.desired_state(api, warmup).await);
        }
        let orders = self.order(&mut desired).await?;
        let mut is_settled = true;
        for (warmup, desired_state) in all.iter().zip(&desired) {
            let status = status(desired_state, &orders);
            let Metadata { namespace, name, .. } = &warmup.metadata;
            is_settled &= matches!(status.phase, Phase::Ready | Phase::Failed);
            if status != warmup.status {
                let path = format!("{API}/namespaces/{namespace}/warmups/{name}/status");
                api.patch(&path, &json!({ "status": status })).await?;
            }
        }
        self.settled = is_settled.then(|| (Instant::now(), objects));
        Ok(())
    }

    async fn desired_state(
        &mut self,
        api: &Api,
        Warmup { metadata, spec, .. }: &Warmup,
    ) -> Result<DesiredState, Status> {
        let permissions = Permissions::of(&self.rules, &metadata.namespace)?;
        let mount = self.node.mount()?;
        let mut attributes = spec.attributes.clone();
        attributes.extend(spec.all_formats.map(|all| (ALL_FORMATS.to_owned(), all.to_string())));
        // It is downloaded again if the directory is gone.
        let earlier = self.downloaded.remove(metadata);
        let (path, allowed) = match (VolumeSource::parse(&attributes)?.content, earlier) {
            (VolumeContent::Directory { path, .. }, _) => {
                (path.clone(), permissions.require_path(&path, false)?)
            }
            (VolumeContent::Commit(at, _), Some(path)) => {
                (path, permissions.require_repo(&at.id, false).map(|()| usize::MAX)?)
            }
            (VolumeContent::Commit(at, files), None) => {
                let fetched = self.fetches.commit(&at, &files, &permissions, None, TIMEOUT).await?;
                let whole = TreePath::in_cache(&fetched.repo.directory());
                (if files.all_formats.is_some() { fetched.folder } else { whole }, usize::MAX)
            }
        };
        let dir = path.below(&mount.there).display().to_string();
        let opened = path.clone();
        blocking(move || mount.open(&opened, allowed, false)).await?;
        self.downloaded.insert(metadata.clone(), path);
        let labels: Vec<String> = spec.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        Ok((dir, api.machines(&labels.join(",")).await.map_err(failed)?))
    }

    /// Makes the orders what is wished, and returns them.
    async fn order(&self, desired: &mut [Result<DesiredState, Status>]) -> Result<Vec<ListedOrder>> {
        let mut orders = self.node.ask(Orders::default()).await?;
        let mut wanted: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (dir, machines) in desired.iter().flatten() {
            wanted
                .entry(dir.clone())
                .or_insert_with(|| [MARK.to_owned()].into())
                .extend(machines.iter().cloned());
        }
        let is_ours = |order: &ListedOrder| order.patterns.iter().any(|node| node == MARK);
        // An order may belong to a Warmup whose directory is not known yet.
        if !desired.iter().any(|desired_state| desired_state.as_ref().is_err_and(is_passing)) {
            let ended = orders.iter().filter(|order| is_ours(order) && !wanted.contains_key(&order.path));
            for path in Vec::from_iter(ended.map(|order| PathBuf::from(&order.path))) {
                orders = self.node.ask(Orders { paths: vec![path], ..Orders::default() }).await?;
            }
        }
        for (dir, machines) in wanted {
            let ordered = match orders.iter().find(|order| order.path == dir) {
                Some(order) if order.patterns.iter().eq(&machines) => continue,
                Some(order) if !is_ours(order) => Err(Status::already_exists(
                    "an administrator has left an order for it; see `hfcache warm --list`",
                )),
                _ => {
                    let nodes = Some(machines.into_iter().collect());
                    self.node
                        .ask(Orders { paths: vec![dir.clone().into()], nodes, by_name: true })
                        .await
                        .map_err(failed)
                }
            };
            match ordered {
                Ok(now) => orders = now,
                Err(e) => (desired
                    .iter_mut()
                    .filter(|desired_state| desired_state.as_ref().is_ok_and(|(other, _)| *other == dir)))
                .for_each(|desired_state| *desired_state = Err(e.clone())),
            }
        }
        Ok(orders)
    }
}

/// Helm installs the definition, but never upgrades it.
pub async fn upgrade_definition(api: &Api) -> Result<()> {
    let current: Value = serde_saphyr::from_str(include_str!("../../../../deploy/helm/crds/warmup.yaml"))?;
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/warmups.hfcache.internal";
    api.patch(path, &json!({ "spec": { "versions": current["spec"]["versions"] } })).await.map(drop)
}

fn is_passing(error: &Status) -> bool {
    matches!(error.code(), Code::Aborted | Code::Unavailable)
}

fn status(desired_state: &Result<DesiredState, Status>, orders: &[ListedOrder]) -> WarmupStatus {
    let only =
        |phase, message: &str| WarmupStatus { phase, message: message.into(), ..WarmupStatus::default() };
    let (dir, machines) = match desired_state {
        Err(e) if e.code() == Code::Aborted => return only(Phase::Downloading, e.message()),
        Err(e) => return only(if is_passing(e) { Phase::Pending } else { Phase::Failed }, e.message()),
        Ok((_, machines)) if machines.is_empty() => {
            return only(Phase::Pending, "no node matches nodeSelector");
        }
        Ok(desired_state) => desired_state,
    };
    let keeping = orders.iter().filter(|order| order.path == *dir).flat_map(|order| &order.nodes);
    let keeping: BTreeMap<&str, _> =
        keeping.filter(|node| node.percent.is_some()).map(|node| (node.name.as_str(), node)).collect();
    let percent =
        |machine: &String| keeping.get(machine.as_str()).and_then(|node| node.percent).unwrap_or(0).min(100);
    let ready = machines.iter().filter(|machine| percent(machine) == 100).count();
    let slowest =
        machines.iter().min_by_key(|machine| percent(machine)).filter(|machine| percent(machine) < 100);
    let message =
        slowest.map(|machine| match keeping.get(machine.as_str()).and_then(|node| node.error.as_ref()) {
            Some(error) => format!("{machine}: {error}"),
            None => format!("{machine} has {}%", percent(machine)),
        });
    WarmupStatus {
        phase: if slowest.is_none() { Phase::Ready } else { Phase::Copying },
        nodes: format!("{ready}/{}", machines.len()),
        cached: format!("{}%", machines.iter().map(percent).sum::<u64>() / machines.len() as u64),
        message: message.unwrap_or_default(),
    }
}
