//! The questions that nodes ask each other, mostly for commands. Questions and answers are JSON, so that an answer can
//! get new fields.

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
/// The first byte of a question.
const LAYOUT: u8 = 15;

/// Each variant names its answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Question {
    /// [`NodeInfo`](super::node_info::NodeInfo).
    Info,
    /// The [`Status`](crate::health::report::Status) of the cluster, which a light member cannot work out.
    ClusterStatus,
    /// [`TrafficStatus`](super::activity::TrafficStatus).
    Traffic,
    /// The last [`Contact`](super::light_traffic::Contact) with each light member.
    Contacts,
    /// A light member reports its traffic and the version of its program. The answer is empty.
    ReportTraffic { sum: TrafficSum, program: String },
    /// Reads a part of a file into a local copy. The answer is empty.
    Read(FilePart),
    /// The same for small files, which are read whole.
    ReadSmall(Vec<InodeId>),
    /// Follows the order, and answers like `Info`.
    Scrub(ScrubOrder),
    /// Follows the order, and answers [`CompressProgress`](hfcache_storage::CompressProgress).
    Compress(CompressOrder),
    /// [`FileUse`](super::file_use::FileUse). For a directory, `below` are the files whose local copies count.
    FileUse { ino: InodeId, below: Vec<InodeId> },
    /// The open or mapped files of the repository with this directory, or those in a directory of the mirror.
    OpenFilesIn(InodeId),
    /// The directories of the repositories with open or mapped files.
    OpenRepos,
    /// Makes sure that withdrawn repositories are closed, and answers with the programs that still use these.
    ConfirmWithdrawals(Vec<InodeId>),
    /// Stores rows of the record of use for the caller, and answers `true`.
    SaveUsage(UsageSheet),
    /// The rows for this report that are not stored yet.
    RecentUsage(UsageQuery),
    /// Records the use of a commit for a caller that may not write, and answers whether the commit is still there.
    RecordUse { repo: RepoId, commit: String },
    /// Whether the caller, which was a member at this epoch of the map, has been removed.
    RemovedSince(Epoch),
    /// Another address at which the caller is running already, if any. The caller is starting at this one.
    FindTwin(SocketAddr),
    /// Records the use of a file outside of the cache for a caller that may not write. The answer is empty.
    RecordDirectoryUse(InodeId),
}

impl Question {
    pub fn decode(head: &[u8]) -> Result<Self> {
        let unknown = || Error::new(Kind::Protocol, "unknown question");
        let [LAYOUT, json @ ..] = head else { return Err(unknown()) };
        serde_json::from_slice(json).map_err(|e| unknown().with_source(e))
    }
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
    question: &Question,
    deadline: Duration,
) -> Result<T> {
    let mut head = vec![LAYOUT];
    serde_json::to_writer(&mut head, question)
        .map_err(|e| Error::new(Kind::Internal, "encode question").with_source(e))?;
    let reply = net.call(node, Call::new(ServiceId::Status, head), deadline).await?;
    if reply.head.len() > REPLY_MAX {
        return Err(Error::new(Kind::Protocol, format!("a reply of {} bytes", reply.head.len())));
    }
    serde_json::from_slice(&reply.head).map_err(|e| Error::new(Kind::Protocol, "decode reply").with_source(e))
}
