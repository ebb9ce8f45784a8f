//! `hfcache trash`: lists, restores and purges deleted files.

pub mod restore;

use crate::commands::prelude::*;
use crate::commands::terminal::confirm;
use hfcache_base::Result;
use hfcache_node::accounts::Database;
use hfcache_node::handlers::trash::{self, Empty, List, ListedFile, Retention, RetentionTime, TrashTotals};
use hfcache_node::mount::paths::resolve_parent;
use hfcache_node::units::{parse_span, span};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

fn describe(totals: &TrashTotals) -> String {
    format!("{} ({})", count(totals.entries, "entry", "entries"), bytes(totals.bytes))
}

#[derive(Debug, Subcommand)]
pub enum TrashCommand {
    /// List deleted files, newest last
    #[command(
        after_help = "PATH is a path in the mount or from the root of the tree. Deleted directories are listed with \
        everything that was in them. Only root sees the files of other users.\n\n\
        EXAMPLES:\n  \
        hfcache trash ls\n  \
        hfcache trash ls /hf/hub/models--gpt2 --json"
    )]
    #[command(visible_alias = "list")]
    Ls {
        /// Only files deleted at or below this path
        #[arg(value_name = "PATH")]
        path: Option<PathBuf>,
        #[command(flatten)]
        client: Client,
    },
    /// Restore deleted files
    #[command(
        after_help = "Restores the newest version of PATH. For a directory, that includes everything deleted below \
        it that is still in the trash. Missing parent directories are restored, too. Files keep their owner, mode, \
        times and attributes. Of a file with several hard links, only the name that was deleted last is \
        restored.\n\n\
        Existing files are never overwritten. They are reported, the rest is restored, and the exit status is 1.\n\n\
        EXAMPLES:\n  \
        hfcache trash restore /hf/hub/models--gpt2 --dry-run\n  \
        hfcache trash restore /hf/hub/models--gpt2\n  \
        hfcache trash restore /hf/hub/models--gpt2 --to /hf/hub/gpt2-as-it-was"
    )]
    Restore {
        /// Deleted file or directory
        #[arg(value_name = "PATH")]
        path: PathBuf,
        /// Restore to this path instead; its parent directory must exist
        #[arg(long, value_name = "PATH")]
        to: Option<PathBuf>,
        /// Only show what would be restored
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        client: Client,
    },
    /// Permanently delete files in the trash
    #[command(
        after_help = "This cannot be undone, so it requires --yes or --dry-run. Disk space is freed about ten seconds \
        later. Ordinary users can only delete their own files and uploads, and whatever was removed from a repository \
    that they may change.\n\n\
        EXAMPLES:\n  \
        hfcache trash empty --dry-run\n  \
        hfcache trash empty /hf/hub/models--gpt2 --yes\n  \
        hfcache trash empty --older-than 12h --yes"
    )]
    Empty {
        /// Only files deleted at or below this path
        #[arg(value_name = "PATH")]
        path: Option<PathBuf>,
        /// Only files deleted at least this long ago: 90s, 30m, 24h, 7d
        #[arg(long, value_name = "DURATION", value_parser = parse_span)]
        older_than: Option<Duration>,
        /// Only show what would be deleted
        #[arg(long)]
        dry_run: bool,
        /// Confirm the deletion
        #[arg(long, required_unless_present = "dry_run", conflicts_with = "dry_run")]
        yes: bool,
        #[command(flatten)]
        client: Client,
    },
    /// Show or set how long deleted files are kept
    #[command(
        after_help = "Off by default in a shared directory, where users delete files to free space, and 7d with a managed cache. \
        Files in the trash still use disk space and count towards their owner's quota. If that is full, a disk runs low or the \
        trash holds more than a million entries, the oldest are deleted early.\n\n\
        A new retention time also applies to files that are already in the trash. Turning the trash off empties it \
        permanently.\n\n\
        EXAMPLES:\n  \
        hfcache trash retention\n  \
        hfcache trash retention 1d\n  \
        hfcache trash retention off --yes"
    )]
    Retention {
        /// New retention time: 90s, 30m, 24h, 7d; or off
        #[arg(value_name = "DURATION", value_parser = parse_retention)]
        set: Option<u64>,
        /// Do not ask before emptying the trash
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        client: Client,
    },
}

