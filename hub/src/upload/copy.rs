//! Copies of large files from one repository to another. Both then refer to the same data, which is not read again.

use super::Push;
use super::repos::repo_id;
use crate::cache::cluster::Repo;
use crate::http::refusal::Refusal;
use crate::layout::repo_id::{RepoId, is_hex};
use futures::future::try_join_all;
use hfcache_base::meta::Attr;
use serde::Deserialize;
use serde_json::{Value, json};

/// Files that are copied at the same time, because each one waits for other nodes a few times.
const AT_ONCE: usize = 64;
/// Bytes to read at once if the data cannot be shared.
const PIECE: u64 = 512 << 10;

#[derive(Deserialize)]
pub(crate) struct Duplication {
    target: Target,
    files: Vec<Original>,
}

#[derive(Deserialize)]
struct Target {
    #[serde(rename = "type")]
    kind: String,
    name: String,
}

#[derive(Deserialize)]
struct Original {
    sha256: String,
}

impl Push<'_> {
    /// Gives another repository the content of large files. It gets them with a later commit.
    pub(super) async fn duplicate(&self, id: &RepoId, asked: &Duplication) -> Result<Value, Refusal> {
        let from = self.existing(id).await?;
        let to = self.writable(&repo_id(Some(&asked.target.kind), &asked.target.name)?).await?;
        let held = to.blobs().await?;
        let blobs = self.store.repo_dir(&to.id, &["blobs"]).await?;
        let wanted = asked.files.iter().map(|file| file.sha256.as_str());
        let missing: Vec<&str> = wanted.filter(|sha256| !held.contains_key(*sha256)).collect();
        let mut failed = Vec::new();
        for some in missing.chunks(AT_ONCE) {
            let copies = some.iter().map(|sha256| self.copy(&from, sha256, &blobs));
            for (sha256, is_copied) in some.iter().zip(try_join_all(copies).await?) {
                if !is_copied {
                    let why = format!("not in this cluster; first run `hfcache pull {}`", from.id);
                    failed.push(json!({ "sha256": sha256, "error": why }));
                }
            }
        }
        Ok(json!({ "failed": failed }))
    }

    /// Returns whether the repository has this content.
    async fn copy(&self, from: &Repo<'_>, sha256: &str, to: &Attr) -> Result<bool, Refusal> {
        let found = if is_hex(sha256, 64) { from.blob_named(sha256).await? } else { None };
        let Some(blob) = found else { return Ok(false) };
        let (content, size) = (self.store.read(&blob.attr).await?, blob.attr.size);
        let mut draft = self.store.draft(to, sha256).await?;
        draft.share(&content, 0..size).await?;
        while draft.len() < size {
            let piece = content.read_exact(draft.len(), PIECE.min(size - draft.len())).await?;
            draft.append(&piece).await?;
        }
        draft.publish().await?;
        Ok(true)
    }
}
