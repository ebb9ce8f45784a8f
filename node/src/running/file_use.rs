//! Who uses a file on this node, and how much of it is here.

use super::RunningNode;
use super::call::{StatusRequest, ask_for};
use crate::mount::programs::{descriptors, processes};
use async_trait::async_trait;
use futures::future::{join_all, try_join_all};
use hfcache_base::meta::Session;
use hfcache_base::seam::roll_call::{SILENCE_MAX, answer_of};
use hfcache_base::seam::{Clock, LocalKey, Meta, MetaView, Net};
use hfcache_base::{Error, InodeId, Kind, NodeId, Result, blocking};
use hfcache_cache::{ClientProcess, Programs};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for the reply of another node.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// Most programs to list.
const PROGRAMS_MAX: usize = 20;
const HOLDERS_MAX: usize = 1_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileUse {
    /// How often it is open, also by the Hub endpoint and in containers.
    pub opens: u64,
    /// It has changes that other nodes cannot see yet.
    pub unsaved: bool,
    /// Bytes of it on the local disk, for fast reads.
    pub hot_bytes: u64,
    /// When this node last finished to check its data, in nanoseconds since 1970; 0 for never.
    pub scrubbed: i64,
    /// Programs of this machine that have it open or mapped.
    pub programs: Vec<Program>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    pub pid: u32,
    pub uid: u32,
    pub name: String,
}

/// Asks another node.
pub async fn ask(net: &dyn Net, node: NodeId, ino: InodeId, below: &[InodeId]) -> Result<FileUse> {
    let request =
        StatusRequest { file_use: Some(ino), files_below: below.to_vec(), ..StatusRequest::default() };
    ask_for(net, node, &request, REPLY_TIMEOUT).await
}

/// The directories of the repositories in which a program has a file open, on any node that responds in time.
pub async fn open_repos(node: &RunningNode) -> Result<BTreeSet<InodeId>> {
    let sessions = node.meta.read_known(|view| view.sessions()).await?;
    let others: HashSet<NodeId> =
        sessions.iter().map(|session| session.node).filter(|id| *id != node.net.me()).collect();
    let request = StatusRequest { open_repos: true, ..StatusRequest::default() };
    let asked = others
        .into_iter()
        .map(|id| ask_for::<HashSet<InodeId>>(node.net.as_ref(), id, &request, REPLY_TIMEOUT));
    let answers = join_all(asked).await;
    let own = node.open_places().await?;
    Ok(answers.into_iter().flatten().flatten().chain(own).collect())
}

/// The programs of this machine, and the way to those of the others.
pub struct NodePrograms {
    mount: PathBuf,
    net: Arc<dyn Net>,
    meta: Arc<dyn Meta>,
    clock: Arc<dyn Clock>,
}

impl NodePrograms {
    pub fn of(node: &RunningNode) -> Self {
        let RunningNode { paths, net, meta, clock, .. } = node;
        Self { mount: paths.mount.clone(), net: net.clone(), meta: meta.clone(), clock: clock.clone() }
    }

    async fn open_on(&self, session: &Session, repo: InodeId) -> Result<BTreeSet<InodeId>> {
        // An older node ignores the first field, and names whole repositories.
        let request =
            StatusRequest { open_files_in: Some(repo), open_repos: true, ..StatusRequest::default() };
        let ask = |node| ask_for(self.net.as_ref(), node, &request, SILENCE_MAX);
        let answer = answer_of(session, self.meta.as_ref(), self.clock.as_ref(), ask).await;
        answer.map(Option::unwrap_or_default).map_err(|error| {
            let node = session.node;
            let reason = format!(
                "node {node} runs, but does not say which files it has open; try again, or use `hfcache rm --force`"
            );
            Error::new(error.kind(), reason)
        })
    }
}

#[async_trait]
impl Programs for NodePrograms {
    async fn mapped_files(&self) -> Result<BTreeSet<InodeId>> {
        let mount = self.mount.clone();
        blocking::run(move || Ok(mapped_in(&mount))).await
    }

    async fn files_only_of(&self, process: ClientProcess) -> Result<BTreeSet<InodeId>> {
        let mount = self.mount.clone();
        blocking::run(move || Ok(only_of(&mount, process))).await
    }

