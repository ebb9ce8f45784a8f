//! Which cluster version brings which feature. Code asks [`ClusterMap::has`](crate::ClusterMap::has) or
//! [`ClusterMap::require`](crate::ClusterMap::require), and never compares versions itself.
//!
//! The version of a released feature never changes, because old logs are applied by it. A test keeps the
//! table in `docs/dev/features.md` equal to this one.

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
    3 => {
        /// Files, locks, members, quotas and the trash. Every cluster has them.
        Core,
    }
    4 => {
        /// The cluster map records which version each member supports.
        MemberVersions,
    }
    5 => {
        /// Nodes ask gateways for files from another Hub.
        Gateways,
        /// A replica decides alone about the directories that it has created.
        Delegations,
        /// One operation saves the content and the attributes of a file.
        CommitWithAttr,
        /// Erasure-coded chunks get more parity when the cluster grows.
        CodedParity,
        /// A shared directory that is renamed keeps its own policy instead of taking that of its new parent.
        OwnShare,
        /// The absence of a node can be planned.
        Maintenance,
    }
    6 => {
        /// Failure domains and capacities decide where shards are stored.
        FailureDomains,
        /// Readers of the same file pass its cells on to each other.
        PassOn,
    }
    7 => {
        /// Members and join tokens can have limited rights.
        Rights,
        /// The keys of members and the gossip key can be replaced.
        KeyRotation,
        /// A chunk can be replaced by one with another encoding.
        Recode,
    }
    8 => {
        /// An existing directory can be delegated: journals take effect exactly once, and other nodes drop
        /// what they have cached of it.
        ExistingDelegations,
        /// A replica asks another one directly to return a directory, without an entry in the log.
        DirectRecall,
        /// Holders send parts of cells.
        CellParts,
    }
    9 => {
        /// All nodes keep a managed cache read-only.
        ManagedCache,
        /// Members can join without a copy of the metadata.
        LightMembers,
        /// Gateways describe commits, read ranges, and list refs and organizations without storing anything.
        Previews,
        /// Nodes ask each other for their tables of free space.
        FreeSpaceTables,
    }
    10 => {
        /// A file can count for the quota of another user than its owner, and users have a default limit.
        Payers,
        /// Each user has a view of a managed cache. Jobs take their environment to other machines, so all
        /// nodes must have views before one offers them.
        Views,
        /// All nodes take leases on the repositories that they use, instead of only leaving access times.
        LastUses,
        /// A gateway reserves room before a download, instead of evicting after one has found the cache full.
        SpaceReservations,
        /// Gateways check whether a commit could be downloaded again.
        DownloadChecks,
    }
    11 => {
        /// Chunks can be stored compressed.
        Compression,
        /// Gateways list their running downloads.
        DownloadLists,
        /// Gateways download the files that a job will probably ask for next.
        FetchAhead,
        /// Gateways pass on lists of commits and pull requests.
        UpstreamPages,
        /// A folder can show only some files of a commit, and all nodes remove it with that commit.
        Selections,
        /// Storage nodes free the space of deleted files within a few seconds.
        PromptFreeing,
        /// Holders name sources for whole chunks.
        ChunkSources,
        /// Holders send cells unchecked. A reader that receives a damaged one asks again for a checked read.
        DamageReports,
        /// The kernel keeps published names for minutes. An older program that continued the mount would not
        /// know which ones it has.
        PublishedNames,
        /// The kernel can know a file by a second number, to read its local copy directly. An older program
        /// that continued the mount would not know such numbers.
        Twins,
        /// A light member keeps its cached metadata when it moves to another replica.
        LightMoves,
        /// Light members get delegations, because all replicas send what their decisions need.
        LightDelegations,
        /// A node reserves a part of a quota, so that it can decide alone under that quota.
        QuotaReservations,
    }
    12 => {
        /// Gateways use the token of the asking user for public repositories, too, and let the readers of a
        /// download follow the upstream Hub. An older gateway would close whatever came with a user's token.
        UserTokens,
        /// Gateways store a commit with very many files without its list, and ask about single files.
        SingleFiles,
        /// Gateways pass on the chat templates that the upstream Hub makes for Ollama.
        OllamaLayers,
        /// Gateways record who has received bytes of a file before its hash was checked.
        UncheckedMarks,
        /// Readers without a disk tell the holders which cells they still have in memory.
        CellWindows,
        /// The cluster time goes back if it has been far ahead of the clocks for a while.
        TimeGoesBack,
    }
    13 => {
        /// Sessions from 2^32 on, which a recovery by an earlier release leaves, number their own inodes.
        WideSessions,
        /// The state has an index of names, hashes and the trash.
        Index,
        /// A light member that looks up one name fetches only a few entries of the directory.
        SmallParts,
        /// Gateways pass on files that are not stored, and record who has received them.
        Streams,
        /// Gateways pass on logins with a browser, and the renewal of their tokens.
        Logins,
        /// All nodes keep withdrawn repositories closed, and follow the rules of the cluster.
        SiteRules,
        /// All nodes follow the lock file of a job, and know pins that end.
        Locks,
        /// Gateways pass on what the upstream Hub's scanners have found.
        Verdicts,
    }
    14 => {
        /// A node that removes commits asks the others what is open, so they need not watch for its mark.
        AskedRemovals,
        /// A file can keep its inode and its size while its bytes are absent.
        AbsentFiles,
        /// Gateways pass on the revocation of a token.
        Logouts,
        /// Each user has a view for each lock file. Jobs take its path to other machines.
        LockedViews,
        /// The endpoint has an address without a path for clients of the mount. Jobs take it to other machines.
        BareEndpoint,
        /// Nodes bring files from directories that were imported in place.
        InPlace,
        /// A node that restarts leaves the sockets of its endpoint to the next process.
        HeldSockets,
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
        assert_eq!(versions.first(), Some(&wire::OLDEST));
        assert!(Feature::ALL.iter().all(|feature| feature.is_in(wire::VERSION)));
    }
}
