//! Finds out why a file or directory is slow or unavailable.

pub mod explain;
mod parts;

use crate::accounts::Database;
use crate::handlers::prelude::*;
use crate::handlers::trash::{TrashPages, describe};
use crate::mount::paths::{MountPaths, require, uncached};
use crate::mount::programs::Program;
use crate::running::file_use::{FileUse, ask};
use crate::units::{count, escape, utc};
use explain::State;
use futures::future::join_all;
use hfcache_base::access::{READ, SEARCH, is_private};
use hfcache_base::meta::{Attr, FileKind, Lock, LockKind, Timestamp};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, NodeId};
use hfcache_cache::{CatalogueReader, NamedFile, named_file};
use hfcache_gateway::PublishedCache;
use hfcache_layout::{HUB, LockFile, Origin, RepoId, is_commit};
use hfcache_storage::{Held, Located, locate};
use parts::Parts;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Most symbolic links to follow, as on Linux.
const LINKS_MAX: usize = 40;
/// Most commits whose origin is shown.
const ORIGINS_MAX: usize = 20;
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Output of `why --json`. Scripts depend on it: add fields, but never remove any.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Where symbolic links lead.
    pub path: String,
    pub state: State,
    /// One sentence.
    pub why: String,
    /// How many files were considered.
    pub files: u64,
    pub bytes: u64,
    pub chunks: u64,
    /// Chunks of which too few shards were found.
    unreadable_chunks: u64,
    /// Chunks with less redundancy than intended.
    incomplete_chunks: u64,
    pub nodes: Vec<NodeReport>,
    pub locks: Vec<LockReport>,
    /// Where the commits have come from, if the path is in a repository.
    pub origins: BTreeMap<String, Origin>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeReport {
    node: NodeId,
    pub name: String,
    /// Whether it responds.
    answers: bool,
    /// Shards of this file or directory on it.
    pub shards: u64,
    /// Shards that should be on it, but are not.
    pub missing: u64,
    /// When it last finished to check its data.
    pub scrubbed: Option<String>,
    /// The bytes in the node's local copies.
    pub hot_bytes: u64,
    /// The following is only known of files.
    opens: u64,
    unsaved: bool,
    programs: Vec<Program>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockReport {
    node: Option<NodeId>,
    /// `flock` or `fcntl`.
    pub kind: String,
    pub exclusive: bool,
    pub pid: u32,
}

impl LockReport {
    /// The node that has it.
    pub fn holder(&self) -> String {
        self.node.map_or_else(|| "a node that is gone".into(), |node| node.to_string())
    }
}

impl NodeReport {
    pub fn users(&self) -> String {
        if !self.answers {
            return "(unreachable)".into();
        }
        let mut users: Vec<String> = self
            .programs
            .iter()
            .map(|Program { pid, uid, name }| {
                format!("{} ({pid}, {})", escape(name), Database::Passwd.name(*uid))
            })
            .collect();
        if users.is_empty() && self.opens > 0 {
            users.push(count(self.opens, "time", "times"));
        }
        if self.unsaved {
            users.push("unsaved changes".into());
        }
        if users.is_empty() { "-".into() } else { users.join(", ") }
    }
}

#[derive(Serialize, Deserialize)]
pub struct Why {
    pub path: PathBuf,
    /// The lock file of whoever asks, as their environment has it.
    pub lock: Option<String>,
    #[serde(skip)]
    pub user: Option<User>,
}

impl AdminRequest for Why {
    const OP: &str = "why";
    type Reply = Report;

    /// Limits the request to what the user can read. The programs of others are none of their business.
    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Report> {
        let has_quorum = node.meta.catch_up(QUORUM_TIMEOUT).await.is_ok();
        let names = node.paths.names(&self.path)?;
        let found =
            node.meta.read_known(|view| follow(view, &node.paths, names.clone(), self.user.as_ref())).await;
        let asked = names;
        let (names, attr) = match found {
            Err(e) if e.kind() == Kind::NotFound => return Err(self.missing(node, &asked).await?),
            Err(e) if e.kind() == Kind::AccessDenied => return Err(self.forbidden(node, &asked).await),
            found => found?,
        };
        if let Some(user) = &self.user {
            let may_read =
                |view: &dyn MetaView| require(view, user, &node.paths.look_up_for(view, &names, user)?, READ);
            if node.meta.read_known(may_read).await.is_err() {
                return Err(self.forbidden(node, &names).await);
            }
        }
        if attr.is_absent() {
            let user = self.user.clone().unwrap_or(User::SUPERUSER);
            let absence = PublishedCache::new(node.loader()?).explain_absence(&attr, &user).await?;
            let mut reason = format!("{} {absence}", describe(&node.paths, &asked.join(&b'/')));
            reason.extend(obstacle(node, &names).await.map(|obstacle| format!(". {obstacle}")));
            return Err(Error::new(
                Kind::NotFound,
                self.refusal(node, &asked, &names).await?.unwrap_or(reason),
            ));
        }
        let parts = node
            .meta
            .read_known(|view| Parts::of(view, &node.paths, &names, &attr, self.user.as_ref()))
            .await?;
        let mut map = node.map_with_light_members(true).await?;
        map.nodes.retain(|id, _| !id.is_light() || *id == node.net.me());
        let located = progress.during(locate(node.net.as_ref(), &map, &parts.chunks)).await?;
        let is_file = attr.kind == FileKind::File;
        let members = map.nodes.values().map(|member| member.id);
        let below = if is_file { &[] } else { parts.chunked.as_slice() };
        let uses =
            join_all(members.map(|id| async move { (id, file_use(node, id, attr.ino, below).await) })).await;
        let locks = if is_file && has_quorum { locks(node, attr.ino).await } else { Vec::new() };
        let nodes = uses.into_iter().filter_map(|(id, found)| {
            let Held { shards, missing } = located.holders.get(&id).copied().unwrap_or_default();
            let answers = found.is_ok();
            let found = found.unwrap_or_default();
            let is_shown = shards + missing + found.hot_bytes + found.opens > 0 || id == node.net.me();
            is_shown.then(|| NodeReport {
                node: id,
                name: map.nodes.get(&id).map(|member| member.name.clone()).unwrap_or_default(),
                answers,
                shards,
                missing,
                scrubbed: (found.scrubbed > 0).then(|| utc(Timestamp(found.scrubbed))),
                hot_bytes: found.hot_bytes,
                opens: found.opens,
                unsaved: found.unsaved,
                programs: if self.user.is_some() { Vec::new() } else { found.programs },
            })
        });
        let Located { unreadable_chunks, incomplete_chunks, .. } = located;
        let mut report = Report {
            path: node.paths.describe(&names.join(&b'/')),
            state: State::Fine,
            why: String::new(),
            files: parts.files,
            bytes: parts.bytes,
            chunks: parts.chunks.len() as u64,
            unreadable_chunks,
            incomplete_chunks,
            nodes: nodes.collect(),
            locks,
            origins: if has_quorum { origins(node, &asked, &names).await } else { BTreeMap::new() },
        };
        let obstacle = obstacle(node, &names).await;
        (report.state, report.why) = match self.refusal(node, &asked, &names).await? {
            Some(reason) => (State::Unavailable, reason),
            None => explain::explain(&report, parts.absent, node.net.me(), has_quorum),
        };
        match obstacle {
            Some(obstacle) if report.why.starts_with(explain::NOTHING_WRONG) => {
                report.why = format!("Its stored data can be read. {obstacle}");
            }
            Some(obstacle) => report.why += &format!(" {obstacle}"),
            None => {}
        }
        if let Some(id) = self.restricted_repo(node, &names).await {
            report.why +=
                &format!(" It is private or gated; `hfcache share repo {id}` shows who may read it.");
        }
        Ok(report)
    }
}

impl Why {
    async fn forbidden(&self, node: &RunningNode, names: &[Vec<u8>]) -> Error {
        let mut reason = format!("you do not have permission to read {}", self.path.display());
        if self.restricted_repo(node, names).await.is_some() {
            reason += "; its repository is private or gated";
        }
        Error::new(Kind::AccessDenied, reason)
    }

    /// The repository of a path, if fewer users may read it than the cache. It looks with the rights of the caller, who
    /// therefore learns no more than `ls -l` shows them.
    async fn restricted_repo(&self, node: &RunningNode, names: &[Vec<u8>]) -> Option<RepoId> {
        let (id, rest) = repo_of(node, names)?;
        let (user, depth) = (self.user.clone().unwrap_or(User::SUPERUSER), names.len() - rest.len());
        let look = |view: &dyn MetaView| {
            let dir = |depth: usize| node.paths.look_up_for(view, &names[..depth], &user);
            let (repo, cache) = (dir(depth)?, dir(depth - 1)?);
            Ok(repo.kind == FileKind::Directory && is_private(&repo) && !is_private(&cache))
        };
        node.meta.read_known(look).await.ok()?.then_some(id)
    }

    /// Why the cache keeps the caller from opening a path, which leads to `found`.
    async fn refusal(
        &self,
        node: &RunningNode,
        asked: &[Vec<u8>],
        found: &[Vec<u8>],
    ) -> Result<Option<String>> {
        let named = mirrored_content(node, found).await;
        let id = repo_of(node, found).map(|(id, _)| id).or(named.as_ref().map(|named| named.repo.clone()));
        let (Some(id), Ok(watch)) = (id, node.access_control()) else { return Ok(None) };
        let blob = found.last().and_then(|name| str::from_utf8(name).ok());
        // Without a majority, the report says that.
        let withdrawal = node.look(CatalogueReader::new(node.cache()?, None).withdrawal(&id, blob)).await;
        if let Ok(Some(reason)) = withdrawal {
            return Ok(Some(escape(&format!("Nobody can open it, because {reason}."))));
        }
        let Some(lock) = self.lock.as_deref().map(LockFile::from_variable) else { return Ok(None) };
        let commit = asked.iter().filter_map(|name| str::from_utf8(name).ok()).find(|name| is_commit(name));
        let commit = named.as_ref().and_then(|named| named.commit.as_deref()).or(commit);
        let line = commit.map_or_else(|| format!("{id}@main COMMIT"), |commit| format!("{id} {commit}"));
        let reason = format!("You cannot open it, because your lock file lacks a line such as `{line}`.");
        Ok(watch.excludes(&lock, &id, commit).await?.then_some(reason))
    }

    /// Why there is nothing at this path.
    async fn missing(&self, node: &RunningNode, names: &[Vec<u8>]) -> Result<Error> {
        let path = names.join(&b'/');
        let shown = describe(&node.paths, &path);
        if let Some(reason) = self.refusal(node, names, names).await? {
            return Ok(Error::new(Kind::NotFound, reason));
        }
        if let (Some((id, place)), Ok(loader)) = (place_of(node, names), node.loader()) {
            let user = self.user.clone().unwrap_or(User::SUPERUSER);
            if let Ok(Some(absence)) =
                node.look(PublishedCache::new(loader).explain_listed(id, &place, &user)).await
            {
                return Ok(Error::new(Kind::NotFound, format!("{shown} {absence}")));
            }
        }
        let mut deleted = None;
        if self.user.is_none() {
            let mut pages = TrashPages::new(node.meta.as_ref());
            loop {
                let page = pages.next().await?;
                if page.is_empty() {
                    break;
                }
                deleted = page
                    .iter()
                    .filter(|entry| entry.path == path)
                    .map(|entry| entry.id.at)
                    .next_back()
                    .or(deleted);
            }
        }
        let reason = match deleted {
            Some(at) => {
                format!("{shown} was deleted at {}. To restore it: hfcache trash restore {shown}", utc(at))
            }
            None => uncached(&self.path).unwrap_or_else(|| {
                format!("{shown} does not exist, or is a link to something that does not exist")
            }),
        };
        Ok(Error::new(Kind::NotFound, reason))
    }
}

/// The repository as whose content a file of the mirror counts.
async fn mirrored_content(node: &RunningNode, names: &[Vec<u8>]) -> Option<NamedFile> {
    let root = node.cache().ok()?.requests.root;
    let find = |view: &dyn MetaView| {
        named_file(view, root, node.paths.look_up_for(view, names, &User::SUPERUSER)?.ino)
    };
    node.meta.read_known(find).await.ok()?
}

/// The repository that a path is in, and the names below its directory.
fn repo_of<'a>(node: &RunningNode, names: &'a [Vec<u8>]) -> Option<(RepoId, &'a [Vec<u8>])> {
    match names.strip_prefix(node.paths.subdir.as_slice())? {
        [hub, directory, rest @ ..] if hub == HUB.as_bytes() => {
            Some((RepoId::from_directory(directory)?, rest))
        }
        _ => None,
    }
}

