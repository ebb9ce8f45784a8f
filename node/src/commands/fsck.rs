//! `hfcache fsck`: compares the namespace with the stored data, and names the files that cannot be read.

use crate::admin::client::{Client, parse};
use crate::admin::{AdminRequest, Progress, QUORUM_DEADLINE};
use crate::commands::chunks_done::ChunksDone;
use crate::running::RunningNode;
use crate::terminal::{escape, print, print_json};
use crate::units::{bytes, count, list};
use clap::Args;
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::seam::Meta;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_hub::RepoId;
use hfcache_storage::fsck::{Findings, fsck};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Files per line sent to the command.
const LINE: usize = 128;

#[derive(Debug, Args)]
#[command(
    after_help = "Compares lists of what nodes have, in both directions: files whose data is missing, and data that no file needs. That takes \
    seconds and reads no data. The exit status is 1 if there are files that cannot be read.\n\n\
    To find damage that nobody has noticed yet, `hfcache scrub start` reads everything that is stored. `hfcache verify` compares \
    downloaded files with their hashes, and can remove damaged ones. Missing redundancy is rebuilt automatically.\n\n\
    EXAMPLES:\n  \
    hfcache fsck\n  \
    hfcache fsck --quiet > damaged-files"
)]
pub struct FsckCommand {
    /// Only print the paths of files that cannot be read
    #[arg(long, short, conflicts_with = "json")]
    quiet: bool,
    #[command(flatten)]
    client: Client,
}

impl FsckCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        let bar = ChunksDone::bar("checking")?;
        let mut files: Vec<UnreadableFile> = Vec::new();
        let reply = self.client.ask_json(Fsck {}, |progress: Value| {
            if let Ok(mut some) = parse::<Vec<_>>(progress.clone()) {
                files.append(&mut some);
            } else if let Ok(now) = parse::<ChunksDone>(progress) {
                now.show(&bar);
            }
        });
        bar.finish_and_clear();
        let mut reply = reply?;
        let status = u8::from(!files.is_empty());
        if self.client.json {
            reply["files"] = serde_json::to_value(files)?;
            print_json(&reply)?;
            return Ok(status);
        }
        for UnreadableFile { path, size, .. } in &files {
            let path = escape(path);
            print(if self.quiet { path } else { format!("unreadable  {:>10}  {path}", bytes(*size)) })?;
        }
        if !self.quiet {
            print(describe(&parse(reply)?, &files))?;
        }
        Ok(status)
    }
}

fn describe(found: &Findings, files: &[UnreadableFile]) -> String {
    let mut lines = vec![format!("Checked {}.", count(found.chunks, "chunk", "chunks"))];
    if files.is_empty() {
        lines.push("All files can be read.".into());
    } else {
        lines.push(format!("{} cannot be read.", count(files.len() as u64, "file", "files")));
        let repos: BTreeSet<&String> = files.iter().filter_map(|file| file.repo.as_ref()).collect();
        if !repos.is_empty() {
            lines.push(format!("Damaged repositories: {}.", escape(&list(repos))));
        }
    }
    if !found.unheard.is_empty() {
        let nodes = list(&found.unheard);
        lines.push(match files.is_empty() {
            true => format!("Unreachable: {nodes}."),
            false => {
                format!("Unreachable: {nodes}. Start these nodes first: they may have the missing data.")
            }
        });
    } else if !files.is_empty() {
        lines.push(
            "All nodes are reachable, so the data is lost, unless `hfcache status` names a disk that can be mounted again. Otherwise, \
             delete these files, and download them again."
                .into(),
        );
    }
    if found.incomplete_chunks > 0 {
        let chunks = count(found.incomplete_chunks, "chunk has", "chunks have");
        lines.push(format!("{chunks} less redundancy than intended. `hfcache status` says why."));
    }
    if found.unused_shards > 0 {
        let shards = count(found.unused_shards, "shard belongs", "shards belong");
        lines.push(format!("{shards} to no file. The nodes delete them automatically."));
    }
    lines.join("\n")
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreadableFile {
    path: String,
    size: u64,
    /// The repository that it belongs to.
    repo: Option<String>,
}

/// Checks everything. Sends lists of unreadable files as progress.
#[derive(Serialize, Deserialize)]
pub struct Fsck {}

impl AdminRequest for Fsck {
    const OP: &str = "fsck";
    type Reply = Findings;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Findings> {
        node.meta.catch_up(QUORUM_DEADLINE).await.map_err(|e| e.context("check the files"))?;
        let total = node.meta.read_stale().totals()?.chunks;
        let tell = |chunks| progress.try_send(ChunksDone { chunks, total });
        let (map, view) = (node.meta.map(), || node.meta.read_stale());
        let (findings, files) = progress.during(fsck(node.net.as_ref(), &map, &view, &tell)).await?;
        for (directory, files) in by_directory(node.meta.as_ref(), files)? {
            for some in name(node, directory, &files)?.chunks(LINE) {
                progress.send(some).await;
            }
        }
        Ok(findings)
    }
}

/// Groups files by the directory that they are in.
fn by_directory(meta: &dyn Meta, files: Vec<InodeId>) -> Result<BTreeMap<InodeId, BTreeSet<InodeId>>> {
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
    let (mut after, mut named) = (0, Vec::new());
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

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::NodeId;

    #[test]
    fn the_result_says_what_to_do() {
        let fine = Findings { chunks: 9, ..Findings::default() };
        assert_eq!(describe(&fine, &[]), "Checked 9 chunks.\nAll files can be read.");
        let file = UnreadableFile { path: "/hf/hub/x".into(), size: 3, repo: Some("org/name".into()) };
        let lost = describe(&fine, &[file.clone(), file.clone()]);
        assert!(lost.contains("2 files cannot be read.\nDamaged repositories: org/name.\n"), "{lost}");
        assert!(lost.contains("download them again"), "{lost}");
        let away = describe(&Findings { unheard: vec![NodeId(3)], ..fine }, &[file]);
        assert!(away.contains("Unreachable: n3. Start") && !away.contains("lost"), "{away}");
    }
}
