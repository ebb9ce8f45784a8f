//! The volumes of this machine, one file each, for the next plugin and for after a reboot.

use crate::kubernetes::source::TreePath;
use anyhow::{Context, Result};
use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use hfcache_layout::{PinningPod, RepoId};
use hfcache_node::data::DataDir;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// What the kubelet has asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishRequest {
    pub volume_id: String,
    pub target: PathBuf,
    /// The volume's attributes, without those that Kubernetes adds.
    pub attributes: BTreeMap<String, String>,
    pub access_mode: i32,
    pub is_read_only: bool,
    pub no_exec: bool,
    pub pod: PinningPod,
    pub pod_uid: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeRecord {
    pub asked: PublishRequest,
    /// What is mounted at the target.
    pub path: TreePath,
    pub commit: Option<(RepoId, String)>,
}

impl VolumeRecord {
    pub fn is_writable(&self) -> bool {
        !self.asked.is_read_only && self.commit.is_none()
    }
}

#[derive(Clone, Debug)]
pub struct Records(DataDir);

impl Records {
    pub fn open(dir: PathBuf) -> Result<Self> {
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        made.with_context(|| format!("create {}", dir.display())).map(|()| Self(DataDir::new(dir)))
    }

    /// A private path that belongs to a target.
    pub fn place(&self, target: &Path) -> PathBuf {
        self.0.path().join(HEXLOWER.encode(&digest(&SHA256, target.as_os_str().as_bytes()).as_ref()[..16]))
    }

    fn file(&self, target: &Path) -> PathBuf {
        self.place(target).with_extension("json")
    }

    pub fn get(&self, target: &Path) -> Option<VolumeRecord> {
        read(&self.file(target))
    }

    pub fn all(&self) -> Result<Vec<VolumeRecord>> {
        let files =
            fs::read_dir(self.0.path()).context("list the volumes")?.flatten().map(|entry| entry.path());
        Ok(files
            .filter(|file| file.extension().is_some_and(|e| e == "json"))
            .filter_map(|file| read(&file))
            .collect())
    }

    pub fn put(&self, record: &VolumeRecord) -> Result<()> {
        self.0.write_atomic(&self.file(&record.asked.target), &serde_json::to_vec(record)?, 0o600)
    }

    pub fn remove(&self, target: &Path) -> Result<()> {
        match fs::remove_file(self.file(target)) {
            Err(e) if e.kind() != ErrorKind::NotFound => Err(e).context("remove the record of the volume"),
            _ => Ok(()),
        }
    }
}

fn read(file: &Path) -> Option<VolumeRecord> {
    let record = serde_json::from_slice(&fs::read(file).ok()?);
    record
        .inspect_err(|error| tracing::warn!(file = %file.display(), %error, "read the record of a volume"))
        .ok()
}
