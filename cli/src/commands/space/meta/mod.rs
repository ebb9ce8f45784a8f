//! `hfcache meta`: backups of the metadata.

pub mod restore;

use crate::commands::prelude::*;
use crate::commands::terminal::spinner;
use crate::parse::parse_past;
use hfcache_base::Result;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::Clock;
use hfcache_node::handlers::meta::{
    self, Backup, BackupList, Check, CheckedBackup, List, ListedBackup, WITHOUT_TRASH,
};
use hfcache_node::mount::paths::resolve_parent;
use hfcache_node::system::RealClock;

fn describe(list: &BackupList) -> String {
    let row =
        |backup: &ListedBackup| [backup.time.clone(), bytes(backup.bytes), backup.path.display().to_string()];
    let mut lines = vec![table(["TIME", ">SIZE", "PATH"], list.backups.iter().map(row))];
    if list.trash_retention == 0 {
        lines.push(WITHOUT_TRASH.into());
    }
    lines.join("\n")
}

#[derive(Debug, Subcommand)]
#[command(
    about = "Back up the metadata, and restore directories from it",
    after_help = "Up to three storage nodes save a backup every hour, or as often as \
    `backup` in their hfcache.toml says. It has all names, permissions and links, and the content of files up to 4 KiB. The data of larger \
    files is not copied: the trash keeps it after they are deleted, if it is on (`hfcache trash retention`)."
)]
pub enum MetaCommand {
    /// Save a backup now
    #[command(after_help = "EXAMPLE:\n  hfcache meta backup")]
    Backup(Client),
    /// List the backups on this node
    #[command(after_help = "EXAMPLE:\n  hfcache meta list --json")]
    #[command(visible_alias = "ls")]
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
        /// Also restore the owner and permissions of what exists and was not replaced, for example after a
        /// wrong chmod -R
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
            Self::List(client) => client.show(List {}, |found| describe(&found)),
            Self::Check(client) => check(&client),
            Self::Restore { path, at, to, permissions, dry_run, client } => {
                let to = to.map(|to| resolve_parent(&to)).transpose()?;
                restore::restore(
                    meta::restore::Restore { path: resolve_parent(&path)?, at, to, permissions, dry_run },
                    &client,
                )
            }
        }
    }
}

fn check(client: &Client) -> anyhow::Result<u8> {
    let reply = client.ask_with(Check {}, &spinner("reading the backups")?, |()| ())?;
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
