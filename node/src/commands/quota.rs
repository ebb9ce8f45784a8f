//! `hfcache quota` and `hfcache du`.

use super::limits::{LimitChange, ids, owner, owner_id, owner_name, parse_number};
use crate::admin::client::{Client, parse};
use crate::admin::{AdminRequest, Progress, QUORUM_DEADLINE};
use crate::mount::paths::{MountPaths, resolve};
use crate::running::RunningNode;
use crate::terminal::{print, print_json};
use crate::units::{bytes as human, parse_size};
use clap::{Args, Subcommand};
use hfcache_base::access::User;
use hfcache_base::meta::{Limit, Op, Quota, Subject, Usage};
use hfcache_base::seam::View;
use hfcache_base::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Most paths in a request of an ordinary user, because all are looked up at once.
pub const USER_PATHS_MAX: usize = 10_000;

#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// Limit disk usage of a directory, user or group
    #[command(
        after_help = "Writes beyond a limit fail with EDQUOT (\"Disk quota exceeded\"). Deleting always works. \
        Limits that you do not specify stay unchanged.\n\n\
        EXAMPLES:\n  \
        hfcache quota set /hf/hub --bytes 10TiB\n  \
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
    /// Show usage and limits of a directory, user or group
    #[command(after_help = "EXAMPLES:\n  hfcache quota get /hf/hub\n  hfcache quota get --uid alice --json")]
    Get {
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        client: Client,
    },
    /// List quotas
    #[command(after_help = "EXAMPLE:\n  hfcache quota ls --json")]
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
    /// User name or ID; covers all files the user owns
    #[arg(long, value_name = "USER")]
    uid: Option<String>,
    /// Group name or ID; covers all files of the group
    #[arg(long, value_name = "GROUP")]
    gid: Option<String>,
}

impl TargetArgs {
    fn target(&self) -> anyhow::Result<Target> {
        Ok(match &self.path {
            Some(path) => Target::Path(resolve(path)?),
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
            Self::Set { target, bytes, inodes, dry_run, client } => {
                let (bytes, inodes) = (bytes.unwrap_or_default(), inodes.unwrap_or_default());
                client.show(Set { target: target.target()?, bytes, inodes, dry_run }, |set| {
                    match (dry_run, set.changed) {
                        (false, _) => table(vec![set.quota]),
                        (true, true) => format!("would be changed to:\n{}", table(vec![set.quota])),
                        (true, false) => "nothing would change".into(),
                    }
                })
            }
            Self::Clear { target, client } => {
                let (target, none) = (target.target()?, LimitChange::Remove);
                let set = Set { target, bytes: none, inodes: none, dry_run: false };
                client.show(set, |set| table(vec![set.quota]))
            }
            Self::Get { target, client } => {
                client.show(Get { target: target.target()?, user: None }, |quota| table(vec![quota]))
            }
            Self::Ls(client) => client.show(List {}, table),
        }
    }
}

fn table(quotas: Vec<ListedQuota>) -> String {
    if quotas.is_empty() {
        return "no quotas; set one with `hfcache quota set PATH --bytes SIZE`".into();
    }
    let mut text = format!("{:>22}  {:>22}  APPLIES TO", "BYTES", "INODES");
    for ListedQuota { path, uid, gid, bytes, inodes } in quotas {
        let whose = path.unwrap_or_else(|| owner_name(uid, gid));
        let (bytes, inodes) = (bytes.describe(human), inodes.describe(|n| n.to_string()));
        let _ = write!(text, "\n{bytes:>22}  {inodes:>22}  {whose}");
    }
    text
}

/// What a quota applies to.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Target {
    /// Path in the mount.
    Path(PathBuf),
    Owner(Subject),
}

impl Target {
    fn subject(&self, paths: &MountPaths, view: &dyn View, user: Option<&User>) -> Result<Subject> {
        match self {
            Self::Path(path) => Ok(Subject::Tree(paths.find_for(view, path, user)?.ino)),
            Self::Owner(owner) => Ok(*owner),
        }
    }
}