    async fn token_of(&self, thread: u32) -> Option<String> {
        blocking::run(move || Ok(crate::mount::token::token_of(thread))).await.ok()?
    }

    async fn can_wait_at_lock(&self, process: ClientProcess) -> bool {
        blocking::run(move || Ok(crate::mount::loaders::can_wait_at_lock(process))).await.unwrap_or(false)
    }

    async fn open_elsewhere(&self, repo: InodeId) -> Result<BTreeSet<InodeId>> {
        let mut sessions = self.meta.read_known(|view| view.sessions()).await?;
        sessions.retain(|session| session.node != self.net.me());
        let answers = try_join_all(sessions.iter().map(|session| self.open_on(session, repo))).await?;
        Ok(answers.into_iter().flatten().collect())
    }
}

impl RunningNode {
    /// A node that starts may continue the open files of its last process, so it cannot tell before it has mounted.
    pub(super) async fn open_files_in(&self, repo: InodeId) -> Result<BTreeSet<InodeId>> {
        self.hub.wait().await;
        self.cache()?.open_files_in(repo).await
    }

    /// The directories of the repositories with open files.
    pub(super) async fn open_places(&self) -> Result<HashSet<InodeId>> {
        let mut open = self.mount.files().map(|files| files.open_files()).unwrap_or_default();
        open.extend(NodePrograms::of(self).mapped_files().await?);
        let repos = |view: &dyn MetaView| {
            let mut places = self.places(view);
            Ok(open.iter().filter_map(|file| places.repo_of(view.directory_of(*file).ok()?)).collect())
        };
        self.meta.read_known(repos).await
    }

    /// The programs of this machine that have files of these repositories open or mapped.
    pub async fn programs_in(&self, repos: &[InodeId]) -> Result<Vec<(InodeId, Program)>> {
        let mount = self.paths.mount.clone();
        let holders = blocking::run(move || Ok(holders(&mount))).await?;
        let find = |view: &dyn MetaView| {
            let mut places = self.places(view);
            let mut found = Vec::new();
            for (program, files) in &holders {
                let used: BTreeSet<_> =
                    files.iter().filter_map(|file| places.repo_of(view.directory_of(*file).ok()?)).collect();
                found.extend(
                    used.into_iter().filter(|dir| repos.contains(dir)).map(|dir| (dir, program.clone())),
                );
            }
            found.truncate(HOLDERS_MAX);
            Ok(found)
        };
        self.meta.read_known(find).await
    }

    /// The bytes of these files in local copies. Files with the same content share one.
    async fn copied_bytes(&self, files: &[InodeId]) -> Result<u64> {
        let read = |view: &dyn MetaView| {
            let mut sizes = BTreeMap::new();
            for file in files {
                match view.content(*file) {
                    Ok((attr, content)) => _ = sizes.insert(LocalKey::of(&attr, &content), attr.size),
                    Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => {}
                    Err(e) => return Err(e),
                }
            }
            Ok(sizes)
        };
        let sizes = self.meta.read_known(read).await?;
        Ok(sizes.into_iter().map(|(key, size)| self.store.copy_store().bytes_of(key, size)).sum())
    }

    /// `below` are the files of a directory, and empty for a file.
    pub async fn file_use(&self, ino: InodeId, below: &[InodeId]) -> Result<FileUse> {
        let (opens, unsaved) = self.mount.files().map(|files| files.in_use(ino)).unwrap_or_default();
        let files = if below.is_empty() { std::slice::from_ref(&ino) } else { below };
        let hot_bytes = self.copied_bytes(files).await.unwrap_or(0);
        let mount = self.paths.mount.clone();
        let programs = match opens {
            0 => Vec::new(),
            _ => blocking::run(move || Ok(programs(&mount, ino))).await?,
        };
        Ok(FileUse {
            opens: opens as u64,
            unsaved,
            hot_bytes,
            scrubbed: self.store.scrubbed().map_or(0, |scrub| scrub.ended),
            programs,
        })
    }
}

/// Device and inode of an open file.
type Identity = (u32, u32, u64);

/// Does not ask the file system, which may not respond.
fn identity(path: &Path) -> Option<Identity> {
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
    Some((found.stx_dev_major, found.stx_dev_minor, found.stx_ino))
}

