//! Which cluster version brings which feature. Code asks [`ClusterMap::has`](crate::ClusterMap::has) or
//! [`ClusterMap::require`](crate::ClusterMap::require), and never compares versions itself.
//!
//! Features up to [`wire::PREVIOUS`](crate::wire::PREVIOUS) are only listed if `apply` depends on them: it has to
//! replay old logs as they were applied then. A test keeps the table in `docs/dev/features.md` equal to this one.

macro_rules! features {
    ($($version:literal => { $($(#[$doc:meta])+ $name:ident,)+ })+) => {
        /// Something that a node may only do once the programs of all members understand it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $($($(#[$doc])+ $name,)+)+
        }

        impl Feature {
            /// All features, the oldest first.
            pub const ALL: &[Self] = &[$($(Self::$name,)+)+];

            /// The first cluster version that has this feature.
            pub const fn version(self) -> u8 {
                match self {
                    $($(Self::$name)|+ => $version,)+
                }
            }
        }
    };
}

features! {
    4 => {
        /// The cluster map records which version each member supports.
        MemberVersions,
    }
    5 => {
        /// Erasure-coded chunks get more parity when the cluster grows.
        CodedParity,
        /// A shared directory that is renamed keeps its own policy instead of taking that of its new parent.
        OwnShare,
    }
    6 => {
        /// Failure domains and capacities decide where shards are stored.
        FailureDomains,
    }
    7 => {
        /// The keys of members and the gossip key can be replaced.
        KeyRotation,
    }
    10 => {
        /// A file can count for the quota of another user than its owner, and users have a default limit.
        Payers,
    }
    13 => {
        /// The state has an index of names, hashes and the trash.
        Index,
    }
}

impl Feature {
    /// Whether a program or a cluster with this cluster version has the feature.
    pub const fn is_in(self, version: u8) -> bool {
        version >= self.version()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire;

    #[test]
    fn the_table_is_in_order_and_within_the_supported_versions() {
        let versions: Vec<u8> = Feature::ALL.iter().map(|feature| feature.version()).collect();
        assert!(versions.is_sorted(), "{versions:?}");
        assert!(Feature::ALL.iter().all(|feature| feature.is_in(wire::VERSION)));
    }
}
