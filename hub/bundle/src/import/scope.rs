//! What the user and the cluster say about an import.

use crate::restored::RestoredSoFar;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::imported::HubVisibility;
use std::collections::BTreeSet;

/// Asks what the upstream Hub says about a name now. The answer is `None` without a gateway.
pub type AskGateway = Box<dyn Fn(&RepoId) -> Option<HubVisibility>>;

/// Which repositories to import, by their names in the bundle, and for whom.
#[derive(Default)]
pub struct ImportScope {
    /// `None` is all.
    pub named: Option<BTreeSet<RepoId>>,
    /// Somebody has removed commits of these since the backup. They only get the files that their commits lack.
    pub removed: BTreeSet<RepoId>,
    /// Whether the same holds for all repositories that have branches here. In a cluster that has lost no changes,
    /// what they lack of the backup was ended on purpose.
    pub is_repair: bool,
    /// Limits that to the repositories that an earlier import has completed. This one adds to them.
    pub restored: Option<RestoredSoFar>,
    /// Whether everybody may read them. For a private repository, that only counts if it is named.
    pub is_public: bool,
    /// `None` outside of a cluster.
    pub gateway: Option<AskGateway>,
}

impl ImportScope {
    pub fn has(&self, id: &RepoId) -> bool {
        self.named.as_ref().is_none_or(|named| named.contains(id))
    }
}
