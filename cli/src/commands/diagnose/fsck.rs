//! `hfcache fsck`: compares the namespace with the stored data, and names the files that cannot be read.

use crate::commands::prelude::*;
use crate::commands::terminal::{chunks_bar, show_chunks};
use hfcache_node::handlers::chunks_done::ChunksDone;
use hfcache_node::handlers::diagnose::fsck::{Fsck, UnreadableFile};
use hfcache_node::units::list;
use hfcache_storage::Findings;
use serde_json::Value;
use std::collections::BTreeSet;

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
        let bar = chunks_bar("checking")?;
        let mut files: Vec<UnreadableFile> = Vec::new();
        let reply = self.client.ask_json(Fsck {}, |progress: Value| {
            if let Ok(mut some) = parse::<Vec<_>>(progress.clone()) {
                files.append(&mut some);
            } else if let Ok(now) = parse::<ChunksDone>(progress) {
                show_chunks(&now, &bar);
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
        if found.unreadable_chunks > 0 && found.unheard.is_empty() {
            lines.push(
                "Some data in the trash is lost. `hfcache trash empty` ends the warning about it.".into(),
            );
        }
    } else {
        lines.push(format!("{} cannot be read.", count(files.len() as u64, "file", "files")));
        let repos: BTreeSet<&String> = files.iter().filter_map(|file| file.repo.as_ref()).collect();
        if !repos.is_empty() {
            lines.push(format!("Damaged repositories: {}.", escape(&list(repos))));
        }
    }
    if !found.unheard.is_empty() {
        let nodes = list(&found.unheard);
        lines.push(if files.is_empty() {
            format!("Unreachable: {nodes}.")
        } else {
            format!("Unreachable: {nodes}. Start these nodes first: they may have the missing data.")
        });
    } else if !files.is_empty() {
        lines.push(
            "All nodes are reachable, so the data is lost, unless `hfcache status` names a disk that can be mounted again. In repositories, \
             these files count as missing now: a gateway downloads them again, and an import or a backup brings back the rest."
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
    join_lines(lines)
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
        assert!(lost.contains("downloads them again"), "{lost}");
        let away = describe(&Findings { unheard: vec![NodeId(3)], ..fine }, &[file]);
        assert!(away.contains("Unreachable: n3. Start") && !away.contains("lost"), "{away}");
    }
}