fn place_of(node: &RunningNode, names: &[Vec<u8>]) -> Option<(RepoId, String)> {
    let (id, rest) = repo_of(node, names)?;
    Some((id, String::from_utf8(rest.join(&b'/')).ok()?))
}

/// Why weights or a directory may be refused although they are here.
async fn obstacle(node: &RunningNode, names: &[Vec<u8>]) -> Option<String> {
    let ((id, place), loader) = (place_of(node, names)?, node.loader().ok()?);
    node.look(PublishedCache::new(loader).explain_obstacle(&id, &place)).await.ok()?.map(|text| escape(&text))
}

/// The origins of the repository that a path leads to; only that of one commit if the path names it.
async fn origins(node: &RunningNode, asked: &[Vec<u8>], found: &[Vec<u8>]) -> BTreeMap<String, Origin> {
    let (Some((id, _)), Ok(managed_writer)) = (repo_of(node, found), node.managed_writer()) else {
        return BTreeMap::new();
    };
    let names: Vec<_> = asked.iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect();
    managed_writer.origins(&id, &names, ORIGINS_MAX).await.unwrap_or_default().into_iter().collect()
}

/// Looks up a path and follows symbolic links, also the last one. Returns where they lead. An ordinary user
/// must be able to search all directories on the way.
fn follow(
    view: &dyn MetaView,
    paths: &MountPaths,
    names: Vec<Vec<u8>>,
    user: Option<&User>,
) -> Result<(Vec<Vec<u8>>, Attr)> {
    let root = view.attr(InodeId::ROOT)?;
    let mut todo = names;
    let mut done = Vec::<(Vec<u8>, Attr)>::new();
    let mut links = 0;
    todo.reverse();
    while let Some(name) = todo.pop() {
        match name.as_slice() {
            b"." => continue,
            b".." => {
                done.pop();
                continue;
            }
            _ => {}
        }
        let directory = done.last().map_or(&root, |(_, attr)| attr);
        // The directories above the mount are not visible.
        if done.len() >= paths.subdir.len()
            && let Some(user) = user
        {
            require(view, user, directory, SEARCH)?;
        }
        let attr = view.lookup(directory.ino, &name)?;
        if attr.kind != FileKind::Symlink {
            done.push((name, attr));
            continue;
        }
        links += 1;
        if links > LINKS_MAX {
            return Err(Error::new(Kind::Loop, "too many symbolic links"));
        }
        let target = view.readlink(attr.ino)?;
        if target.starts_with(b"/") {
            todo.extend(paths.names(Path::new(OsStr::from_bytes(&target)))?.into_iter().rev());
            done.clear();
        } else {
            todo.extend(
                target.split(|b| *b == b'/').filter(|name| !name.is_empty()).map(<[u8]>::to_vec).rev(),
            );
        }
    }
    let attr = done.last().map_or(root, |(_, attr)| attr.clone());
    Ok((done.into_iter().map(|(name, _)| name).collect(), attr))
}

async fn file_use(node: &RunningNode, of: NodeId, ino: InodeId, below: &[InodeId]) -> Result<FileUse> {
    if of == node.net.me() {
        node.file_use(ino, below).await
    } else {
        ask(node.net.as_ref(), of, ino, below).await
    }
}

/// One lock of each kind, if there is any: the one that others wait for.
async fn locks(node: &RunningNode, ino: InodeId) -> Vec<LockReport> {
    let mut found = Vec::new();
    for (kind, word) in [(LockKind::Flock, "flock"), (LockKind::Posix, "fcntl")] {
        let any = Lock { kind, owner: u64::MAX, exclusive: true, start: 0, end: u64::MAX, pid: 0 };
        let tested = tokio::time::timeout(LOCK_TIMEOUT, node.meta.locks().lock_test(ino, any)).await;
        let Ok(Ok(Some(holder))) = tested else { continue };
        let sessions = node.meta.read_known(|view| view.sessions()).await.unwrap_or_default();
        found.push(LockReport {
            node: sessions.iter().find(|session| session.id == holder.session).map(|session| session.node),
            kind: word.into(),
            exclusive: holder.lock.exclusive,
            pid: holder.lock.pid,
        });
    }
    found
}
