//! Large files as a whole: clients send them to an address of their own.

use super::Push;
use super::UNNAMED_FILE;
use super::body::{BodyLimit, Sent, invalid};
use super::route::Part;
use aws_lc_rs::digest::{Context, SHA256};
use hfcache_base::meta::{Attr, Usage};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_gateway::http::connection::endpoint;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::route::PATHS_MAX;
use hfcache_gateway::http::signed_url::{TransferPurpose, TransferToken, today, token_of};
use hfcache_layout::etag::hex;
use hfcache_layout::paths::UNFINISHED;
use hfcache_layout::repo_id::{RepoId, is_hex};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The limit for the content of a file. Only quotas limit its size.
const FILE: BodyLimit = BodyLimit::streamed(usize::MAX, 512 << 10);
/// A file of up to this size is stored with one command.
const IN_MEMORY_MAX: usize = 256 << 10;

#[derive(Deserialize)]
pub(crate) struct Batch {
    pub(crate) operation: String,
    #[serde(default)]
    transfers: Vec<String>,
    pub(crate) objects: Vec<Object>,
}

#[derive(Deserialize)]
pub(crate) struct Object {
    pub(crate) oid: String,
    pub(crate) size: u64,
}

impl Push<'_> {
    /// Tells where to send files, and which of them are already here.
    pub(super) async fn lfs_batch(&self, id: &RepoId, batch: &Batch) -> Result<Value, ApiError> {
        if batch.operation != "upload" {
            return Err(ApiError::new(
                StatusCode::NOT_IMPLEMENTED,
                "only git-lfs can ask for downloads here; other programs get a file by its path",
            ));
        }
        if batch.objects.len() > PATHS_MAX {
            return Err(ApiError::too_large(PATHS_MAX, "files"));
        }
        let repo = self.writable(id).await?;
        let blobs = repo
            .blobs_among(&batch.objects.iter().map(|object| object.oid.as_str()).collect::<Vec<_>>())
            .await?;
        let mut new: BTreeMap<&str, u64> =
            batch.objects.iter().map(|object| (object.oid.as_str(), object.size)).collect();
        new.retain(|oid, _| !blobs.contains_key(*oid));
        let access_policy = self.access_policy(&repo.id).await?;
        new.keys().try_for_each(|oid| access_policy.require_open_blob(UNNAMED_FILE, oid))?;
        let bytes = new.into_values().fold(0, u64::saturating_add);
        self.admit(&repo.id, bytes).await?;
        let pass = self.pass(&repo).await?;
        let url = pass.url(self.head);
        // Those who know Xet prefer it, and the crate `hf-hub` would otherwise send large files in the
        // commit.
        let by_xet = batch.transfers.iter().any(|transfer| transfer == "xet");
        let access = pass.xet_access(self.head).map(|(name, text)| (name.to_string(), text));
        let access: BTreeMap<String, String> = access.into();
        // The JavaScript client renews the address there if it is about to expire.
        let renewal = format!(
            "{}/api/{}/{}/xet-write-token/main",
            endpoint(self.head),
            repo.id.kind.plural(),
            repo.id.name
        );
        let answer = |object: &Object| {
            let Object { oid, size } = object;
            let mut answer = json!({ "oid": oid, "size": size });
            if !is_hex(oid, 64) {
                answer["error"] = json!({ "code": 422, "message": "the oid is not a sha256" });
            } else if blobs.contains_key(oid) {
                return answer;
            } else if by_xet {
                answer["actions"] = json!({ "upload": { "href": renewal, "header": access } });
            } else {
                answer["actions"] = json!({
                    "upload": { "href": format!("{url}/lfs/{oid}") },
                    "verify": { "href": format!("{url}/verify") },
                });
            }
            answer
        };
        let transfer = if by_xet { "xet" } else { "basic" };
        let objects: Value = batch.objects.iter().map(answer).collect();
        Ok([("transfer", transfer.into()), ("objects", objects)].into_iter().collect())
    }

    pub(super) async fn pass(&self, repo: &ExistingRepo) -> Result<TransferToken, ApiError> {
        let mut pass = TransferToken::new(
            TransferPurpose::Upload,
            &repo.id,
            repo.dir().ino,
            today(),
            &token_of(self.head),
        );
        if self.policy.releases_xorbs() {
            // Creating it later would change the epoch.
            self.unfinished(&repo.id, pass.day).await?;
            pass.epoch = Some(self.store.dir(&repo.id.path(UNFINISHED)).await?.mtime.0.unsigned_abs());
        }
        Ok(pass)
    }

    /// The directory for what is sent on a day.
    pub(super) async fn unfinished(&self, repo: &RepoId, day: u64) -> Result<Attr, ApiError> {
        Ok(self.store.dir(&repo.path(&format!("{UNFINISHED}/{day}"))).await?)
    }

    /// Receives content.
    pub(super) async fn receive(
        &self,
        pass: &TransferToken,
        part: &Part,
        sent: &mut Sent<'_>,
    ) -> Result<Value, ApiError> {
        let repo = self.writable(&pass.repo).await?;
        if repo.dir().ino != pass.dir {
            let message = format!("{} was deleted and created again; start the upload again", repo.id.name);
            return Err(ApiError::new(StatusCode::CONFLICT, message));
        }
        let repo = repo.id.clone();
        self.reserve(&repo).await?;
        match part {
            Part::File(oid) => self.receive_file(&repo, pass.day, oid, sent).await,
            Part::Verify => self.verify(&repo, &sent.json().await?).await,
            Part::Xorb(hash) => self.receive_xorb(&repo, pass.day, hash, sent).await,
            Part::Shard => self.receive_shard(&repo, pass.day, sent).await,
        }
    }

    async fn receive_file(
        &self,
        repo: &RepoId,
        day: u64,
        oid: &str,
        sent: &mut Sent<'_>,
    ) -> Result<Value, ApiError> {
        sent.begin(&FILE).await?;
        let store = self.paying(repo).await;
        let permit = async |hash: Context| {
            if hex(hash.finish()) != oid {
                return Err(invalid(format!("the content was damaged on its way: its sha256 is not {oid}")));
            }
            Ok(store.access_policy().await?.let_in(repo, UNNAMED_FILE, oid)?)
        };
        let (mut start, mut hash) = (Vec::new(), Context::new(&SHA256));
        while start.len() <= IN_MEMORY_MAX {
            let Some(piece) = sent.next().await? else {
                store.blobs().put_blobs(&[(permit(hash).await?, start.into())]).await?;
                return Ok(json!({}));
            };
            hash.update(&piece);
            start.extend_from_slice(&piece);
        }
        let limit = store.billing().payer_limit().await?;
        let mut draft = self.store.draft(&self.unfinished(repo, day).await?, oid).await?;
        draft.append_bytes(start.into()).await?;
        while let Some(piece) = sent.next().await? {
            hash.update(&piece);
            draft.append(&piece).await?;
            // The client may have announced another size.
            if draft.len() > limit {
                store.billing().require_quota(repo, Usage::of_bytes(draft.len())).await?;
            }
        }
        store.blobs().keep_blob(draft, &permit(hash).await?).await?;
        Ok(json!({}))
    }

    async fn verify(&self, repo: &RepoId, object: &Object) -> Result<Value, ApiError> {
        match self.existing(repo).await?.blobs_among(&[&object.oid]).await?.get(&object.oid) {
            Some(attr) if attr.size == object.size => Ok(json!({})),
            _ => {
                Err(ApiError::new(StatusCode::NOT_FOUND, "this file was not uploaded completely; try again"))
            }
        }
    }
}
