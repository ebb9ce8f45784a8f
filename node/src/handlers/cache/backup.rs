//! Tells `bundle create --backup` what the mount does not show.

use super::settings::Setting;
use crate::handlers::prelude::*;
use hfcache_base::meta::Timestamp;
use hfcache_bundle::Bans;
use hfcache_gateway::RepoNames;
use hfcache_layout::{ManagedSettings, RepoId, Restriction};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// So many parts of withdrawals fit into a line.
pub const BAN_PARTS: usize = 32;
const SETTINGS_MAX: usize = 500;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupQuestion {
    Cluster,
    Readers {
        repo: RepoId,
    },
    Payers {
        repo: RepoId,
        blobs: Vec<String>,
    },
    /// Asks the upstream Hub about some commits. A run begins with this.
    RenewAnswers,
    /// The next ones after this.
    AbsentRepos(Option<RepoId>),
    Names {
        repo: RepoId,
    },
    /// The next ones after so many.
    Settings(usize),
    /// From now on, the cluster remembers removals.
    BeginRestore,
    RestoreSetting(Setting),
    /// The rules, and the next parts of the withdrawals after so many.
    Bans(usize),
    /// Adds these to the cluster. Rules only count if it has none.
    RestoreBans(Bans),
    /// The run has saved everything.
    Done,
    /// For a restore.
    RemovedAfter {
        time: Timestamp,
    },
    /// This and the next are from a command of version 0.4.0.
    Replaceable {
        repo: RepoId,
    },
    ImportedFolders,
    /// From a command of version 0.3.0.
    CanDownload {
        repo: RepoId,
        commit: String,
    },
}

#[derive(Serialize, Deserialize)]
pub struct AskForBackup {
    pub question: BackupQuestion,
}

/// Only has the field that was asked for.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupAnswer {
    pub cluster: String,
    pub restriction: Option<Restriction>,
    pub payers: Vec<(u32, u32)>,
    pub can_download: bool,
    #[serde(skip_serializing_if = "Value::is_null")]
    replaceable: Value,
    pub names: RepoNames,
    pub repos: BTreeSet<RepoId>,
    pub generation: Option<u64>,
    pub settings: Vec<Value>,
    /// Whether the directory of a setting exists.
    pub is_restored: bool,
    pub bans: Bans,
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
            Self::Cluster => {
                answer.cluster = node.identity.cluster().to_string();
                answer.generation = Some(node.identity.generation());
            }
            Self::Done => node.managed_writer()?.backups().end_backup().await?,
            Self::RemovedAfter { time } => {
                answer.repos = node.managed_writer()?.backups().removed_after(time).await?
            }
            Self::Readers { repo } => answer.restriction = node.managed_writer()?.restriction(&repo).await?,
            Self::Payers { repo, blobs } => {
                answer.payers = node.managed_writer()?.payers(&repo, &blobs).await?
            }
            Self::RenewAnswers => {
                // A node that may not write, or a full cache, must not keep a backup from being made.
                if let Err(error) = node.managed_writer()?.backups().begin_backup().await {
                    tracing::debug!(%error, "begin to record removals");
                }
                if let Some(gateways) = node.gateways().await {
                    node.managed_writer()?.backups().renew_answers(gateways).await?;
                }
            }
            Self::AbsentRepos(after) => {
                answer.repos = node.managed_writer()?.backups().absent_repos(after.as_ref()).await?
            }
            Self::Names { repo } => answer.names = names(node, &repo).await?,
            Self::Settings(skipped) => {
                let some = Setting::all(node).await?.into_iter().skip(skipped).take(SETTINGS_MAX);
                answer.settings = some.map(|setting| json!(setting)).collect();
            }
            Self::BeginRestore => node.authorized_writer()?.backups().begin_backup().await?,
            Self::RestoreSetting(setting) => answer.is_restored = Box::pin(setting.restore(node)).await?,
            Self::Bans(skipped) => {
                let writer = node.managed_writer()?;
                let rules = writer.settings().await?.unwrap_or_default().rules;
                answer.bans =
                    Bans { rules, withdrawals: writer.curator().withdrawal_parts(skipped, BAN_PARTS).await? };
            }
            Self::RestoreBans(Bans { mut rules, withdrawals }) => {
                let writer = node.authorized_writer()?;
                for part in withdrawals {
                    writer.curator().restore_withdrawal(part).await?;
                }
                let settings = writer.require_managed().await?;
                // A contact alone is no rule.
                let mut own = settings.rules.clone();
                let contact = std::mem::take(&mut own.contact);
                if own.is_empty() && !rules.is_empty() {
                    rules.check()?;
                    rules.contact = if contact.is_empty() { rules.contact } else { contact };
                    writer.put_settings(&ManagedSettings { rules, ..settings }).await?;
                }
            }
            Self::Replaceable { repo } => {
                answer.replaceable =
                    json!({ "commits": names(node, &repo).await?.left_out(), "is_all": false });
            }
            Self::ImportedFolders => {}
            Self::CanDownload { repo, commit } => {
                answer.can_download = names(node, &repo).await?.left_out().contains(&commit);
            }
        }
        Ok(answer)
    }
}

async fn names(node: &RunningNode, repo: &RepoId) -> Result<RepoNames> {
    node.managed_writer()?.backups().names(repo, node.gateway_client().await.map(Arc::as_ref)).await
}
