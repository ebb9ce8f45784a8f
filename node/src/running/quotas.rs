//! Quotas that are used up. Those on the cache stop the downloads of all users; any other one only concerns
//! its owner.

use super::RunningNode;
use crate::mount::paths::look_up;
use crate::units::bytes;
use hfcache_base::limits::CHUNK_TARGET;
use hfcache_base::meta::{Quota, Subject};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_layout::HUB;

/// The smallest download needs this many directories, files and links.
const DOWNLOAD_INODES: u64 = 8;

/// A quota on the directory with the repositories, or on one above it.
#[derive(Clone, Debug)]
pub struct CacheQuota {
    pub path: String,
    pub quota: Quota,
}

/// What is used of a limit that is as good as reached; `None` if there is space. Writes fail before the last
/// byte is used.
pub fn used_up(quota: &Quota) -> Option<String> {
    let Quota { limit, used, .. } = quota;
    let is_reached =
        |used: u64, limit: u64, needed: u64| limit.saturating_sub(used) < (limit / 10).clamp(1, needed);
    if let Some(limit) = limit.bytes.filter(|limit| is_reached(used.bytes, *limit, CHUNK_TARGET.into())) {
        return Some(format!("{} of {}", bytes(used.bytes), bytes(limit)));
    }
    let limit = limit.inodes.filter(|limit| is_reached(used.inodes, *limit, DOWNLOAD_INODES))?;
    Some(format!("{} of {limit} files and directories", used.inodes))
}

/// The used part of the fuller limit. Above 1 if it was lowered.
pub fn used_ratio(Quota { limit, used, .. }: &Quota) -> f64 {
    let ratio = |used: u64, limit: Option<u64>| match limit {
        None => 0.0,
        Some(0) => 1.0,
        Some(limit) => used as f64 / limit as f64,
    };
    ratio(used.bytes, limit.bytes).max(ratio(used.inodes, limit.inodes))
}

impl RunningNode {
    pub fn cache_quotas(&self, view: &dyn MetaView) -> Result<Vec<CacheQuota>> {
        let names = [self.paths.subdir.as_slice(), &[HUB.into()]].concat();
        let mut found = Vec::new();
        // The nearest directory that exists has all the quotas that count.
        let nearest = (1..=names.len()).rev().find_map(|depth| look_up(view, &names[..depth]).ok());
        let quotas = match view.quotas_on(nearest.map_or(InodeId::ROOT, |dir| dir.ino)) {
            // This node has just joined.
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => Vec::new(),
            quotas => quotas?,
        };
        for quota in quotas {
            if let Subject::Tree(dir) = quota.subject {
                found.push(CacheQuota { path: self.paths.describe(&view.path(dir)?), quota });
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::limits::{GIB, MIB};
    use hfcache_base::meta::{Limit, Usage};

    #[test]
    fn a_quota_is_used_up_when_no_download_fits() {
        let text = |bytes, inodes, used| {
            let limit = Limit { bytes, inodes };
            let used = Usage { bytes: used, inodes: used };
            used_up(&Quota { subject: Subject::User(1), limit, used })
        };
        assert!(
            text(Some(GIB), None, GIB - MIB).is_some() && text(Some(GIB), None, GIB - 20 * MIB).is_none()
        );
        assert!(text(Some(MIB), None, 0).is_none() && text(Some(MIB), None, GIB).is_some());
        assert!(text(Some(0), None, 0).is_some() && text(None, None, GIB).is_none());
        assert_eq!(text(Some(GIB), Some(100), 98).as_deref(), Some("98 of 100 files and directories"));
    }
}