fn mapped_in(mount: &Path) -> BTreeSet<InodeId> {
    let Some((major, minor, _)) = identity(mount) else { return BTreeSet::new() };
    let all = processes().flat_map(|(_, dir)| mappings(&dir));
    all.filter(|file| (file.0, file.1) == (major, minor)).map(|file| InodeId(file.2)).collect()
}

fn programs(mount: &Path, ino: InodeId) -> Vec<Program> {
    let Some((major, minor, _)) = identity(mount) else { return Vec::new() };
    let wanted = (major, minor, ino.0);
    processes()
        .filter(|(_, dir)| has_open(dir, wanted) || mappings(dir).contains(&wanted))
        .filter_map(|(pid, dir)| program(pid, &dir))
        .take(PROGRAMS_MAX)
        .collect()
}

fn program(pid: u32, dir: &Path) -> Option<Program> {
    let name = String::from_utf8_lossy(&std::fs::read(dir.join("comm")).ok()?).trim_end().to_owned();
    Some(Program { pid, uid: std::fs::metadata(dir).ok()?.uid(), name })
}

/// What a process has open or mapped on the device of the mount.
fn files_of(process: &Path, (major, minor, _): Identity) -> impl Iterator<Item = InodeId> {
    let files = descriptors(process).filter_map(|fd| identity(&fd)).chain(mappings(process));
    files.filter(move |file| (file.0, file.1) == (major, minor)).map(|file| InodeId(file.2))
}

/// The programs that use files of the mount, with these.
fn holders(mount: &Path) -> Vec<(Program, BTreeSet<InodeId>)> {
    let Some(mount) = identity(mount) else { return Vec::new() };
    let holder = |(pid, dir): (u32, PathBuf)| {
        let files = Some(files_of(&dir, mount).collect::<BTreeSet<_>>()).filter(|files| !files.is_empty())?;
        Some((program(pid, &dir)?, files))
    };
    processes().filter_map(holder).collect()
}

fn only_of(mount: &Path, process: ClientProcess) -> BTreeSet<InodeId> {
    let Some(mount) = identity(mount) else { return BTreeSet::new() };
    let socket = match process {
        ClientProcess::Id(_) => None,
        ClientProcess::Socket { inode, .. } => Some(PathBuf::from(format!("socket:[{inode}]"))),
    };
    let [mut own, mut others] = [BTreeSet::new(), BTreeSet::new()];
    for (pid, dir) in processes() {
        let is_it = matches!(process, ClientProcess::Id(id) if id == pid)
            || socket.is_some() && descriptors(&dir).any(|fd| fd.read_link().ok() == socket);
        if is_it { &mut own } else { &mut others }.extend(files_of(&dir, mount));
    }
    &own - &others
}

fn has_open(process: &Path, wanted: Identity) -> bool {
    descriptors(process).any(|fd| identity(&fd) == Some(wanted))
}

fn mappings(process: &Path) -> Vec<Identity> {
    let maps = std::fs::read(process.join("maps")).unwrap_or_default();
    String::from_utf8_lossy(&maps).lines().filter_map(mapped).collect()
}

/// Parses a line such as `7f00-7f01 r--p 00000000 00:2f 1234   /hf/file`.
fn mapped(line: &str) -> Option<Identity> {
    let mut fields = line.split_ascii_whitespace().skip(3);
    let (major, minor) = fields.next()?.split_once(':')?;
    let device = |hex| u32::from_str_radix(hex, 16).ok();
    Some((device(major)?, device(minor)?, fields.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_and_mapped_files_are_found() {
        let line = "7f5e4c000000-7f5e4c021000 r--p 00001000 00:2f 1234    /hf/hub/a b";
        assert_eq!(mapped(line), Some((0, 0x2f, 1234)));
        assert_eq!(mapped("7ffd1000-7ffd2000 rw-p 00000000 00:00 0   [stack]"), Some((0, 0, 0)));
        assert_eq!(mapped(""), None);
        let temporary = tempfile::tempdir().unwrap();
        let file = temporary.path().join("file");
        let open = std::fs::File::create(&file).unwrap();
        let (_, _, ino) = identity(&file).unwrap();
        let users = || programs(&std::env::temp_dir(), InodeId(ino));
        assert!(users().iter().any(|program| program.pid == std::process::id()));
        drop(open);
        assert!(users().is_empty());
    }
}
