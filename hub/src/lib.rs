//! The Hub endpoint: answers clients of the Hugging Face Hub from the cache that all users of the cluster share, so that
//! they work with `HF_ENDPOINT` alone, without a mount and without internet access. It reads through [`hfcache_files`],
//! never through the node's own mount.
//!
//! ```text
//! server     connections, and who is at the other end
//! gate       which requests are accepted at all
//! hub        answers requests               push      those that change something
//! cache      repositories, revisions and files in the shared tree        content   bytes of a file
//! route      what a request asks for         refusal   errors
//! describe   repositories as JSON            listing   files and directories as JSON
//! names      names in URLs and in the cache  naming    hashes that name content
//! revision   from a branch to its commit
//! push       uploads                         gateway   downloads from another Hub
//! pages      what people see in a browser     stored    what is in the cache, and what is missing
//! large      files for clients of Xet        pass      addresses that need no token
//! visit      repositories that are not public          rules     what may be downloaded
//! audit      who has done what                accounts  names of users
//! pieces     bodies that are still being read
//! threads    keeps all this apart from the node        node_files   calls to the node, and their limits
//! plain      a cache in a directory          bundle    repositories as files to carry
//! ```

mod accounts;
mod audit;
pub mod bundle;
mod cache;
mod connection;
mod damaged;
mod describe;
mod download;
#[doc(hidden)]
pub mod fuzz;
mod gate;
mod gateway;
mod hub;
mod large;
mod listing;
mod names;
mod naming;
mod node_files;
mod ollama;
mod pages;
mod pass;
mod peer;
mod pieces;
mod plain;
mod push;
mod refusal;
mod response;
mod revision;
mod route;
mod rules;
mod server;
mod stored;
mod threads;
mod tls;
mod visit;
mod visits;
mod wanted;

use hfcache_base::access;

pub use accounts::AccountNames;
pub use gateway::Gateways;
pub use gateway::service::gateway;
pub use gateway::upstream::{UpstreamOptions, http_client};
pub use hfcache_base::access::User;
pub use hub::{Hub, HubOptions};
pub use listing::RepoFile;
pub use names::{RepoAt, RepoId, RepoKind};
pub use naming::git_oid;
pub use pages::{NoPage, Page, PageRequest, Pages};
pub use peer::of_unix as user_of_connection;
pub use plain::evict::{Decision, EvictionRules, EvictionVerdict, plan_eviction};
pub use plain::import::{ImportOptions, Imported, PlainImport, Refused};
pub use plain::pins::Pins;
pub use plain::scan::{CachedRepo, CachedRevision, Unfinished};
pub use plain::verify::{Defect, DefectiveFile, StoredHash, Verification, Verified};
pub use plain::{PlainCache, PlainFile, PlainRepo};
pub use response::HubBody;
pub use rules::DownloadRules;
pub use server::{TcpAccess, serve_tcp, serve_unix};
pub use stored::{MissingRepo, StoredRepo, hash_stored, is_pinned, missing_repos, stored_repos};
pub use threads::EndpointThreads;
pub use tls::Tls;
pub use wanted::{Wanted, WantedRepo, clear_wanted, read_wanted};