/// A quota, as printed by `quota ls` and `quota get`. One of `path`, `uid` and `gid` is set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedQuota {
    path: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
    bytes: LimitedUsage,
    inodes: LimitedUsage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LimitedUsage {
    used: u64,
    /// `None` if there is no limit.
    limit: Option<u64>,
}

impl LimitedUsage {
    fn describe(self, number: impl Fn(u64) -> String) -> String {
        let limit = self.limit.map_or_else(|| "no limit".into(), &number);
        format!("{} of {limit}", number(self.used))
    }
}

impl ListedQuota {
    fn new(paths: &MountPaths, view: &dyn View, of: Subject, limit: Limit, used: Usage) -> Result<Self> {
        let path = match of {
            Subject::Tree(dir) => Some(paths.describe(&view.path(dir)?)),
            _ => None,
        };
        let (uid, gid) = ids(of);
        let bytes = LimitedUsage { used: used.bytes, limit: limit.bytes };
        let inodes = LimitedUsage { used: used.inodes, limit: limit.inodes };
        Ok(Self { path, uid, gid, bytes, inodes })
    }
}

fn limit_of(view: &dyn View, subject: Subject) -> Result<Limit> {
    let quota = view.quotas()?.into_iter().find(|quota| quota.subject == subject);
    Ok(quota.map(|quota| quota.limit).unwrap_or_default())
}

#[derive(Serialize, Deserialize)]
pub struct Get {
    target: Target,
    #[serde(skip)]
    user: Option<User>,
}

impl AdminRequest for Get {
    const OP: &str = "quota-get";
    type Reply = ListedQuota;

    /// Directories that the user can read, and what belongs to the user and their groups.
    fn for_user(self, user: &User) -> Result<Self> {
        let is_own = match self.target {
            Target::Path(_) => true,
            Target::Owner(Subject::User(uid)) => uid == user.uid,
            Target::Owner(Subject::Group(gid)) => user.gids.contains(&gid),
            Target::Owner(Subject::Tree(_)) => false,
        };
        match is_own {
            true => Ok(Self { user: Some(user.clone()), ..self }),
            false => Err(Error::new(
                Kind::NotPermitted,
                "only root may see the usage of other users and groups; choose yourself, or a directory",
            )),
        }
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<ListedQuota> {
        let read = |view: &dyn View| {
            let subject = self.target.subject(&node.paths, view, self.user.as_ref())?;
            ListedQuota::new(&node.paths, view, subject, limit_of(view, subject)?, view.usage(subject)?)
        };
        node.meta.read_recorded(QUORUM_DEADLINE, read).await
    }
}

#[derive(Serialize, Deserialize)]
pub struct List {}

impl AdminRequest for List {
    const OP: &str = "quota-list";
    type Reply = Vec<ListedQuota>;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Vec<ListedQuota>> {
        let read = |view: &dyn View| {
            let listed = |q: Quota| ListedQuota::new(&node.paths, view, q.subject, q.limit, q.used);
            view.quotas()?.into_iter().map(listed).collect()
        };
        node.meta.read_recorded(QUORUM_DEADLINE, read).await
    }
}

/// Changes a quota and returns the result.
#[derive(Serialize, Deserialize)]
pub struct Set {
    target: Target,
    bytes: LimitChange,
    inodes: LimitChange,
    /// Change nothing.
    #[serde(default)]
    dry_run: bool,
}

#[derive(Serialize, Deserialize)]
pub struct SetQuota {
    #[serde(flatten)]
    quota: ListedQuota,
    /// Whether the limits were different before.
    #[serde(default)]
    changed: bool,
}

impl AdminRequest for Set {
    const OP: &str = "quota-set";
    type Reply = SetQuota;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<SetQuota> {
        let Self { target, bytes, inodes, dry_run } = self;
        let read = |view: &dyn View| {
            let subject = target.subject(&node.paths, view, None)?;
            Ok((subject, limit_of(view, subject)?))
        };
        let (subject, old) = node.meta.read(QUORUM_DEADLINE, read).await?;
        let limit = Limit { bytes: bytes.apply(old.bytes), inodes: inodes.apply(old.inodes) };
        if !dry_run {
            node.meta.commit(Op::SetQuota { subject, limit }).await.map_err(|e| explain(e, &target))?;
            let of = match &target {
                Target::Path(path) => path.display().to_string(),
                Target::Owner(owner) => owner_id(*owner),
            };
            tracing::info!(of, bytes = limit.bytes, inodes = limit.inodes, "set quota");
        }
        let read =
            |view: &dyn View| ListedQuota::new(&node.paths, view, subject, limit, view.usage(subject)?);
        let quota = node.meta.read_recorded(QUORUM_DEADLINE, read).await?;
        Ok(SetQuota { quota, changed: limit != old })
    }
}

fn explain(error: Error, target: &Target) -> Error {
    match (error.kind(), target) {
        (kind @ Kind::NotDirectory, Target::Path(path)) => {
            let parent = path.parent().unwrap_or(Path::new("/")).display();
            let path = path.display();
            Error::new(
                kind,
                format!("{path} is not a directory; set the quota on a directory, for example {parent}"),
            )
        }
        (kind @ Kind::NotPermitted, _) => Error::new(
            kind,
            "user 0 and group 0 cannot have a quota; set one on a directory instead, which also applies to root",
        ),
        _ => error.context("set quota"),
    }
}

#[derive(Debug, Args)]
#[command(
    after_help = "Reads counters instead of walking directories. Shows allocated space, without holes and without data \
    that was not closed or synced yet.\n\n\
    EXAMPLES:\n  \
    hfcache du /hf/hub\n  \
    hfcache du /hf/hub/* --bytes | sort -n"
)]
pub struct DuCommand {
    /// Files and directories in the mount
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
    /// Show sizes in bytes
    #[arg(long, short)]
    bytes: bool,
    #[command(flatten)]
    client: Client,
}

