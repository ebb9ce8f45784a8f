//! `hfcache quota` and `hfcache du`.

use super::limits::{owner, owner_name, parse_number};
use crate::client::user_dirs::uid_in;
use crate::commands::prelude::*;
use hfcache_base::Result;
use hfcache_base::meta::Subject;
use hfcache_layout::HUB;
use hfcache_node::handlers::space::limits::LimitChange;
use hfcache_node::handlers::space::quota::{Du, Get, LimitedUsage, List, ListedQuota, Set, Target};
use hfcache_node::mount::paths::resolve;
use hfcache_node::units::{bytes as human, parse_size};

fn of_limit(usage: LimitedUsage, number: impl Fn(u64) -> String) -> String {
    let limit = usage.limit.map_or_else(|| "no limit".into(), &number);
    format!("{} of {limit}", number(usage.used))
}

#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// Limit disk usage of a directory, user or group
    #[command(
        after_help = "Writes beyond a limit fail with EDQUOT (\"Disk quota exceeded\"). Deleting always works. \
        Limits that you do not specify stay unchanged.\n\n\
        EXAMPLES:\n  \
        hfcache quota set /hf/hub --bytes 10TiB\n  \
        hfcache quota set --default --bytes 200GiB\n  \
        hfcache quota set --uid alice --bytes 500GiB --inodes 1000000\n  \
        hfcache quota set --gid students --inodes none"
    )]
    Set {
        #[command(flatten)]
        target: TargetArgs,
        /// Maximum size: 4096, 500MB, 10GiB, 1.5TiB; or none
        #[arg(long, value_name = "SIZE", value_parser = bytes_change, required_unless_present = "inodes")]
        bytes: Option<LimitChange>,
        /// Maximum number of files, directories and links; or none
        #[arg(long, value_name = "N", value_parser = inodes_change)]
        inodes: Option<LimitChange>,
        /// Only show what would change
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        client: Client,
    },
    /// Show your usage and limits, or those of a directory, user or group
    #[command(
        mut_group("TargetArgs", |group| group.required(false)),
        after_help = "Without an argument, users see their own quota, and root sees that of the cache.\n\n\
        EXAMPLES:\n  \
        hfcache quota get\n  \
        hfcache quota get /hf/hub\n  \
        hfcache quota get --uid alice --json"
    )]
    Get {
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        client: Client,
    },
    /// List quotas
    #[command(after_help = "EXAMPLE:\n  hfcache quota ls --json")]
    #[command(visible_alias = "list")]
    Ls(Client),
    /// Remove both limits of a directory, user or group
    #[command(after_help = "EXAMPLES:\n  hfcache quota clear /hf/hub\n  hfcache quota clear --gid students")]
    Clear {
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        client: Client,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct TargetArgs {
    /// Directory in the mount, including everything below it
    #[arg(value_name = "PATH")]
    path: Option<PathBuf>,
    /// User name or ID; covers all files the user owns, and their uploads
    #[arg(long, value_name = "USER")]
    uid: Option<String>,
    /// Group name or ID; covers all files of the group
    #[arg(long, value_name = "GROUP")]
    gid: Option<String>,
    /// Each user who has no limit of their own, except root
    #[arg(long)]
    default: bool,
}

impl TargetArgs {
    fn target(&self, client: &mut Client) -> anyhow::Result<Target> {
        Ok(match &self.path {
            Some(path) => {
                let path = resolve(path)?;
                client.choose_by_path(&path);
                Target::Path(path)
            }
            None if self.default => Target::Owner(Subject::DEFAULT_USER),
            None if self.uid.is_none() && self.gid.is_none() => {
                let mount = client.mount()?;
                match uid_in(&mount) {
                    0 => Target::Path(resolve(&mount.join(HUB))?),
                    uid => Target::Owner(Subject::User(uid)),
                }
            }
            None => Target::Owner(owner(self.uid.as_deref(), self.gid.as_deref())?),
        })
    }
}

fn bytes_change(text: &str) -> Result<LimitChange, String> {
    LimitChange::parse(text, parse_size)
}

fn inodes_change(text: &str) -> Result<LimitChange, String> {
    LimitChange::parse(text, parse_number)
}

impl QuotaCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        match self {
            Self::Set { target, bytes, inodes, dry_run, mut client } => {
                let target = target.target(&mut client)?;
                let bytes = bytes.unwrap_or_default();
                let inodes = inodes.unwrap_or_default();
                client.show(Set { target, bytes, inodes, dry_run }, |set| match (dry_run, set.changed) {
                    (false, _) => listing(vec![set.quota]),
                    (true, true) => format!("would be changed to:\n{}", listing(vec![set.quota])),
                    (true, false) => "nothing would change".into(),
                })
            }
            Self::Clear { target, mut client } => {
                let target = target.target(&mut client)?;
                let none = LimitChange::Remove;
                let set = Set { target, bytes: none, inodes: none, dry_run: false };
                client.show(set, |set| listing(vec![set.quota]))
            }
            Self::Get { target, mut client } => {
                let target = target.target(&mut client)?;
                client.show(Get { target, user: None }, |quota| match quota.trash_bytes {
                    Some(trash @ 1..) => format!(
                        "{}\n{} of that is in the trash, which makes room when it is needed.",
                        listing(vec![quota]),
                        human(trash)
                    ),
                    _ => listing(vec![quota]),
                })
            }
            Self::Ls(client) => client.show(List {}, listing),
        }
    }
}

fn listing(quotas: Vec<ListedQuota>) -> String {
    if quotas.is_empty() {
        return "no quotas; set one with `hfcache quota set PATH --bytes SIZE`".into();
    }
    let row = |ListedQuota { path, uid, gid, default, bytes, inodes, .. }| {
        [
            of_limit(bytes, human),
            of_limit(inodes, |n| n.to_string()),
            path.unwrap_or_else(
                || if default { "each user, by default".into() } else { owner_name(uid, gid) },
            ),
        ]
    };
    table([">BYTES", ">INODES", "APPLIES TO"], quotas.into_iter().map(row))
}

#[derive(Debug, Args)]
#[command(
    after_help = "Answers at once, however large the directory is. Data that a program is still writing may not be \
    counted yet. To see what fills the cache and how to free it, use `hfcache space`.\n\n\
    EXAMPLES:\n  \
    hfcache du\n  \
    hfcache du org/model\n  \
    hfcache du /hf/hub/* --bytes | sort -n"
)]
pub struct DuCommand {
    /// Repositories, or files and directories in the mount [default: the cache]
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Show sizes in bytes
    #[arg(long, short)]
    bytes: bool,
    #[command(flatten)]
    client: Client,
}

impl DuCommand {
    pub fn run(mut self) -> anyhow::Result<u8> {
        if self.paths.is_empty() {
            self.paths.push(self.client.mount()?.join(HUB));
        }
        let paths = self.paths.iter().map(|path| resolve(&self.client.path_or_repo(path)));
        let paths: Vec<PathBuf> = paths.collect::<anyhow::Result<_>>()?;
        self.client.choose_by_path(&paths[0]);
        self.client.show(Du { paths, user: None }, |all| {
            let rows = self.paths.iter().zip(all).map(|(typed, used)| {
                let bytes = if self.bytes { used.bytes.to_string() } else { human(used.bytes) };
                [bytes, used.inodes.to_string(), typed.display().to_string()]
            });
            table([if self.bytes { ">BYTES" } else { ">SIZE" }, ">INODES", "PATH"], rows)
        })
    }
}
