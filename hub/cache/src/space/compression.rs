//! How much of their size files take on the disks. Quotas count the full size.

use crate::cache::cluster::entries::if_found;
use hfcache_base::Result;
use hfcache_base::meta::Attr;
use hfcache_base::seam::MetaView;
use std::collections::BTreeMap;

/// Most files of a repository to look at.
const SAMPLES: u64 = 8;

/// The part of some bytes that compression saves.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Saving {
    pub(super) saved: u64,
    pub(super) of: u64,
}

impl Saving {
    /// What so many of these bytes take on the disks, without redundancy.
    pub(super) fn stored(self, bytes: u64) -> u64 {
        bytes.saturating_sub(scale(bytes, self.saved, self.of))
    }

    /// The reverse of [`Saving::stored`].
    pub(super) fn logical(self, stored: u64) -> u64 {
        stored.saturating_add(scale(stored, self.saved, self.of.saturating_sub(self.saved)))
    }

    /// Judges by a few files, which it picks at even distances in their bytes. Exact if there are only a few.
    pub(super) fn estimate(view: &dyn MetaView, files: &[&Attr]) -> Result<Self> {
        let mut saving = Self::default();
        for (at, weight) in samples(&files.iter().map(|file| file.allocated).collect::<Vec<_>>()) {
            let Some((attr, content)) = if_found(view.content(files[at].ino))? else { continue };
            let saved =
                content.extents.iter().map(|it| u64::from(it.len).saturating_sub(it.stored_len())).sum();
            saving.saved += scale(weight, saved, attr.allocated);
            saving.of += weight;
        }
        Ok(saving)
    }
}

fn scale(bytes: u64, times: u64, per: u64) -> u64 {
    u64::try_from(u128::from(bytes) * u128::from(times) / u128::from(per.max(1))).unwrap_or(u64::MAX)
}

/// Indexes of files, with the bytes that each stands for.
fn samples(sizes: &[u64]) -> BTreeMap<usize, u64> {
    if sizes.len() as u64 <= SAMPLES {
        return sizes.iter().copied().enumerate().collect();
    }
    let step = sizes.iter().sum::<u64>().div_ceil(SAMPLES).max(1);
    let mut picked = BTreeMap::new();
    let mut next = step / 2;
    let mut end = 0;
    for (at, size) in sizes.iter().enumerate() {
        end += size;
        while next < end {
            *picked.entry(at).or_default() += step;
            next += step;
        }
    }
    picked
}