impl DuCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        let paths = self.paths.iter().map(|path| resolve(path)).collect::<anyhow::Result<_>>()?;
        let reply = self.client.ask_json(Du { paths, user: None }, |_| ())?;
        if self.client.json {
            return print_json(&reply).map(|()| 0);
        }
        print(format!("{:>12}  {:>10}  PATH", if self.bytes { "BYTES" } else { "SIZE" }, "INODES"))?;
        for (typed, used) in self.paths.iter().zip(parse::<Vec<PathUsage>>(reply)?) {
            let bytes = if self.bytes { used.bytes.to_string() } else { human(used.bytes) };
            print(format!("{bytes:>12}  {:>10}  {}", used.inodes, typed.display()))?;
        }
        Ok(0)
    }
}

/// The usage of each path, all at the same point in time.
#[derive(Serialize, Deserialize)]
pub struct Du {
    pub paths: Vec<PathBuf>,
    #[serde(skip)]
    pub user: Option<User>,
}

#[derive(Serialize, Deserialize)]
pub struct PathUsage {
    pub path: PathBuf,
    /// Allocated bytes.
    pub bytes: u64,
    /// Number of inodes, including the path itself.
    pub inodes: u64,
}

impl AdminRequest for Du {
    const OP: &str = "du";
    type Reply = Vec<PathUsage>;

    fn for_user(self, user: &User) -> Result<Self> {
        if self.paths.len() > USER_PATHS_MAX {
            return Err(Error::new(Kind::TooLarge, format!("name at most {USER_PATHS_MAX} paths at a time")));
        }
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Vec<PathUsage>> {
        let one = |view: &dyn View, path: &PathBuf| {
            let used = view.usage(Subject::Tree(node.paths.find_for(view, path, self.user.as_ref())?.ino))?;
            Ok(PathUsage { path: path.clone(), bytes: used.bytes, inodes: used.inodes })
        };
        let read = |view: &dyn View| self.paths.iter().map(|path| one(view, path)).collect();
        node.meta.read_recorded(QUORUM_DEADLINE, read).await
    }
}
