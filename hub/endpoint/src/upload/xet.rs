//! Large files in parts, as all current clients send them: first xorbs with the content, then a shard that
//! tells how to join their chunks to files.

use super::Push;
use super::UNNAMED_FILE;
use super::body::{BodyLimit, Sent, invalid};
use super::xorbs::{PIECE, Sender, Xorbs};
use hfcache_base::meta::{Attr, Subject, Usage};
use hfcache_base::{InodeId, Kind};
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::response::ApiResult;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::xet::shard::{ShardFile, parse};
use hfcache_layout::xet::xorb::Unpacker;
use hyper::StatusCode;
use serde_json::{Value, json};
use std::collections::HashSet;

/// Clients have the same limit for a shard.
const SHARD: BodyLimit =
    BodyLimit { len_max: 64 << 20, memory_min: 20 << 20, memory_per_byte: 4, memory_max: 192 << 20 };
const XORB: BodyLimit = BodyLimit::streamed(128 << 20, 6 << 20);
/// Bytes to unpack at once. They can become 255 times as many.
const PACKED_PIECE: usize = 4 << 10;

impl Push<'_> {
    pub(super) async fn xet_token(&self, id: &RepoId) -> ApiResult {
        Ok(self.pass(&self.writable(id).await?).await?.for_xet(self.head))
    }

    pub(super) async fn receive_xorb(
        &self,
        repo: &RepoId,
        day: u64,
        hash: &str,
        sent: &mut Sent<'_>,
    ) -> Result<Value, ApiError> {
        let xorbs = self.unfinished(repo, day).await?;
        let mut unpacked = 0;
        let stored = self.store_xorb(repo, &xorbs, hash, sent, &mut unpacked).await;
        if let (Err(error), Some(space)) = (&stored, self.space)
            && error.is_full()
        {
            // A file with the size of an earlier one has no reservation. The client's next attempt makes one.
            sent.skip().await;
            if let Err(refusal) = space.announce_upload(self.uid(), repo, unpacked.max(sent.received())).await
                && refusal.kind() == Kind::NoSpace
            {
                let sender = Sender::new(&self.store, self.uid());
                let (names, _) = sender.xorbs(&xorbs).await?;
                sender.give_up(repo, &xorbs, &names).await?;
                return Err(does_not_fit(refusal.to_string()));
            }
        }
        stored
    }

    /// Adds the bytes that it tries to write to `unpacked`. They can be far more than those that were sent.
    async fn store_xorb(
        &self,
        repo: &RepoId,
        xorbs: &Attr,
        hash: &str,
        sent: &mut Sent<'_>,
        unpacked: &mut u64,
    ) -> Result<Value, ApiError> {
        if self.adopt_xorb(xorbs, hash).await? {
            sent.skip().await;
            return Ok(json!({ "was_inserted": false }));
        }
        self.limit_xorbs(repo, xorbs).await?;
        sent.begin(&XORB).await?;
        let mut draft = self.store.draft(xorbs, hash).await?;
        self.mark_xorb(draft.content().ino()).await?;
        let mut unpacker = Unpacker::default();
        let mut content = Vec::new();
        while let Some(piece) = sent.next().await? {
            for packed in piece.chunks(PACKED_PIECE) {
                unpacker.push(packed, &mut content).map_err(invalid)?;
                if content.len() as u64 >= PIECE {
                    *unpacked += content.len() as u64;
                    draft.append(&content).await?;
                    content.clear();
                }
            }
        }
        let (found, chunks) = unpacker.finish().map_err(invalid)?;
        if found != hash {
            return Err(invalid("the xorb was damaged on its way: it has another hash"));
        }
        if self.adopt_xorb(xorbs, hash).await? {
            // Somebody else was faster. Replacing their file would lose their mark.
            return Ok(json!({ "was_inserted": false }));
        }
        content.extend(chunks.to_bytes());
        *unpacked += content.len() as u64;
        draft.append(&content).await?;
        draft.publish().await?;
        Ok(json!({ "was_inserted": true }))
    }

    /// Whether a xorb is stored. It then counts as sent by this user, too.
    async fn adopt_xorb(&self, dir: &Attr, hash: &str) -> Result<bool, ApiError> {
        let Some(xorb) = self.store.find_in(dir, hash).await? else { return Ok(false) };
        Ok(if_found(self.mark_xorb(xorb.ino).await)?.is_some())
    }

    async fn mark_xorb(&self, xorb: InodeId) -> hfcache_base::Result<()> {
        if !self.policy.releases_xorbs() {
            return Ok(());
        }
        Sender::new(&self.store, self.uid()).mark(xorb).await
    }

    /// Stores the files of a shard. They can then be committed.
    pub(super) async fn receive_shard(
        &self,
        repo: &RepoId,
        day: u64,
        sent: &mut Sent<'_>,
    ) -> Result<Value, ApiError> {
        let files = parse(&sent.read_all(&SHARD).await?);
        let files = files.ok_or_else(|| invalid("the shard is damaged or of an unknown version"))?;
        let store = self.paying(repo).await;
        let mut xorbs = Xorbs::new(&store, repo, self.unfinished(repo, day).await?);
        let mut joined = join_all(&store, repo, &mut xorbs, &files).await;
        if let (Err(error), Some(space)) = (&joined, self.space)
            && error.is_full()
        {
            joined = match space.reserve_copy(None, repo).await {
                Ok(_room) => join_all(&store, repo, &mut xorbs, &files).await,
                Err(error) if error.kind() == Kind::NoSpace => Err(does_not_fit(format!(
                    "{error}. With Xet, an upload counts twice until its parts are joined; \
                     HF_HUB_DISABLE_XET=1 avoids that"
                ))),
                Err(_) => joined,
            };
        }
        if self.policy.releases_xorbs() {
            let released = match &joined {
                Ok(()) => xorbs.release().await,
                // The client tries again.
                Err(api_error) if api_error.status.is_server_error() => Ok(()),
                Err(_) => xorbs.discard(self.uid()).await,
            };
            if let Err(error) = released {
                tracing::debug!(%repo, %error, "remove the parts of an upload");
            }
        }
        joined.map(|()| json!({ "result": 1 }))
    }

    /// Xorbs count for nobody, so what a user has sent to a repository may not be more than all that they may
    /// have.
    async fn limit_xorbs(&self, repo: &RepoId, dir: &Attr) -> Result<(), ApiError> {
        let store = self.paying(repo).await;
        let limit = store.billing().payer_limit().await?;
        if limit == u64::MAX {
            return Ok(());
        }
        if store.files.quota(Subject::Tree(dir.ino)).await?.used.bytes <= limit {
            // The xorbs of all users fit, so there is no need to look at each.
            return Ok(());
        }
        let sender = Sender::new(&store, self.uid());
        let (names, sent) = sender.xorbs(dir).await?;
        if sent > limit {
            sender.give_up(repo, dir, &names).await?;
            store.billing().require_quota(repo, Usage::of_bytes(sent)).await?;
        }
        Ok(())
    }
}

