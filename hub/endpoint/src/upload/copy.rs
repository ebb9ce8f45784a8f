//! Copies of large files from one repository to another. Both then refer to the same data, which is not read
//! again.

use super::repos::repo_id;
use super::{Push, UNNAMED_FILE};
use futures::future::try_join_all;
use hfcache_cache::access::policy::AccessPolicy;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_gateway::http::error::ApiError;
use hfcache_layout::repo_id::RepoId;
use serde::Deserialize;
use serde_json::{Value, json};

/// Files that are copied at the same time, because each one waits for other nodes a few times.
const CONCURRENCY: usize = 64;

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
    pub(super) async fn duplicate(&self, id: &RepoId, asked: &Duplication) -> Result<Value, ApiError> {
        let from = self.existing(id).await?;
        let to = self.writable(&repo_id(Some(&asked.target.kind), &asked.target.name)?).await?;
        let mut missing: Vec<_> = asked.files.iter().map(|file| file.sha256.as_str()).collect();
        let held = to.blobs_among(&missing).await?;
        missing.retain(|sha256| !held.contains_key(*sha256));
        let access_policy = self.access_policy(&to.id).await?;
        for sha256 in &missing {
            access_policy.let_out(&from.id, UNNAMED_FILE, sha256)?;
        }
        let mut failed = Vec::new();
        for some in missing.chunks(CONCURRENCY) {
            let copies = some.iter().map(|sha256| self.copy(&access_policy, &from, sha256, &to.id));
            for (sha256, is_copied) in some.iter().zip(try_join_all(copies).await?) {
                if !is_copied {
                    let reason = format!("not in this cluster; first run `hfcache pull {}`", from.id);
                    failed.push(json!({ "sha256": sha256, "error": reason }));
                }
            }
        }
        Ok(json!({ "failed": failed }))
    }

    /// Returns whether the repository has this content.
    async fn copy(
        &self,
        access_policy: &AccessPolicy,
        from: &ExistingRepo,
        sha256: &str,
        to: &RepoId,
    ) -> Result<bool, ApiError> {
        let Some(blob) = from.blob_named(sha256).await? else { return Ok(false) };
        if !self.store.files.has_hash(&blob, sha256).await? {
            return Ok(false);
        }
        let content = from.store.open(&blob, access_policy.let_out(&from.id, UNNAMED_FILE, sha256)?).await?;
        let copy = self.store.copy(&content, blob.size, to, sha256).await?;
        self.store.files.require_unchanged(&blob).await?;
        self.paying(to)
            .await
            .blobs()
            .publish_blob(copy, &access_policy.let_in(to, UNNAMED_FILE, sha256)?)
            .await?;
        Ok(true)
    }
}
