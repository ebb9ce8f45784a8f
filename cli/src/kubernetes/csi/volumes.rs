//! Publishes volumes, and takes them away.

use super::messages::{
    MULTI_NODE_READER_ONLY, NoFields, NodePublishVolumeRequest, NodeUnpublishVolumeRequest,
    SINGLE_NODE_MULTI_WRITER, SINGLE_NODE_READER_ONLY, SINGLE_NODE_SINGLE_WRITER, SINGLE_NODE_WRITER,
};
use super::mounts;
use super::records::{PublishRequest, Records, VolumeRecord};
use crate::kubernetes::fetch::Fetches;
use crate::kubernetes::local::{LocalNode, blocking};
use crate::kubernetes::rules::Permissions;
use crate::kubernetes::source::{VolumeContent, VolumeSource, failed};
use hfcache_fuse::kernel::mountinfo;
use hfcache_layout::{PinningPod, RepoAt, RepoId};
use hfcache_node::handlers::cache::pods::SetPodPins;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tonic::Status;

/// How long a call waits for a download, and then for the local copy. The kubelet waits for two minutes.
const TIMEOUT: Duration = Duration::from_secs(45);
/// The beginnings of attributes that Kubernetes adds.
const ADDED: [&str; 2] = ["csi.storage.k8s.io/", "storage.kubernetes.io/"];
/// The key in the Secret of a volume.
const TOKEN: &str = "HF_TOKEN";

pub struct Volumes {
    /// The name of this node in Kubernetes.
    pub machine: String,
    rules: PathBuf,
    pub node: LocalNode,
    pub records: Records,
    pub fetches: Fetches,
    /// The targets that are being changed.
    busy: Mutex<BTreeSet<PathBuf>>,
    /// Repositories whose pins may not be what the records say.
    pub outdated: Mutex<BTreeSet<RepoId>>,
    pub has_outdated: Notify,
    /// Keeps older lists of pins from overtaking newer ones.
    pinning: tokio::sync::Mutex<()>,
}

/// The right to change a target.
pub struct TargetLock<'a>(&'a Volumes, PathBuf);

impl Drop for TargetLock<'_> {
    fn drop(&mut self) {
        self.0.busy.lock().remove(&self.1);
    }
}

impl Volumes {
    pub fn new(machine: String, rules: PathBuf, node: LocalNode, records: Records) -> Self {
        let (busy, outdated, has_outdated, pinning) = Default::default();
        Self {
            machine,
            rules,
            fetches: Fetches::new(node.clone()),
            node,
            records,
            busy,
            outdated,
            has_outdated,
            pinning,
        }
    }

