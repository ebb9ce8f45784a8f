//! Writes, lists and checks backups of the metadata, and checks its index.

pub mod deleted;
pub mod recreate;
pub mod restore;

use super::prelude::*;
use super::trash::retention;
use crate::backups::BackupFile;
use crate::units::utc;
use std::path::PathBuf;

/// Says what a restore does not bring back.
pub const WITHOUT_TRASH: &str = "The trash is off, so the data of deleted files is lost, except that of files up to 4 KiB. To keep it: \
                             hfcache trash retention 7d";

#[derive(Serialize, Deserialize)]
pub struct Backup {}

impl AdminRequest for Backup {
    const OP: &str = "meta-backup";
    type Reply = ListedBackup;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<ListedBackup> {
        // So that it has everything that programs did before. Without a quorum, it is still worth having.
        let recorded = async {
            tokio::select! {
                _ = node.meta.catch_up(QUORUM_TIMEOUT) => {}
                () = node.clock.sleep(QUORUM_TIMEOUT) => {}
            }
        };
        progress.during(recorded).await;
        Ok(progress.during(node.backups()?.write()).await?.into())
    }
}

#[derive(Serialize, Deserialize)]
pub struct CheckIndex {}

#[derive(Serialize, Deserialize)]
pub struct CheckedIndex {
    /// `None` if the cluster has no complete index.
    pub mended: Option<u64>,
}

impl AdminRequest for CheckIndex {
    const OP: &str = "check-index";
    type Reply = CheckedIndex;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<CheckedIndex> {
        let mended = progress.during(node.meta.check_index(node.clock.as_ref())).await?;
        if let Some(mended @ 1..) = mended {
            tracing::warn!(mended, "the index of the metadata was wrong, and is mended");
        }
        Ok(CheckedIndex { mended })
    }
}

#[derive(Serialize, Deserialize)]
pub struct List {}

#[derive(Serialize, Deserialize)]
pub struct BackupList {
    /// How long the trash keeps deleted files, in seconds; 0 if it is off.
    pub trash_retention: u64,
    pub backups: Vec<ListedBackup>,
}

#[derive(Serialize, Deserialize)]
pub struct ListedBackup {
    /// The time of the newest change in the backup.
    pub time: String,
    pub path: PathBuf,
    pub bytes: u64,
}

impl From<BackupFile> for ListedBackup {
    fn from(file: BackupFile) -> Self {
        Self { time: utc(file.time), path: file.path, bytes: file.bytes }
    }
}

impl AdminRequest for List {
    const OP: &str = "meta-list";
    type Reply = BackupList;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<BackupList> {
        let backups = node.backups()?.list()?.into_iter().map(Into::into).collect();
        Ok(BackupList { trash_retention: retention(node.meta.as_ref()).await?, backups })
    }
}

#[derive(Serialize, Deserialize)]
pub struct Check {}

#[derive(Serialize, Deserialize)]
pub struct CheckedBackup {
    pub path: PathBuf,
    /// `None` if it is undamaged.
    pub error: Option<String>,
}

impl AdminRequest for Check {
    const OP: &str = "meta-check";
    type Reply = Vec<CheckedBackup>;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Vec<CheckedBackup>> {
        let mut checked = Vec::new();
        for file in node.backups()?.list()? {
            // Keeps the client from timing out.
            let report = progress.clone();
            let path = file.path.clone();
            let result = node.backups()?.check(file, move |records| report.try_send(records)).await;
            progress.try_send(());
            checked.push(CheckedBackup { path, error: result.err().map(|e| e.to_string()) });
        }
        Ok(checked)
    }
}
