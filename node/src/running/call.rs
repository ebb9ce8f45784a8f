//! Calls that nodes make for the commands of administrators. Encoded as JSON, so that nodes of different
//! versions understand each other: older ones ignore what they do not know and send their status.

use super::activity::TrafficSum;
use hfcache_base::seam::{Call, Net, ServiceId};
use hfcache_base::{Epoch, Error, InodeId, Kind, NodeId, Result};
use hfcache_cache::{UsageQuery, UsageSheet};
use hfcache_layout::RepoId;
use hfcache_storage::{CompressOrder, ScrubOrder};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::time::Duration;

/// Maximum size of a reply.
const REPLY_MAX: usize = 1 << 20;

/// What a node is asked for; by default, its [`NodeInfo`](super::node_info::NodeInfo).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusRequest {
    /// Send [`TrafficStatus`](super::activity::TrafficStatus).
    pub traffic: bool,
    /// Read this, and send [`HasRead`](super::read_ahead::HasRead).
    pub read: Option<FilePart>,
    /// Read these small files whole.
    pub read_small: Option<Vec<InodeId>>,
    pub scrub: Option<ScrubOrder>,
    /// Follow this order, and send [`CompressProgress`](hfcache_storage::CompressProgress).
    pub compress: Option<CompressOrder>,
    /// Send [`FileUse`](super::file_use::FileUse) of this file.
    pub file_use: Option<InodeId>,
    /// If that is a directory: the files whose local copies count.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files_below: Vec<InodeId>,
    /// Send the programs that use files in these directories of repositories.
    pub programs_in: Option<Vec<InodeId>>,
    /// Store these rows of the record of use for the caller, and then send `true`.
    pub usage: Option<UsageSheet>,
    /// Send the rows for this report that are not stored yet.
    pub recent_usage: Option<UsageQuery>,
    /// Send the files of the repository with this directory that are open or mapped.
    pub open_files_in: Option<InodeId>,
    /// Send the directories of the repositories with open files.
    pub open_repos: bool,
    /// Record the use of this commit for the caller, which may not write. Send whether it is still there.
    pub lease: Option<(RepoId, String)>,
    /// A program of the caller has a file of that commit open, so stop its removal.
    pub is_open: bool,
    /// Send whether the caller, which was a member at this epoch of the map, has been removed.
    pub removed_since: Option<Epoch>,
    /// Send the [`Status`](crate::health::report::Status) of the cluster, which a light member cannot work
    /// out.
    pub status: bool,
    /// The traffic of the caller, which is a light member.
    pub light_traffic: Option<TrafficSum>,
    /// The version of its program, along with its traffic.
    pub program: Option<String>,
    /// Send the last [`Contact`](super::light_traffic::Contact) with each light member.
    pub contacts: bool,
    /// The caller is starting at this address. Send another one at which it is running already, if any.
    pub starts_at: Option<SocketAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilePart {
    pub ino: InodeId,
    pub offset: u64,
    pub len: u64,
}

pub async fn ask_for<T: DeserializeOwned>(
    net: &dyn Net,
    node: NodeId,
    request: &StatusRequest,
    deadline: Duration,
) -> Result<T> {
    let head = serde_json::to_vec(request)
        .map_err(|e| Error::new(Kind::Internal, "encode request").with_source(e))?;
    let reply = net.call(node, Call::new(ServiceId::Status, head), deadline).await?;
    if reply.head.len() > REPLY_MAX {
        return Err(Error::new(Kind::Protocol, format!("a reply of {} bytes", reply.head.len())));
    }
    serde_json::from_slice(&reply.head).map_err(|e| Error::new(Kind::Protocol, "decode reply").with_source(e))
}
