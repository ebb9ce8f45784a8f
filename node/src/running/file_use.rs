//! Finds out which files of the mount are in use, on this node and on others.

use super::RunningNode;
use super::activity::Places;
use super::call::{Question, ask_for};
use crate::mount::programs::{self, Program};
use async_trait::async_trait;
use futures::future::{join_all, try_join_all};
use hfcache_base::meta::Session;
use hfcache_base::seam::roll_call::{SILENCE_MAX, answer_of};
use hfcache_base::seam::{Clock, LocalKey, Meta, MetaView, Net};
use hfcache_base::{Error, InodeId, Kind, NodeId, Result, blocking};
use hfcache_cache::{ClientProcess, Programs};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for the reply of another node.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// Most programs that a node names for a set of repositories.
const HOLDERS_MAX: usize = 1_000;

/// How one node uses a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileUse {
    /// How often it is open, also by the Hub endpoint and in containers.
    pub opens: u64,
    /// Whether the file has changes that other nodes cannot see yet.
    pub unsaved: bool,
    /// Bytes of it on the local disk, for fast reads.
    pub hot_bytes: u64,
    /// When this node last finished to check its data, in nanoseconds since 1970; 0 for never.
    pub scrubbed: i64,
    /// Programs of this machine that have it open or mapped.
    pub programs: Vec<Program>,
}

/// Asks another node how it uses a file.
pub async fn ask(net: &dyn Net, node: NodeId, ino: InodeId, below: &[InodeId]) -> Result<FileUse> {
    ask_for(net, node, &Question::FileUse { ino, below: below.to_vec() }, REPLY_TIMEOUT).await
}

/// The directories of the repositories in which a program has a file open, on any node that responds in time.
pub async fn open_repos(node: &RunningNode) -> Result<BTreeSet<InodeId>> {
    let sessions = node.meta.read_known(|view| view.sessions()).await?;
    let mut others: BTreeSet<NodeId> = sessions.iter().map(|session| session.node).collect();
    others.remove(&node.net.me());
    let question = Question::OpenRepos;
    let ask = |other| ask_for::<BTreeSet<InodeId>>(node.net.as_ref(), other, &question, REPLY_TIMEOUT);
    let mut open = node.open_repos_here().await?;
    for answer in join_all(others.into_iter().map(ask)).await {
        open.extend(answer.unwrap_or_default());
    }
    Ok(open)
}

/// Tells the cache what the programs of this machine, and those of other nodes, have open.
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

    /// The open files of a repository on the node of a session. Empty if the session ends instead of answering.
    async fn open_on(&self, session: &Session, repo: InodeId) -> Result<BTreeSet<InodeId>> {
        let question = Question::OpenFilesIn(repo);
        let ask = |node| ask_for(self.net.as_ref(), node, &question, SILENCE_MAX);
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
        blocking::run(move || Ok(programs::mapped_files(&mount))).await
    }

    async fn files_only_of(&self, process: ClientProcess) -> Result<BTreeSet<InodeId>> {
        let mount = self.mount.clone();
        blocking::run(move || Ok(programs::files_only_of(&mount, process))).await
    }

    async fn token_of(&self, thread: u32) -> Option<String> {
        blocking::run(move || Ok(crate::mount::token::token_of(thread))).await.ok()?
    }

    async fn token_of_git(&self, process: ClientProcess) -> Option<String> {
        blocking::run(move || Ok(crate::mount::loaders::token_of_git(process))).await.ok()?
    }

    async fn process_of(&self, thread: u32) -> Option<hfcache_cache::Process> {
        blocking::run(move || Ok(crate::mount::clients::process_of(thread))).await.ok()?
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
    /// The open or mapped files of a repository. Waits for the mount, because a node that starts may continue the open
    /// files of its last process.
    pub(crate) async fn open_files_in(&self, repo: InodeId) -> Result<BTreeSet<InodeId>> {
        self.hub.wait().await;
        self.cache()?.open_files_in(repo).await
    }

    /// The directories of the repositories with open or mapped files on this node.
    pub(crate) async fn open_repos_here(&self) -> Result<BTreeSet<InodeId>> {
        let mut open = NodePrograms::of(self).mapped_files().await?;
        if let Some(files) = self.mount.files() {
            open.extend(files.open_files());
        }
        self.meta.read_known(|view| Ok(repos_of(&open, view, &mut self.places(view)))).await
    }

    /// The programs of this machine that have files of these repositories open or mapped, also in the mirror.
    pub async fn programs_in(&self, repos: &[InodeId]) -> Result<Vec<(InodeId, Program)>> {
        let mount = self.paths.mount.clone();
        let holders = blocking::run(move || Ok(programs::with_their_files(&mount))).await?;
        let find = |view: &dyn MetaView| {
            let mut places = self.places(view);
            let mut found = Vec::new();
            for (program, files) in &holders {
                let mut used = repos_of(files, view, &mut places);
                used.extend(files.iter().filter_map(|file| places.repo_of_mirrored(*file)));
                for repo in used {
                    if repos.contains(&repo) {
                        found.push((repo, program.clone()));
                    }
                }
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

    /// How this node uses a file or directory. `below` are the files of a directory, and empty for a file.
    pub async fn file_use(&self, ino: InodeId, below: &[InodeId]) -> Result<FileUse> {
        let (opens, unsaved) = self.mount.files().map(|files| files.in_use(ino)).unwrap_or_default();
        let files = if below.is_empty() { std::slice::from_ref(&ino) } else { below };
        let mut programs = Vec::new();
        if opens > 0 {
            let mount = self.paths.mount.clone();
            programs = blocking::run(move || Ok(programs::using(&mount, ino))).await?;
        }
        Ok(FileUse {
            opens: opens as u64,
            unsaved,
            hot_bytes: self.copied_bytes(files).await.unwrap_or(0),
            scrubbed: self.store.scrubbed().map_or(0, |scrub| scrub.ended),
            programs,
        })
    }
}

/// The directories of the repositories that have these files.
fn repos_of(files: &BTreeSet<InodeId>, view: &dyn MetaView, places: &mut Places<'_>) -> BTreeSet<InodeId> {
    let directories = files.iter().filter_map(|file| view.directory_of(*file).ok());
    directories.filter_map(|directory| places.repo_of(directory)).collect()
}
