//! What the cluster remembers about a withdrawn repository. docs/formats/cache.md describes how it is stored. Pure.

pub mod reach;

use super::etag::is_etag;
use super::repo_id::RepoId;
use super::rules::entry::globs;
use super::rules::patterns::PatternList;
use globset::GlobSet;
use hfcache_base::Result;
use hfcache_base::meta::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};

/// Most characters of a reason, and of a contact.
pub const TEXT_MAX: usize = 1_000;
/// Most bytes of the patterns that are excluded, as JSON.
pub const EXCLUDED_MAX: usize = 4_096;
/// How many weights fit into an attribute beside the texts.
const PART_WEIGHTS: usize = 500;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Withdrawal {
    pub repo: RepoId,
    pub reason: String,
    /// Whom users should ask, unless the rules of the cluster say so. May be empty.
    pub contact: String,
    /// Who has withdrawn it, and when.
    pub uid: u32,
    pub time: Timestamp,
    /// Whether root's pin of the repository is only there to keep the evidence.
    pub has_pinned: bool,
    /// The size of each blob that is closed under all names.
    pub weights: BTreeMap<String, u64>,
    /// Patterns for the files that stay open in other repositories.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub excluded: Vec<String>,
    /// The name that was withdrawn, if this is another name that the Hub has for the same repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<RepoId>,
}

impl Withdrawal {
    /// Matches the files that stay open in other repositories.
    pub fn exclusions(&self) -> Result<GlobSet> {
        globs(&PatternList::Files.expand(&self.excluded))
    }

    /// Several with the same facts, each with some of the weights.
    pub fn parts(&self) -> Vec<Self> {
        let empty = self.without_weights();
        let weights: Vec<_> = self.weights.clone().into_iter().collect();
        let part = |some: &[(String, u64)]| Self { weights: some.iter().cloned().collect(), ..empty.clone() };
        if weights.is_empty() { vec![empty] } else { weights.chunks(PART_WEIGHTS).map(part).collect() }
    }

    pub fn without_weights(&self) -> Self {
        let Self { repo, reason, contact, uid, time, has_pinned, excluded, follows, .. } = self;
        Self {
            repo: repo.clone(),
            reason: reason.clone(),
            contact: contact.clone(),
            uid: *uid,
            time: *time,
            has_pinned: *has_pinned,
            weights: BTreeMap::new(),
            excluded: excluded.clone(),
            follows: follows.clone(),
        }
    }
}

/// Letter case does not matter.
pub fn key_of(id: &RepoId) -> String {
    id.directory().to_ascii_lowercase()
}

/// All withdrawals of a cluster.
#[derive(Debug, Default)]
pub struct Withdrawn {
    repos: BTreeMap<String, Withdrawal>,
    /// The withdrawn blobs by size, each with the key of a repository that has it.
    blobs: HashMap<u64, HashMap<String, String>>,
}

impl Withdrawn {
    pub fn of_parts(parts: impl IntoIterator<Item = Withdrawal>) -> Self {
        let mut all = Self::default();
        for mut part in parts {
            part.weights.retain(|etag, _| is_etag(etag));
            let key = key_of(&part.repo);
            for (etag, size) in &part.weights {
                all.blobs.entry(*size).or_default().insert(etag.clone(), key.clone());
            }
            all.repos.entry(key).or_insert_with(|| part.without_weights()).weights.extend(part.weights);
        }
        all
    }

    pub fn is_empty(&self) -> bool {
        self.repos.is_empty()
    }

    pub fn all(&self) -> impl Iterator<Item = &Withdrawal> {
        self.repos.values()
    }

    pub fn parts(&self) -> impl Iterator<Item = Withdrawal> {
        self.all().flat_map(Withdrawal::parts)
    }

    /// The withdrawals for the other names of a repository.
    pub fn following(&self, id: &RepoId) -> impl Iterator<Item = &Withdrawal> {
        self.all().filter(|other| other.follows.as_ref().is_some_and(|first| first.is_spelled_like(id)))
    }

    pub fn of_repo(&self, id: &RepoId) -> Option<&Withdrawal> {
        self.repos.get(&key_of(id))
    }

    pub fn of_blob(&self, etag: &str) -> Option<&Withdrawal> {
        self.all().find(|withdrawal| withdrawal.weights.contains_key(etag))
    }

    /// The closed blobs that a file of this size could be.
    pub fn blobs_of_size(&self, size: u64) -> impl Iterator<Item = (&str, &Withdrawal)> {
        let blobs = self.blobs.get(&size).into_iter().flatten();
        blobs.filter_map(|(etag, key)| Some((etag.as_str(), self.repos.get(key)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RepoKind;
    use hfcache_base::limits::XATTR_VALUE_MAX;

    #[test]
    fn the_parts_of_a_withdrawal_fit_into_attributes_and_give_it_back() {
        let withdrawal = Withdrawal {
            repo: RepoId::new(RepoKind::Dataset, &vec!["A".repeat(96); 2].join("/")).unwrap(),
            reason: "\u{1}".repeat(TEXT_MAX),
            contact: "\u{1}".repeat(TEXT_MAX),
            uid: u32::MAX,
            time: Timestamp(i64::MAX),
            has_pinned: true,
            weights: (0..1_234).map(|n| (format!("{n:064x}"), u64::MAX - n)).collect(),
            excluded: vec!["a".repeat(EXCLUDED_MAX)],
            follows: RepoId::new(RepoKind::Dataset, &vec!["B".repeat(96); 2].join("/")),
        };
        let parts = withdrawal.parts();
        assert!(parts.iter().all(|part| serde_json::to_vec(part).unwrap().len() <= XATTR_VALUE_MAX));
        let all = Withdrawn::of_parts(parts);
        let spelled = RepoId { name: withdrawal.repo.name.to_lowercase(), ..withdrawal.repo.clone() };
        assert_eq!(all.of_repo(&spelled), Some(&withdrawal));
        assert_eq!(all.blobs_of_size(u64::MAX - 1_000).count(), 1);
    }
}
