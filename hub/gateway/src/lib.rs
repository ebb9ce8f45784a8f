//! Brings content into the cache, and makes the changes that commands ask for.
//!
//! Each module imports only those that follow it:
//!
//! ```text
//! load      gets one file for one user, wherever its bytes are
//! ahead     fetches what a job will ask for next
//! managed   changes that the node makes for commands
//! gateway   downloads what is missing
//! http      requests, responses and errors
//! ```

mod ahead;
pub mod gateway;
pub mod http;
pub mod load;
pub mod managed;

pub use ahead::copies::copy_next_shards;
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
pub use http::hub_names::{HUB_NAMES, INTERCEPT_ADDRESS};
pub use http::json::parse_json;
pub use http::mounted::{bare_url, is_mounted_url, locked_url, mounted_url};
pub use http::pages::{NoPage, Page, PageRequest, Pages};
pub use http::response::HubBody;
pub use http::route::RequestScope;
pub use load::FileLoader;
pub use load::lost::LostFiles;
pub use load::published::PublishedCache;
pub use load::shown::ShownFiles;
pub use managed::ManagedWriter;
pub use managed::adopt::require_root_in_place;
pub use managed::backup::RepoNames;
pub use managed::convert::{Conversion, Examination, unshare_blobs};
pub use managed::guests::Importer;
pub use managed::removal::{RemovalPreview, Removed, Remover};
pub use managed::restore::outcome::RestoredRepo;
pub use managed::restore::{EntryRestore, RestoreOptions};
pub use managed::sharing::Sharing;
pub use managed::withdraw::{WithdrawOptions, WithdrawalReach};
