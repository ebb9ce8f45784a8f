//! Finds and deletes the oldest entries of the trash, for whoever needs their space.

use super::meta::Meta;
use crate::limits::TRASH_BATCH_MAX;
use crate::meta::{Op, Reply, Subject, TrashId, Trashed, Usage};
use crate::{Error, Kind, Result};
use std::collections::BTreeMap;

/// Entries read per view.
const PAGE: usize = 1_024;

impl dyn Meta + '_ {
    /// The oldest entries of a user or group, or of everybody, that add up to `wanted`, and their sum.
    /// That is less if there are no more.
    pub async fn oldest_trash(&self, of: Option<Subject>, wanted: Usage) -> Result<(Vec<TrashId>, Usage)> {
        let mut ids = Vec::new();
        let mut sum = Usage::default();
        let mut after = None;
        loop {
            let page = self.read_known(|view| view.trash(after, PAGE)).await?;
            for entry in &page {
                if !sum.covers(wanted) && of.is_none_or(|of| entry.payer.subjects().contains(&of)) {
                    ids.push(entry.id);
                    sum.bytes += entry.attr.allocated;
                    sum.inodes += 1;
                }
            }
            if sum.covers(wanted) || page.len() < PAGE {
                return Ok((ids, sum));
            }
            after = page.last().map(|entry| entry.id);
            tokio::task::yield_now().await;
        }
    }

    /// The entries that were deleted at this path or below it, oldest first. The path has no slash at either
    /// end. Fails with [`Kind::TooLarge`] if there are more than `most`.
    pub async fn trash_below(&self, path: &[u8], most: usize) -> Result<Vec<Trashed>> {
        let mut found: Vec<Trashed> = Vec::new();
        loop {
            let after = found.last().map(|last| (last.path.as_slice(), last.id.ino));
            let Some(page) = self.read_known(|view| view.indexed_trash(path, after, PAGE)).await? else {
                return self.scan_trash_below(path, most).await;
            };
            let is_last = page.len() < PAGE;
            found.extend(page);
            if found.len() > most {
                return Err(Kind::TooLarge.into());
            }
            if is_last {
                found.sort_unstable_by_key(|entry| entry.id);
                return Ok(found);
            }
            tokio::task::yield_now().await;
        }
    }

    async fn scan_trash_below(&self, path: &[u8], most: usize) -> Result<Vec<Trashed>> {
        let is_below = |entry: &Trashed| matches!(entry.path.strip_prefix(path), Some([] | [b'/', ..]));
        let mut found = Vec::new();
        let mut after = None;
        loop {
            let page = self.read_known(|view| view.trash(after, PAGE)).await?;
            let Some(last) = page.last() else { return Ok(found) };
            after = Some(last.id);
            found.extend(page.into_iter().filter(is_below));
            if found.len() > most {
                return Err(Kind::TooLarge.into());
            }
            tokio::task::yield_now().await;
        }
    }

    /// The bytes and entries of the trash, by the user who pays for them.
    pub async fn trash_usage(&self) -> Result<BTreeMap<u32, Usage>> {
        if let Some(sums) = self.read_known(|view| view.trash_usage()).await? {
            return Ok(sums);
        }
        let mut sums: BTreeMap<u32, Usage> = BTreeMap::new();
        let mut after = None;
        loop {
            let page = self.read_known(|view| view.trash(after, PAGE)).await?;
            let Some(last) = page.last() else { return Ok(sums) };
            after = Some(last.id);
            for entry in &page {
                let sum = sums.entry(entry.payer.uid).or_default();
                sum.bytes += entry.attr.allocated;
                sum.inodes += 1;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Permanently deletes entries.
    pub async fn empty_trash(&self, ids: Vec<TrashId>) -> Result<()> {
        let mut left = ids.as_slice();
        while !left.is_empty() {
            let batch = left[..left.len().min(TRASH_BATCH_MAX)].to_vec();
            match self.commit(Op::EmptyTrash(batch)).await.map_err(|e| e.context("empty trash"))? {
                Reply::Count(done @ 1..) => left = left.get(done as usize..).unwrap_or_default(),
                other => {
                    return Err(Error::new(
                        Kind::Internal,
                        format!("empty trash: unexpected reply {other:?}"),
                    ));
                }
            }
        }
        Ok(())
    }
}
