//! Small JSON files in the data directory.

use anyhow::{Context, Result};
use serde::de::DeserializeOwned;
use std::path::Path;

/// Reads a file; `None` if it does not exist. If it is damaged, the error includes `advice`.
pub fn read<T: DeserializeOwned>(path: &Path, advice: &str) -> Result<Option<T>> {
    let shown = path.display();
    match std::fs::read(path) {
        Ok(text) => {
            serde_json::from_slice(&text).map(Some).with_context(|| format!("{shown} is damaged; {advice}"))
        }
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e).with_context(|| format!("read {shown}")),
    }
}

/// Like [`read`], for what the node can find out again. A damaged file is removed.
pub fn read_or_discard<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    match read(path, "it is made again") {
        Err(e) if e.is::<serde_json::Error>() => {
            tracing::warn!("{e:#}");
            // Only the owner of the data directory can do that.
            let _stays = std::fs::remove_file(path);
            Ok(None)
        }
        read => read,
    }
}
