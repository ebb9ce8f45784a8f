//! `hfcache share repo`, and how all commands name the readers of a repository.

use super::{CacheOptions, managed, node_with_cache, select};
use crate::commands::prelude::*;
use hfcache_cache::PlainRepo;
use hfcache_gateway::Sharing;
use hfcache_layout::{ReaderList, RepoAt, words};
use hfcache_node::accounts::Database;
use hfcache_node::handlers::cache::changes::ChangeReaders;
use serde_json::json;
use std::collections::{BTreeSet, HashMap};
use std::os::unix::fs::MetadataExt;

/// Most readers to name in a line of a table.
const SHOWN_MAX: usize = 4;

#[derive(Debug, Args)]
#[command(
    after_help = "Without an option, it shows who can read the repository. Whoever may change a repository may \
    share it. Users who can no longer read it lose their pins on it.\n\n\
    EXAMPLES:\n  \
    hfcache share repo alice/thesis --user bob --group lab\n  \
    hfcache share repo alice/thesis --user bob --remove\n  \
    hfcache share repo alice/thesis --public"
)]
pub struct ShareRepoCommand {
    /// The repository: org/name, datasets/org/name
    #[arg(value_name = "REPO")]
    repo: RepoAt,
    /// A user who may read it (name or ID)
    #[arg(long, value_name = "USER")]
    user: Vec<String>,
    /// A group whose members may read it (name or ID)
    #[arg(long, value_name = "GROUP")]
    group: Vec<String>,
    /// Everybody may read it
    #[arg(long, conflicts_with_all = ["user", "group"])]
    public: bool,
    /// Remove these readers instead; with --public, make the repository private
    #[arg(long)]
    remove: bool,
    /// Only show who could read it afterwards
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    options: CacheOptions,
}

impl ShareRepoCommand {
    pub fn run(self) -> Result<u8> {
        if self.repo.revision.is_some() {
            bail!("{}: all revisions have the same readers; leave out @REVISION", self.repo);
        }
        let change = self.change()?;
        let cache = self.options.open()?;
        let mut repo = cache.find(&self.repo.id).with_context(|| format!("look up {}", self.repo))?;
        // A name keeps its readers after a removal.
        if !repo.is_only_rule() {
            repo = select(&cache, std::slice::from_ref(&self.repo))?.remove(0);
        }
        let readers = match change {
            Some(change) => {
                let node = managed(&cache)?.or_else(|| node_with_cache(cache.path()));
                let node = node
                    .context("only a node can share a repository; run this on one, outside of containers")?;
                node.ask(&repo.id, ChangeReaders { change, dry_run: self.dry_run })?
            }
            None => repo
                .readers()
                .with_context(|| format!("look at {}", repo.id))?
                .and_then(|readers| readers.list()),
        };
        if self.options.json {
            print_json(&json!({ "repo": repo.id.to_string(), "readers": readers }))?;
        } else if !self.options.quiet {
            let verb = if self.dry_run { "would be" } else { "is" };
            print(format!("{} {verb} readable for {}.", repo.id, ReaderNames::of([&readers]).all(&readers)))?;
        }
        Ok(0)
    }

    fn change(&self) -> Result<Option<Sharing>> {
        let ids = |typed: &[String], of: Database| {
            // A name from a directory service may contain a space.
            let names = typed.iter().flat_map(|name| match words(name) {
                several if several.len() > 1 && of.id(name).is_err() => several,
                _ => vec![name.clone()],
            });
            names.map(|name| of.id(&name)).collect::<Result<_>>()
        };
        let named = ReaderList {
            users: ids(&self.user, Database::Passwd)?,
            groups: ids(&self.group, Database::Group)?,
        };
        Ok(match (self.public, named.is_empty(), self.remove) {
            (true, _, false) => Some(Sharing::MakePublic),
            (true, _, true) => Some(Sharing::MakePrivate),
            (false, false, false) => Some(Sharing::Add(named)),
            (false, false, true) => Some(Sharing::Remove(named)),
            (false, true, false) => None,
            (false, true, true) => bail!("--remove needs --user, --group or --public"),
        })
    }
}

/// Who can read a repository, by the permissions of its directory; `None` is everybody.
pub(super) fn of(repo: &PlainRepo) -> Option<ReaderList> {
    // Most are open, and their mode says so without a look at any attribute.
    if repo.dir().metadata().is_ok_and(|dir| dir.mode() & 0o005 == 0o005) {
        return None;
    }
    // What cannot be found out must not look public.
    repo.readers().ok().flatten().map_or_else(|| Some(ReaderList::default()), |readers| readers.list())
}

/// The names of some users and groups. A directory service is slow, so they are looked up together.
pub struct ReaderNames {
    users: HashMap<u32, String>,
    groups: HashMap<u32, String>,
}

impl ReaderNames {
    pub fn of<'a>(lists: impl IntoIterator<Item = &'a Option<ReaderList>>) -> Self {
        let (mut users, mut groups) = (BTreeSet::new(), BTreeSet::new());
        for list in lists.into_iter().flatten() {
            users.extend(list.users.iter().copied());
            groups.extend(list.groups.iter().copied());
        }
        Self {
            users: Database::Passwd.names(&users.into_iter().collect::<Vec<_>>()),
            groups: Database::Group.names(&groups.into_iter().collect::<Vec<_>>()),
        }
    }

    /// `alice, bob, group lab`.
    pub(super) fn all(&self, readers: &Option<ReaderList>) -> String {
        self.words(readers).join(", ")
    }

    pub fn some(&self, readers: &Option<ReaderList>) -> String {
        let words = self.words(readers);
        match words.split_at_checked(SHOWN_MAX) {
            Some((shown, more @ [_, _, ..])) => format!("{} and {} more", shown.join(", "), more.len()),
            _ => words.join(", "),
        }
    }

    fn words(&self, readers: &Option<ReaderList>) -> Vec<String> {
        let Some(list) = readers else { return vec!["everybody".into()] };
        if list.is_empty() {
            return vec!["root".into()];
        }
        let user = |uid: &u32| self.users.get(uid).cloned().unwrap_or_else(|| format!("user {uid}"));
        let group =
            |gid: &u32| format!("group {}", self.groups.get(gid).cloned().unwrap_or_else(|| gid.to_string()));
        list.users.iter().map(user).chain(list.groups.iter().map(group)).collect()
    }
}
