//! Reads the start of a card, a configuration or weights.

use crate::cache::cluster::store::Store;
use crate::threads::compute;
use hfcache_base::Result;
use hfcache_base::meta::Attr;
use hfcache_files::Caller;
use hfcache_layout::card;
use serde_json::Value;

/// How much of such a file to read.
const TEXT_MAX: u32 = 256 << 10;

impl Store {
    /// The start of a file. It is read from the shards, which does not count as a use for eviction.
    pub(crate) async fn first_bytes(&self, file: &Attr, size: u32) -> Result<Vec<u8>> {
        let file = self.files.open(Caller::default(), file.ino).await?;
        Ok(self.files.read_stored(&file, 0, size).await?.bytes)
    }

    /// Like [`Self::first_bytes`], for text.
    pub(crate) async fn start_of(&self, file: &Attr) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.first_bytes(file, TEXT_MAX).await?).into_owned())
    }

    /// What the Hub would tell about a repository with this card.
    pub async fn info_in(&self, card: &Attr) -> Result<Value> {
        let text = self.start_of(card).await?;
        compute(move || card::info(&text)).await
    }
}