    pub fn turn(&self, target: &Path) -> Result<TargetLock<'_>, Status> {
        let is_free = self.busy.lock().insert(target.to_owned());
        if !is_free {
            return Err(Status::aborted("an earlier call for this volume goes on"));
        }
        Ok(TargetLock(self, target.to_owned()))
    }

    pub async fn publish(self: Arc<Self>, request: NodePublishVolumeRequest) -> Result<NoFields, Status> {
        let asked = parse(&request, &self.machine)?;
        let _turn = self.turn(&asked.target)?;
        let published = self.try_publish(&asked, request.secrets.get(TOKEN)).await;
        let pod = &asked.pod;
        let attributes = &asked.attributes;
        match &published {
            Ok(()) => {
                tracing::info!(target: "hfcache_audit", %pod, ?attributes, asked.is_read_only, "published")
            }
            Err(e) => {
                tracing::info!(target: "hfcache_audit", %pod, ?attributes, why = e.message(), "not published")
            }
        }
        published.map(|()| NoFields {})
    }

    async fn try_publish(&self, asked: &PublishRequest, token: Option<&String>) -> Result<(), Status> {
        let VolumeSource { content, warm } = VolumeSource::parse(&asked.attributes)?;
        let earlier = self.records.get(&asked.target);
        self.require_no_conflict(asked, earlier.as_ref())?;
        let mount = self.node.mount()?;
        let mounted = mountinfo::top(&asked.target).map_err(failed)?;
        if earlier.is_some() && mounted.is_some_and(|mounted| mounted.device == mount.device) {
            return Ok(());
        }
        let permissions = Permissions::of(&self.rules, &asked.pod.namespace)?;
        let (path, commit, allowed, create) = match content {
            VolumeContent::Commit(at, files) => {
                // After a reboot, a pod gets the same commit.
                let same = earlier.as_ref().and_then(|earlier| earlier.commit.clone());
                let at = same.map_or(at, |(id, commit)| RepoAt { id, revision: Some(commit) });
                let fetched = self.fetches.commit(&at, &files, &permissions, token, TIMEOUT).await?;
                (fetched.folder, Some((fetched.repo, fetched.commit)), usize::MAX, false)
            }
            VolumeContent::Directory { path, create } => {
                let allowed = permissions.require_path(&path, !asked.is_read_only)?;
                (path, None, allowed, create && !asked.is_read_only)
            }
        };
        let open = async || {
            let mount = mount.clone();
            let path = path.clone();
            blocking(move || mount.open(&path, allowed, create)).await
        };
        if warm {
            open().await?;
            self.fetches.warm(&path, TIMEOUT).await?;
        }
        let record = VolumeRecord { asked: asked.clone(), path: path.clone(), commit };
        self.records.put(&record).map_err(failed)?;
        let mount = async {
            // Before the folder is opened: from then on, it stays.
            if let Some((repo, _)) = &record.commit {
                self.pin(Some(repo)).await.map_err(failed)?;
            }
            let dir = open().await?;
            let staging = self.records.place(&asked.target);
            let record = record.clone();
            blocking(move || mounts::bind(&dir, &staging, &record)).await.map_err(failed)
        };
        let mounted = mount.await;
        if mounted.is_err() && earlier.is_none() {
            self.take_away(&asked.target).map_err(failed)?;
        }
        mounted
    }

    fn require_no_conflict(
        &self,
        asked: &PublishRequest,
        earlier: Option<&VolumeRecord>,
    ) -> Result<(), Status> {
        if earlier.is_some_and(|earlier| earlier.asked != *asked) {
            return Err(Status::already_exists(
                "another volume, or this one with other options, is at the target",
            ));
        }
        let is_single = matches!(
            asked.access_mode,
            SINGLE_NODE_WRITER | SINGLE_NODE_READER_ONLY | SINGLE_NODE_SINGLE_WRITER
        );
        if !is_single {
            return Ok(());
        }
        let is_elsewhere = |other: &VolumeRecord| {
            other.asked.volume_id == asked.volume_id && other.asked.target != asked.target
        };
        match self.records.all().map_err(failed)?.into_iter().find(is_elsewhere) {
            Some(other) => Err(Status::failed_precondition(format!(
                "{} has this volume; to share it, use the access mode ReadOnlyMany or ReadWriteMany",
                other.asked.pod
            ))),
            None => Ok(()),
        }
    }

    /// Takes a volume from its pod. Needs neither the node nor its cluster.
    pub async fn unpublish(self: Arc<Self>, request: NodeUnpublishVolumeRequest) -> Result<NoFields, Status> {
        let target = target(&request.volume_id, &request.target_path)?;
        let _turn = self.turn(&target)?;
        if self.records.get(&target).is_some_and(|record| record.asked.volume_id != request.volume_id) {
            return Err(Status::not_found("another volume is at the target"));
        }
        tokio::task::block_in_place(|| self.take_away(&target)).map(|()| NoFields {}).map_err(failed)
    }

    /// Unmounts a volume and forgets it. Its pin is removed later.
    pub fn take_away(&self, target: &Path) -> anyhow::Result<()> {
        let record = self.records.get(target);
        mounts::remove(target)?;
        mounts::remove(&self.records.place(target))?;
        self.records.remove(target)?;
        self.outdated.lock().extend(record.and_then(|record| Some(record.commit?.0)));
        self.has_outdated.notify_one();
        Ok(())
    }

    /// Makes the pins of one repository, or of all, what the records say. Returns `false` without a majority:
    /// then nothing can be removed either.
    pub async fn pin(&self, only: Option<&RepoId>) -> anyhow::Result<bool> {
        let pin = async {
            if !self.node.has_majority().await? {
                return Ok(false);
            }
            let _one = self.pinning.lock().await;
            let used =
                |VolumeRecord { asked, commit, .. }| commit.map(|(repo, commit)| (repo, commit, asked.pod));
            let uses = self.records.all()?.into_iter().filter_map(used).collect();
            let machine = PinningPod::shorten(&self.machine);
            self.node.ask(SetPodPins { machine, only: only.cloned(), uses }).await.map(|()| true)
        };
        let pinned = pin.await;
        if !matches!(pinned, Ok(true)) {
            self.outdated.lock().extend(only.cloned());
        }
        pinned
    }
}

fn target(volume_id: &str, path: &str) -> Result<PathBuf, Status> {
    if volume_id.is_empty() || !path.starts_with('/') {
        Err(Status::invalid_argument("volume_id and an absolute target_path are required"))
    } else {
        Ok(path.into())
    }
}

pub(super) fn parse(request: &NodePublishVolumeRequest, machine: &str) -> Result<PublishRequest, Status> {
    let target = target(&request.volume_id, &request.target_path)?;
    let capability = request.volume_capability.as_ref();
    let mode = capability.and_then(|capability| Some(capability.access_mode.as_ref()?.mode));
    let access_mode = mode
        .filter(|mode| (SINGLE_NODE_WRITER..=SINGLE_NODE_MULTI_WRITER).contains(mode))
        .ok_or_else(|| Status::invalid_argument("volume_capability with an access mode is required"))?;
    let flags = capability.and_then(|capability| capability.mount.as_ref()).map(|mount| &mount.mount_flags);
    let flags = flags.ok_or_else(|| {
        Status::failed_precondition("there are no block devices; use volumeMode: Filesystem")
    })?;
    if !flags.iter().all(|flag| ["ro", "rw", "noexec", "nosuid", "nodev"].contains(&flag.as_str())) {
        return Err(Status::invalid_argument("mountOptions may only be ro, rw, noexec, nosuid and nodev"));
    }
    let has = |flag: &str| flags.iter().any(|other| other == flag);
    let about = |key: &str| {
        request.volume_context.get(&format!("{}pod.{key}", ADDED[0])).filter(|value| !value.is_empty())
    };
    let pod =
        || Some((PinningPod::new(machine, about("namespace")?, about("name")?)?, about("uid")?.clone()));
    let (pod, pod_uid) = pod().ok_or_else(|| {
        Status::invalid_argument("the pod is not named; set podInfoOnMount: true in the CSIDriver")
    })?;
    let mut attributes = request.volume_context.clone();
    attributes.retain(|key, _| !ADDED.iter().any(|start| key.starts_with(start)));
    let is_read_only = request.readonly
        || has("ro")
        || matches!(access_mode, SINGLE_NODE_READER_ONLY | MULTI_NODE_READER_ONLY);
    let volume_id = request.volume_id.clone();
    Ok(PublishRequest {
        volume_id,
        target,
        attributes,
        access_mode,
        is_read_only,
        no_exec: has("noexec"),
        pod,
        pod_uid,
    })
}
