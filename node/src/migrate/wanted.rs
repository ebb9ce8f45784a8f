//! Gives the records of what users have wanted a list of requests. The first release has kept only one in each.

use hfcache_base::Result;
use hfcache_base::meta::FileKind;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::CacheIo;
use hfcache_cache::wanted::record::lock_path;
use hfcache_cache::wanted::user_of;
use hfcache_layout::RepoId;
use hfcache_layout::origin::unix_seconds;
use hfcache_layout::paths::WANTED;
use serde_json::{Value, json};

/// The largest size of a record with one request.
const BYTES_MAX: u64 = 16 << 10;

pub(super) async fn repos(store: &Store) -> Result<Vec<String>> {
    let names = store.list(WANTED).await?.into_iter().map(|(name, _)| name);
    Ok(names.filter(|name| RepoId::from_directory(name.as_bytes()).is_some()).collect())
}

pub(super) async fn convert(store: &Store, id: &RepoId) -> Result<()> {
    for (name, _) in store.list(&format!("{WANTED}/{}", id.directory())).await? {
        let Some(uid) = user_of(&name) else { continue };
        let _lock = store.lock(&lock_path(uid), true).await?;
        let path = id.wanted_path(uid);
        if let Some(file) = store.find(&path).await?
            && file.kind == FileKind::File
            && file.size <= BYTES_MAX
            && let Some(json) = store.read(&path, BYTES_MAX).await?
            && let Ok(Value::Object(mut fields)) = serde_json::from_slice(&json)
            && !fields.contains_key("requests")
        {
            fields.insert("requests".into(), json!([[fields, unix_seconds(file.mtime)]]));
            store.put(&path, json!(fields).to_string().as_bytes()).await?;
        }
    }
    Ok(())
}
