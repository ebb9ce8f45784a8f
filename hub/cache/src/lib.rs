//! The cache that all users of the cluster share: its repositories, who gets them, and the space that they take. It
//! reads through [`hfcache_files`], never through the node's own mount.
//!
//! Each module imports only those that follow it:
//!
//! ```text
//! catalogue         lists repositories for people
//! wanted  space     what could not be downloaded; reservations and eviction
//! access            decides who gets which content, and what may enter
//! usage             counts who has loaded what
//! cache             reads and changes repositories
//! permits           what `access` issues
//! accounts  budget  threads
//! ```

pub mod access;
pub mod accounts;
pub mod budget;
pub mod cache;
pub mod catalogue;
pub mod permits;
pub mod space;
pub mod threads;
pub mod usage;
pub mod wanted;

pub use access::programs::{AccessControl, Loader, Loaders};
pub use access::withdrawals::HeardWithdrawals;
pub use accounts::{AccountCertainty, AccountNames};
pub use budget::ClientId;
pub use cache::add::{ImportOutcome, Unpublished};
pub use cache::branches::NotMovedReason;
pub use cache::cluster::index::backups::last_backup;
pub use cache::cluster::memory::programs::{ClientProcess, Process, ProgramKind, Programs};
pub use cache::cluster::mirror::MirrorStore;
pub use cache::cluster::mirror::named::{NamedFile, named_file};
pub use cache::cluster::node_cache::ClusterCache;
pub use cache::cluster::stored::{
    MissingRepo, StoredRepo, hash_stored, is_immutable, is_in_managed_cache, is_pinned, missing_repos,
    repo_above, stored_repos,
};
pub use cache::directory::found::{FolderReading, FoundCache, FoundRepo, FoundTree, PartKind, TreePart};
pub use cache::directory::import::{ImportOptions, Imported, PlainImport, Refused};
pub use cache::directory::import_session::{ImportGuard, ImportSink};
pub use cache::directory::mirror::source::SiteTree;
pub use cache::directory::mirror::sync::{MirrorNode, MirrorSync, list_mirror};
pub use cache::directory::site_files::DiskFiles;
pub use cache::directory::verify::{StoredHash, Verification, Verified};
pub use cache::directory::{PlainCache, PlainRepo};
pub use cache::history::{LoggedCommit, PruneRule, Pruned};
pub use cache::inspect::{Defect, DefectiveFile};
pub use cache::scan::{CachedFile, CachedRepo, CachedRevision, Unfinished};
pub use cache::summary::{Availability, CachedPart, RepoSummary};
pub use catalogue::parameters::ParameterCounts;
pub use catalogue::{CatalogueEntry, CatalogueReader};
pub use space::by_hand::{Decision, DirectoryDecision, EvictionRules, EvictionVerdict, plan_eviction};
pub use space::ledger::eviction_problem;
pub use space::plan::{BytesByReason, SpaceReason, reasons_text};
pub use space::report::{NextEviction, OwnerSpace, RepoSpace, SpaceReport};
pub use space::reservations::ReservationGuard;
pub use space::{CacheSpace, SpaceHost, SpaceOptions};
pub use threads::EndpointThreads;
pub use usage::job_names::job_with_id;
pub use usage::record::UsageRecord;
pub use usage::report::{UsageDay, UsageGrouping, UsageQuery, UsageReport, UsageRow};
pub use usage::sheet::UsageSheet;
pub use wanted::choice::FileChoice;
pub use wanted::lacking::Lacking;
pub use wanted::record::Wanted;
pub use wanted::{WantedRepo, clear_wanted, dismiss_wanted, read_wanted, wanted_for};