/// Parses a retention time into seconds; `off` is 0.
pub fn parse_retention(text: &str) -> Result<u64, String> {
    match text {
        "off" => Ok(0),
        _ => parse_span(text).map(|span| span.as_secs()).map_err(|error| format!("{error}; or off")),
    }
}

impl TrashCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        let resolve = |path: Option<PathBuf>| path.map(|path| resolve_parent(&path)).transpose();
        match self {
            Self::Ls { path, client } => list(resolve(path)?, &client),
            Self::Restore { path, to, dry_run, client } => {
                let path = resolve_parent(&path)?;
                let to = resolve(to)?;
                restore::restore(trash::restore::Restore { path, to, dry_run, user: None }, &client)
            }
            Self::Empty { path, older_than, dry_run, yes: _, client } => {
                let older_seconds = older_than.map_or(0, |span| span.as_secs());
                client.show(Empty { path: resolve(path)?, older_seconds, dry_run, user: None }, |deleted| {
                    let did = if dry_run { "Would permanently delete" } else { "Permanently deleted" };
                    format!("{did} {}.", describe(&deleted))
                })
            }
            Self::Retention { set, yes, client } => {
                if set == Some(0) && !yes && !may_empty(&client)? {
                    bail!("nothing was changed");
                }
                client.show(Retention { set }, |RetentionTime { retention }| match retention {
                    0 => "off".into(),
                    seconds => span(seconds),
                })
            }
        }
    }
}

/// Asks for confirmation, unless the trash is empty.
fn may_empty(client: &Client) -> anyhow::Result<bool> {
    let trash = client.ask(Empty { path: None, older_seconds: 0, dry_run: true, user: None })?;
    let question = || format!("Permanently delete everything in the trash: {}?", describe(&trash));
    if trash.entries == 0 { Ok(true) } else { confirm(&question()) }
}

fn list(path: Option<PathBuf>, client: &Client) -> anyhow::Result<u8> {
    let mut all: Vec<Value> = Vec::new();
    let mut names: BTreeMap<u32, String> = BTreeMap::new();
    let mut result = Ok(());
    let mut reply = client.ask_json(List { path, user: None }, |page| {
        if result.is_ok() {
            result = if client.json {
                parse(page).map(|rows: Vec<Value>| all.extend(rows))
            } else {
                print_page(page, &mut names)
            };
        }
    })?;
    result?;
    if client.json {
        reply["list"] = all.into();
        return print_json(&reply).map(|()| 0);
    }
    let totals: TrashTotals = parse(reply)?;
    let kept = match totals.retention {
        0 => "the trash is off (`hfcache trash retention 1d` turns it on)".into(),
        seconds => format!("deleted files are kept for {}", span(seconds)),
    };
    print(format!("{} in the trash; {kept}", describe(&totals))).map(|()| 0)
}

fn print_page(page: Value, names: &mut BTreeMap<u32, String>) -> anyhow::Result<()> {
    if names.is_empty() {
        print(format!("{:<20}  {:>10}  {:<12}  PATH", "DELETED", "SIZE", "OWNER"))?;
    }
    for ListedFile { deleted, kind, size, uid, path } in parse::<Vec<_>>(page)? {
        let owner = names.entry(uid).or_insert_with(|| Database::Passwd.name(uid));
        let (size, slash) = if kind == "directory" { ("-".into(), "/") } else { (bytes(size), "") };
        print(format!("{deleted:<20}  {size:>10}  {owner:<12}  {}{slash}", escape(&path)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_of_retention() {
        let parsed = (parse_retention("off"), parse_retention("1d"), parse_retention("90s"));
        assert_eq!(parsed, (Ok(0), Ok(86_400), Ok(90)));
        assert!(parse_retention("0s").is_err() && parse_retention("on").unwrap_err().contains("or off"));
    }
}
