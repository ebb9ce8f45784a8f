//! Tells `bundle create --backup` what the mount does not show.

use crate::handlers::prelude::*;
use hfcache_hub::{RepoId, Restriction};

/// How long to wait for the upstream Hub. Without its answer, the commit is saved.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupQuestion {
    Cluster,
    Readers { repo: RepoId },
    Payers { repo: RepoId, blobs: Vec<String> },
    CanDownload { repo: RepoId, commit: String },
}

#[derive(Serialize, Deserialize)]
pub struct AskForBackup {
    pub question: BackupQuestion,
}

/// Only has the field that was asked for.
#[derive(Default, Serialize, Deserialize)]
pub struct BackupAnswer {
    pub cluster: String,
    pub restriction: Option<Restriction>,
    pub payers: Vec<(u32, u32)>,
    pub can_download: bool,
}

impl AdminRequest for AskForBackup {
    const OP: &str = "backup-question";
    type Reply = BackupAnswer;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<BackupAnswer> {
        progress.during(self.question.answer(node)).await
    }
}

impl BackupQuestion {
    async fn answer(self, node: &RunningNode) -> Result<BackupAnswer> {
        let mut answer = BackupAnswer::default();
        match self {
            Self::Cluster => answer.cluster = node.identity.cluster().to_string(),
            Self::Readers { repo } => answer.restriction = node.managed_writer()?.restriction(&repo).await?,
            Self::Payers { repo, blobs } => {
                answer.payers = node.managed_writer()?.payers(&repo, &blobs).await?
            }
            Self::CanDownload { repo, commit } => {
                let Some(gateways) = node.gateways().await else { return Ok(answer) };
                let asked = node.clock.within(UPSTREAM_TIMEOUT, gateways.can_download(&repo, &commit, false));
                answer.can_download = matches!(asked.await, Some(Ok(true)));
            }
        }
        Ok(answer)
    }
}
