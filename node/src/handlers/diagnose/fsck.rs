//! Compares the namespace with the stored data, and names the files that cannot be read.

use crate::handlers::chunks_done::ChunksDone;
use crate::handlers::prelude::*;
use hfcache_base::InodeId;
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::seam::Meta;
use hfcache_gateway::LostFiles;
use hfcache_layout::RepoId;
use hfcache_storage::{Findings, fsck};
use std::collections::{BTreeMap, BTreeSet};

/// Files per line sent to the command.
const LINE: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreadableFile {
    pub path: String,
    pub size: u64,
    /// The repository that it belongs to.
    pub repo: Option<String>,
}

/// Checks everything. Sends lists of unreadable files as progress.
#[derive(Serialize, Deserialize)]
pub struct Fsck {}

impl AdminRequest for Fsck {
    const OP: &str = "fsck";
    type Reply = Findings;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Findings> {
        node.meta.catch_up(QUORUM_TIMEOUT).await.map_err(|e| e.context("check the files"))?;
        let total = node.meta.read_stale().totals()?.chunks;
        let tell = |chunks| progress.try_send(ChunksDone { chunks, total });
        let map = node.meta.map();
        let view = || node.meta.read_stale();
        let (findings, files) = progress.during(fsck(node.net.as_ref(), &map, &view, &tell)).await?;
        for (directory, files) in by_directory(node.meta.as_ref(), &files)? {
            for some in name(node, directory, &files)?.chunks(LINE) {
                progress.send(some).await;
            }
        }
        if findings.unheard.is_empty()
            && node.may_change_cache()
            && let Ok(loader) = node.loader()
            && let Err(error) = progress.during(LostFiles::new(loader).set(&files)).await
        {
            tracing::warn!(%error, "let lost files count as missing");
        }
        Ok(findings)
    }
}

/// Groups files by the directory that they are in.
fn by_directory(meta: &dyn Meta, files: &[InodeId]) -> Result<BTreeMap<InodeId, BTreeSet<InodeId>>> {
    let mut directories: BTreeMap<InodeId, BTreeSet<InodeId>> = BTreeMap::new();
    for some in files.chunks(READDIR_PAGE) {
        let view = meta.read_stale();
        for file in some {
            match view.directory_of(*file) {
                Ok(directory) => drop(directories.entry(directory).or_default().insert(*file)),
                // Just deleted.
                Err(e) if e.kind() == Kind::NotFound => {}
                Err(e) => return Err(e),
            }
        }
    }
    Ok(directories)
}

/// Finds the names of files in a directory. Those that are only in the trash have none.
fn name(node: &RunningNode, directory: InodeId, files: &BTreeSet<InodeId>) -> Result<Vec<UnreadableFile>> {
    let path = match node.meta.read_stale().path(directory) {
        Err(e) if e.kind() == Kind::NotFound => return Ok(Vec::new()),
        path => path?,
    };
    let repo = path.split(|b| *b == b'/').find_map(RepoId::from_directory).map(|repo| repo.to_string());
    let mut after = 0;
    let mut named = Vec::new();
    loop {
        let rows = node.meta.read_stale().readdir(directory, after, READDIR_PAGE)?;
        let Some(last) = rows.last() else { return Ok(named) };
        after = last.cookie;
        for row in rows.iter().filter(|row| files.contains(&row.attr.ino)) {
            let path = node.paths.describe(&[path.as_slice(), &row.name].join(&b'/'));
            named.push(UnreadableFile { path, size: row.attr.size, repo: repo.clone() });
        }
    }
}
