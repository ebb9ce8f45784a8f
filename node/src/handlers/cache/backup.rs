//! Answers the questions of `bundle create --backup`, and carries out the steps of a restore that need the node.

use super::settings::Setting;
use crate::handlers::prelude::*;
use futures::{FutureExt, StreamExt, stream};
use hfcache_base::InodeId;
use hfcache_base::meta::Timestamp;
use hfcache_bundle::{Bans, MirrorFileState};
use hfcache_gateway::RepoNames;
use hfcache_layout::{ManagedSettings, RepoId, Restriction};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The most parts of withdrawals in one request or reply, whose length is limited.
pub const WITHDRAWALS_PER_PAGE: usize = 32;
const SETTINGS_PER_PAGE: usize = 500;
/// How many files of the mirror to check at once.
const CONCURRENCY: usize = 16;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupQuestion {
    /// The ID and the generation of the cluster.
    Cluster,
    /// Who may read a repository.
    Readers { repo: RepoId },
    /// The user and group for which each of these blobs counts.
    Payers { repo: RepoId, blobs: Vec<String> },
    /// Starts to record removals, and asks the upstream Hub about some commits.
    BeginBackup,
    /// One page of the evicted repositories. `after` is the last one of the previous page.
    AbsentRepos { after: Option<RepoId> },
    /// The commits, branches and folders of a repository.
    Names { repo: RepoId },
    /// One page of the settings.
    Settings { skip: usize },
    /// The rules, and one page of the withdrawals.
    Bans { skip: usize },
    /// Records that the backup has saved everything.
    EndBackup,
    /// Starts to record removals, so that a repeated restore does not undo them.
    BeginRestore,
    /// The repositories from which somebody has removed commits after this time.
    RemovedAfter { time: Timestamp },
    /// Sets something, unless the cluster has its own value.
    RestoreSetting(Setting),
    /// Adds the withdrawals to the cluster, and the rules if it has none.
    RestoreBans(Bans),
    /// Whether each of these files of the mirror has to be saved, and has the hash of its note.
    MirrorFiles { files: Vec<InodeId> },
}

#[derive(Serialize, Deserialize)]
pub struct AskForBackup {
    pub question: BackupQuestion,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupAnswer {
    Cluster {
        id: String,
        generation: u64,
    },
    /// `None` if everybody may read the repository.
    Readers(Option<Restriction>),
    Payers(Vec<(u32, u32)>),
    Repos(BTreeSet<RepoId>),
    Names(RepoNames),
    Settings(Vec<Value>),
    Bans(Bans),
    /// The setting belongs to a directory that does not exist.
    NoDirectory,
    Done,
    MirrorFiles(Vec<MirrorFileState>),
}

impl AdminRequest for AskForBackup {
    const OP: &str = "backup";
    type Reply = BackupAnswer;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<BackupAnswer> {
        progress.during(self.question.answer(node)).await
    }
}

impl BackupQuestion {
    async fn answer(self, node: &RunningNode) -> Result<BackupAnswer> {
        use BackupAnswer as Answer;
        Ok(match self {
            Self::Cluster => Answer::Cluster {
                id: node.identity.cluster().to_string(),
                generation: node.identity.generation(),
            },
            Self::Readers { repo } => Answer::Readers(node.managed_writer()?.restriction(&repo).await?),
            Self::Payers { repo, blobs } => {
                Answer::Payers(node.managed_writer()?.payers(&repo, &blobs).await?)
            }
            Self::BeginBackup => begin_backup(node).await.map(|()| Answer::Done)?,
            Self::AbsentRepos { after } => {
                Answer::Repos(node.managed_writer()?.backups().absent_repos(after.as_ref()).await?)
            }
            Self::Names { repo } => {
                let gateways = node.gateway_client().await.map(Arc::as_ref);
                Answer::Names(node.managed_writer()?.backups().names(&repo, gateways).await?)
            }
            Self::Settings { skip } => {
                let page = Setting::all(node).await?.into_iter().skip(skip).take(SETTINGS_PER_PAGE);
                Answer::Settings(page.map(|setting| json!(setting)).collect())
            }
            Self::Bans { skip } => {
                let writer = node.managed_writer()?;
                let rules = writer.settings().await?.unwrap_or_default().rules;
                let withdrawals = writer.curator().withdrawal_parts(skip, WITHDRAWALS_PER_PAGE).await?;
                Answer::Bans(Bans { rules, withdrawals })
            }
            Self::EndBackup => {
                node.managed_writer()?.backups().record_success().await.map(|()| Answer::Done)?
            }
            Self::BeginRestore => {
                node.authorized_writer()?.backups().record_removals().await.map(|()| Answer::Done)?
            }
            Self::RemovedAfter { time } => {
                Answer::Repos(node.managed_writer()?.backups().removed_after(time).await?)
            }
            Self::RestoreSetting(setting) => {
                if Box::pin(setting.restore(node)).await? {
                    Answer::Done
                } else {
                    Answer::NoDirectory
                }
            }
            Self::RestoreBans(bans) => restore_bans(node, bans).await.map(|()| Answer::Done)?,
            Self::MirrorFiles { files } => {
                // A fault only costs time and space, because the backup then reads the file.
                let state =
                    |file| async move { file_state(node, file).await.unwrap_or(MirrorFileState::Unknown) };
                Answer::MirrorFiles(
                    stream::iter(files).map(state).buffered(CONCURRENCY).collect().boxed().await,
                )
            }
        })
    }
}

async fn file_state(node: &RunningNode, file: InodeId) -> Result<MirrorFileState> {
    let mirror = node.cache()?.requests.mirror();
    let entry = mirror.entry(file).await?;
    if !mirror.is_untouched(&node.cache()?.requests.files.attr(file).await?.attr, &entry).await? {
        return Ok(MirrorFileState::Unknown);
    }
    let is_in_source = match node.gateway_client().await {
        Some(nodes) if entry.note.is_some_and(|note| note.is_in_place) => {
            nodes.is_file_in_place(file).await.unwrap_or(false)
        }
        _ => false,
    };
    Ok(if is_in_source { MirrorFileState::InSource } else { MirrorFileState::Untouched })
}

async fn begin_backup(node: &RunningNode) -> Result<()> {
    // A node that may not write, or a full cache, must not keep a backup from being made.
    if let Err(error) = node.managed_writer()?.backups().record_removals().await {
        tracing::debug!(%error, "begin to record removals");
    }
    if let Some(gateways) = node.gateways().await {
        node.managed_writer()?.backups().recheck_commits(gateways).await?;
    }
    Ok(())
}

async fn restore_bans(node: &RunningNode, Bans { mut rules, withdrawals }: Bans) -> Result<()> {
    let writer = node.authorized_writer()?;
    for part in withdrawals {
        writer.curator().restore_withdrawal(part).await?;
    }
    let settings = writer.require_managed().await?;
    // A cluster that has only named a contact has no rules of its own, and keeps that contact.
    let mut own = settings.rules.clone();
    let contact = std::mem::take(&mut own.contact);
    if own.is_empty() && !rules.is_empty() {
        rules.check()?;
        rules.contact = if contact.is_empty() { rules.contact } else { contact };
        writer.put_settings(&ManagedSettings { rules, ..settings }).await?;
    }
    Ok(())
}