/// A final refusal. After status 507, `hf_xet` would try again for minutes.
fn does_not_fit(reason: String) -> ApiError {
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, reason)
}

/// Stores nothing unless all new files fit into the user's quota.
async fn join_all(
    store: &Store,
    repo: &RepoId,
    xorbs: &mut Xorbs<'_>,
    files: &[ShardFile],
) -> Result<(), ApiError> {
    let mut new = Vec::new();
    let mut hashes = HashSet::new();
    let mut growth = Usage::default();
    for file in files {
        if let Some(sha256) = &file.sha256
            && (!hashes.insert(sha256) || store.repo(repo).blob(sha256).await?.is_some())
        {
            // The file is stored, so it does not matter if its parts are gone.
            let _gone = xorbs.record_blob(file, sha256).await;
            continue;
        }
        growth.bytes += xorbs.size_of(file).await?;
        growth.inodes += 1;
        new.push(file);
    }
    store.billing().require_quota(repo, growth).await?;
    for file in new {
        let (draft, sha256) = xorbs.join(file).await?;
        if file.sha256.as_ref().is_some_and(|wanted| *wanted != sha256) {
            return Err(invalid("the parts of a file do not have its sha256; upload it again"));
        }
        store
            .blobs()
            .keep_blob(draft, &store.access_policy().await?.let_in(repo, UNNAMED_FILE, &sha256)?)
            .await?;
        xorbs.record_blob(file, &sha256).await?;
    }
    Ok(())
}
