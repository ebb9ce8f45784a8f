//! The Hub endpoint: answers clients of the Hugging Face Hub from the cache that all users of the cluster
//! share, so that they work with `HF_ENDPOINT` alone, without a mount and without internet access. It reads
//! through [`hfcache_files`], never through the node's own mount.
//!
//! Each module imports only those that follow it:
//!
//! ```text
//! server                  sockets, TLS, and who may connect
//! api  upload  bundle     requests that read, requests that change, and archives for offline sites
//! ahead                   fetches what a job will ask for next
//! managed                 changes that the node makes for commands
//! gateway                 downloads what is missing
//! wanted  space           what could not be downloaded; reservations and eviction
//! usage                   who has loaded what, and what a program may load
//! http                    requests, responses and errors
//! cache                   reads and changes repositories
//! rules                   who may read, what may go, who pays, and what a name means
//! xet  accounts  layout   names and formats
//! budget  threads  units
//! ```

mod access;
mod accounts;
mod ahead;
mod api;
mod budget;
pub mod bundle;
mod cache;
mod catalogue;
#[doc(hidden)]
pub mod fuzz;
mod gateway;
mod http;
mod layout;
mod load;
mod managed;
mod rules;
mod server;
mod space;
mod threads;
mod units;
mod upload;
mod usage;
mod wanted;
mod xet;

pub use access::programs::{AccessControl, Loader, Loaders};
pub use access::withdrawals::HeardWithdrawals;
pub use accounts::{AccountCertainty, AccountNames};
pub use ahead::copies::copy_next_shards;
pub use api::{Hub, HubOptions, TIMEOUT_HEADER};
pub use budget::ClientId;
pub use cache::add::{ImportOutcome, Unpublished};
pub use cache::branches::NotMovedReason;
pub use cache::cluster::index::backups::last_backup;
pub use cache::cluster::memory::programs::{ClientProcess, Programs};
pub use cache::cluster::node_cache::ClusterCache;
pub use cache::cluster::stored::{
    MissingRepo, StoredRepo, hash_stored, is_immutable, is_in_managed_cache, is_pinned, missing_repos,
    repo_above, stored_repos,
};
pub use cache::directory::found::{FoundCache, FoundRepo, FoundTree};
pub use cache::directory::import::{ImportOptions, Imported, PlainImport, Refused};
pub use cache::directory::import_session::{ImportGuard, ImportSink};
pub use cache::directory::verify::{StoredHash, Verification, Verified};
pub use cache::directory::{PlainCache, PlainRepo};
pub use cache::evict::{Decision, EvictionRules, EvictionVerdict, plan_eviction};
pub use cache::history::{LoggedCommit, PruneRule, Pruned};
pub use cache::inspect::{Defect, DefectiveFile};
pub use cache::scan::{CachedFile, CachedRepo, CachedRevision, Unfinished};
pub use cache::summary::{CachedPart, RepoSummary};
pub use catalogue::{CatalogueEntry, CatalogueReader};
pub use gateway::GatewayClient;
pub use gateway::fetch::Download;
pub use gateway::progress::DownloadProgress;
pub use gateway::resolver::machine_addresses;
pub use gateway::retry::DOWNLOAD_TIMEOUT;
pub use gateway::service::GatewayService;
pub use gateway::upstream::UpstreamOptions;
pub use gateway::upstream::check::{CheckOutcome, UpstreamCheck};
pub use gateway::upstream::faults::UpstreamFault;
pub use gateway::upstream::transport::{Transport, TransportError, TransportFailure, http_client};
pub use gateway::visibility::HubRevisions;
pub use hfcache_base::access::User;
pub use http::hub_names::{HUB_NAMES, INTERCEPT_ADDRESS};
pub use http::json::parse_json;
pub use http::mounted::{locked_url, mounted_url};
pub use http::pages::{NoPage, Page, PageRequest, Pages};
pub use http::response::HubBody;
pub use http::route::RequestScope;
pub use layout::card::split_card;
pub use layout::etag::{ContentHash, HashKind, git_oid, is_etag};
pub use layout::lock_file::{LockFile, LockLine};
pub use layout::managed::{Evictable, ManagedSettings, SiteRules};
pub use layout::origin::{CommitSource, Origin, from_unix_seconds, unix_seconds};
pub use layout::paths::{HUB, folder_name};
pub use layout::pins::{Pin, Pinned, PinningPod, Pins};
pub use layout::record::Offer;
pub use layout::repo_id::{RepoAt, RepoId, RepoKind, is_commit};
pub use layout::tree::{PublishedFiles, RepoFile};
pub use layout::weights::{WeightSet, can_run_code};
pub use layout::withdrawal::Withdrawal;
pub use load::FileLoader;
pub use load::lost::LostFiles;
pub use load::published::PublishedCache;
pub use managed::ManagedWriter;
pub use managed::backup::RepoNames;
pub use managed::convert::{Conversion, Examination};
pub use managed::guests::Importer;
pub use managed::removal::{RemovalPreview, Removed, Remover};
pub use managed::restore::outcome::RestoredRepo;
pub use managed::restore::{EntryRestore, RestoreOptions};
pub use managed::sharing::Sharing;
pub use managed::withdraw::{WithdrawOptions, WithdrawalReach};
pub use rules::entry::globs as name_patterns;
pub use rules::imported::{Author, HubVisibility, ImportFor, Restriction};
pub use rules::keep::{KeepReason, Replacement};
pub use rules::planted::RepoBug;
pub use rules::readers::{AccessStatus, Approval, ReaderList, Readers, RepoGate};
pub use server::peer::{of_unix as user_of_connection, only_socket_from, socket_in};
pub use server::table::{ConnectionSlot, ConnectionTable};
pub use server::tls::Tls;
pub use server::{Identify, TcpAccess, serve_tcp, serve_unix};
pub use space::ledger::eviction_problem;
pub use space::plan::{BytesByReason, SpaceReason, reasons_text};
pub use space::report::{NextEviction, OwnerSpace, RepoSpace, SpaceReport};
pub use space::reservations::ReservationGuard;
pub use space::{CacheSpace, SpaceHost, SpaceOptions};
pub use threads::EndpointThreads;
pub use units::{bytes, rough};
pub use upload::upkeep::CacheUpkeep;
pub use usage::job_names::job_with_id;
pub use usage::record::UsageRecord;
pub use usage::report::{UsageDay, UsageGrouping, UsageQuery, UsageReport, UsageRow};
pub use usage::sheet::UsageSheet;
pub use wanted::choice::FileChoice;
pub use wanted::record::Wanted;
pub use wanted::{WantedRepo, clear_wanted, dismiss_wanted, read_wanted};
