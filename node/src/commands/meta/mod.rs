//! `hfcache meta`: backups of the metadata.

mod deleted;
pub mod recreate;
pub mod restore;

use crate::admin::client::{Client, parse};
use crate::admin::{AdminRequest, Progress, QUORUM_DEADLINE};
use crate::backups::BackupFile;
use crate::commands::trash::retention;
use crate::mount::paths::resolve_parent;
use crate::running::RunningNode;
use crate::terminal::{print, print_json};
use crate::typed::parse_past;
use crate::units::{bytes, count, utc};
use crate::world::RealClock;
use clap::Subcommand;
use hfcache_base::Result;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::Clock;
use indicatif::{ProgressBar, ProgressStyle};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Says what a restore does not bring back.
const WITHOUT_TRASH: &str = "The trash is off, so the data of deleted files is lost, except that of files up to 4 KiB. To keep it: \
                             hfcache trash retention 7d";

#[derive(Debug, Subcommand)]
#[command(
    about = "Back up the metadata, and restore directories from it",
    long_about = "Back up the metadata, and restore directories from it.\n\nEach storage node saves a backup every hour, or as often as \
    `backup` in its hfcache.toml says. It has all names, permissions and links, and the content of files up to 4 KiB. The data of larger \
    files is not copied: the trash keeps it after they are deleted, if it is on (`hfcache trash retention`)."
)]
pub enum MetaCommand {
    /// Save a backup now
    #[command(after_help = "EXAMPLE:\n  hfcache meta backup")]
    Backup(Client),
    /// List the backups on this node
    #[command(after_help = "EXAMPLE:\n  hfcache meta list --json")]
    List(Client),
    /// Read the backups on this node and report damaged ones
    #[command(
        after_help = "The exit status is 1 if any is damaged. A restore skips these.\n\nEXAMPLE:\n  hfcache meta check"
    )]
    Check(Client),
    /// Restore what has disappeared from a directory
    #[command(
        after_help = "Restores what was in PATH at a time and is missing now, with owners, permissions, times and attributes. Existing \
        files are not changed, and moved ones stay where they are. With --to, it creates a copy of the directory as it was, \
        which uses no additional space.\n\n\
        Deleted files come from the trash, exactly as they were. What is not there comes from the newest backup before that time, \
        if its data still exists. The rest is reported, and the exit status is 1. So is what more users could access than before, \
        because its directory was replaced or shared.\n\n\
        EXAMPLES:\n  \
        hfcache meta restore /hf/hub --at 10m --dry-run\n  \
        hfcache meta restore /hf/hub --at 2026-12-20T14:36:00Z\n  \
        hfcache meta restore /hf/hub/models--gpt2 --at 1d --to /hf/hub/gpt2-yesterday"
    )]
    Restore {
        /// Directory or file in the mount
        #[arg(value_name = "PATH")]
        path: PathBuf,
        /// A time such as 2026-12-20T14:36:00Z, or how long ago: 90s, 10m, 2h, 1d
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        at: Timestamp,
        /// Restore to this path instead; its parent directory must exist
        #[arg(long, value_name = "PATH")]
        to: Option<PathBuf>,
        /// Also restore the owner and permissions of what exists and was not replaced, for example after a wrong chmod -R
        #[arg(long, conflicts_with = "to")]
        permissions: bool,
        /// Only show what would be restored
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        client: Client,
    },
}

fn parse_time(text: &str) -> Result<Timestamp, String> {
    parse_past(text, RealClock.wall())
}

impl MetaCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        match self {
            Self::Backup(client) => client
                .show(Backup {}, |saved| format!("Saved {} ({}).", saved.path.display(), bytes(saved.bytes))),
            Self::List(client) => client.show(List {}, |found| found.describe()),
            Self::Check(client) => check(&client),
            Self::Restore { path, at, to, permissions, dry_run, client } => {
                let to = to.map(|to| resolve_parent(&to)).transpose()?;
                restore::restore(
                    restore::Restore { path: resolve_parent(&path)?, at, to, permissions, dry_run },
                    &client,
                )
            }
        }
    }
}

