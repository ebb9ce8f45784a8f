//! Finds names in any letter case, with the index or without it, and has the index checked.

use super::{Clock, Meta, MetaView};
use crate::limits::{OPERATION_TIMEOUT, READDIR_PAGE};
use crate::meta::{Op, Reply};
use crate::{Error, InodeId, Kind, Result};
use std::time::Duration;

/// How often to look whether a check has ended.
const CHECK_POLL: Duration = Duration::from_millis(200);

/// The state of the checks of a complete index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexStatus {
    pub is_being_checked: bool,
    /// The rows that all checks so far have added, changed or removed.
    pub mended: u64,
}

/// The key by which [`MetaView::indexed_names`] sorts. A name comes before the longer ones that begin with it.
pub fn name_order(name: &[u8]) -> Vec<u8> {
    [name.to_ascii_lowercase().as_slice(), &[0], name].concat()
}

/// Whether the index has this name. The names of repositories consist of parts with `--` between them.
pub fn is_compound(name: &[u8]) -> bool {
    name.windows(2).any(|pair| pair == b"--")
}

impl dyn MetaView + '_ {
    /// Like [`MetaView::indexed_names`]. If the index cannot answer, this lists the whole directory.
    pub fn names_like(
        &self,
        dir: InodeId,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Vec<u8>>> {
        if let Some(names) = self.indexed_names(dir, prefix, after, limit)? {
            return Ok(names);
        }
        let after = after.map(name_order);
        let is_wanted = |name: &Vec<u8>| {
            name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
                && is_compound(name)
                && after.as_ref().is_none_or(|after| name_order(name) > *after)
        };
        let mut names = Vec::new();
        let mut cookie = 0;
        loop {
            let page = self.readdir(dir, cookie, READDIR_PAGE)?;
            let Some(last) = page.last() else { break };
            cookie = last.cookie;
            names.extend(page.into_iter().map(|entry| entry.name).filter(is_wanted));
        }
        names.sort_by_cached_key(|name| name_order(name));
        names.truncate(limit);
        Ok(names)
    }
}

impl dyn Meta + '_ {
    /// Has the index compared with the tree and the trash, and waits for that. Returns how many of its rows
    /// were mended, or `None` if there is no complete index. The check goes on if the future is dropped.
    pub async fn check_index(&self, clock: &dyn Clock) -> Result<Option<u64>> {
        let status = || self.read(OPERATION_TIMEOUT, |view| view.index_status());
        if status().await?.is_none() {
            return Ok(None);
        }
        let Reply::Count(before) = self.commit(Op::CheckIndex).await? else {
            return Err(Error::new(Kind::Internal, "check index: unexpected reply"));
        };
        loop {
            clock.sleep(CHECK_POLL).await;
            if let Some(IndexStatus { is_being_checked: false, mended }) = status().await? {
                return Ok(Some(mended.saturating_sub(before)));
            }
        }
    }
}
