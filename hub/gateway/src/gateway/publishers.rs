//! Remembers whose kernels the upstream Hub trusts. The package `kernels` asks that before each load, also during an
//! outage. Each trusted publisher has an empty file.

use hfcache_base::Result;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::CacheIo;
use hfcache_layout::etag::git_oid;
use hfcache_layout::paths::{NOTES, PUBLISHERS};
use serde_json::Value;

/// The field in the Hub's description of an organization.
pub const TRUSTED: &str = "trustedKernelPublisher";

fn path(publisher: &str) -> String {
    format!("{NOTES}/{PUBLISHERS}/{}", git_oid(publisher.to_ascii_lowercase().as_bytes()))
}

/// Whether the Hub has trusted a publisher at its last answer.
pub async fn was_trusted(store: &Store, publisher: &str) -> Result<bool> {
    Ok(store.as_root().find(&path(publisher)).await?.is_some())
}

pub(super) async fn keep_answer(store: &Store, publisher: &str, answer: &Value) -> Result<()> {
    let is_trusted = answer[TRUSTED] == true;
    if is_trusted == was_trusted(store, publisher).await? {
        return Ok(());
    }
    let root = store.as_root();
    if is_trusted {
        root.make_notes().await?;
        root.mark(&path(publisher)).await
    } else {
        root.remove_all(&path(publisher)).await
    }
}