/// A spinner on a terminal, for work of unknown length.
fn spinner(what: &'static str) -> anyhow::Result<ProgressBar> {
    let bar = ProgressBar::new_spinner();
    bar.set_style(ProgressStyle::with_template("{spinner} {msg} {elapsed}")?);
    bar.set_message(what);
    bar.enable_steady_tick(Duration::from_millis(100));
    Ok(bar)
}

fn check(client: &Client) -> anyhow::Result<u8> {
    let bar = spinner("reading the backups")?;
    let reply = client.ask_json(Check {}, |_: Value| ());
    bar.finish_and_clear();
    let reply = reply?;
    let checked: Vec<CheckedBackup> = parse(reply.clone())?;
    let damaged = checked.iter().filter(|backup| backup.error.is_some()).count();
    if client.json {
        print_json(&reply)?;
    } else {
        for CheckedBackup { path, error } in &checked {
            let result = error.as_ref().map_or_else(|| "ok".into(), |error| format!("damaged: {error}"));
            print(format!("{}  {result}", path.display()))?;
        }
        print(format!("{} checked, {damaged} damaged", count(checked.len() as u64, "backup", "backups")))?;
    }
    Ok(u8::from(damaged > 0))
}

#[derive(Serialize, Deserialize)]
pub struct Backup {}

impl AdminRequest for Backup {
    const OP: &str = "meta-backup";
    type Reply = ListedBackup;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<ListedBackup> {
        // So that it has everything that programs did before. Without a quorum, it is still worth having.
        let recorded = async {
            tokio::select! {
                _ = node.meta.catch_up(QUORUM_DEADLINE) => {}
                () = node.clock.sleep(QUORUM_DEADLINE) => {}
            }
        };
        progress.during(recorded).await;
        Ok(progress.during(node.backups.write()).await?.into())
    }
}

#[derive(Serialize, Deserialize)]
pub struct List {}

#[derive(Serialize, Deserialize)]
pub struct BackupList {
    /// How long the trash keeps deleted files, in seconds; 0 if it is off.
    trash_retention: u64,
    backups: Vec<ListedBackup>,
}

#[derive(Serialize, Deserialize)]
pub struct ListedBackup {
    /// Of the newest change in it.
    time: String,
    path: PathBuf,
    bytes: u64,
}

impl From<BackupFile> for ListedBackup {
    fn from(file: BackupFile) -> Self {
        Self { time: utc(file.time), path: file.path, bytes: file.bytes }
    }
}

impl BackupList {
    fn describe(&self) -> String {
        let mut lines = vec![format!("{:<20}  {:>10}  PATH", "TIME", "SIZE")];
        for ListedBackup { time, path, bytes: size } in &self.backups {
            lines.push(format!("{time:<20}  {:>10}  {}", bytes(*size), path.display()));
        }
        if self.trash_retention == 0 {
            lines.push(WITHOUT_TRASH.into());
        }
        lines.join("\n")
    }
}

impl AdminRequest for List {
    const OP: &str = "meta-list";
    type Reply = BackupList;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<BackupList> {
        let backups = node.backups.list()?.into_iter().map(Into::into).collect();
        Ok(BackupList { trash_retention: retention(node.meta.as_ref()).await?, backups })
    }
}

#[derive(Serialize, Deserialize)]
pub struct Check {}

#[derive(Serialize, Deserialize)]
pub struct CheckedBackup {
    path: PathBuf,
    /// `None` if it is undamaged.
    error: Option<String>,
}

impl AdminRequest for Check {
    const OP: &str = "meta-check";
    type Reply = Vec<CheckedBackup>;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Vec<CheckedBackup>> {
        let mut checked = Vec::new();
        for file in node.backups.list()? {
            // Keeps the client from timing out.
            let report = progress.clone();
            let path = file.path.clone();
            let result = node.backups.check(file, move |records| report.try_send(records)).await;
            progress.try_send(());
            checked.push(CheckedBackup { path, error: result.err().map(|e| e.to_string()) });
        }
        Ok(checked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_points_or_how_long_ago() {
        assert_eq!(parse_time("1970-01-01T00:00:01Z"), Ok(Timestamp(1_000_000_000)));
        let ago = RealClock.wall().0 - parse_time("1h").unwrap().0;
        assert!((3_599..3_660).contains(&(ago / 1_000_000_000)), "{ago}");
        assert!(parse_time("last night").unwrap_err().contains("how long ago"));
    }
}
