//! Standing orders: "keep this directory on these nodes". Each is an extended attribute of the root, so every
//! node knows it.

use globset::Glob;
use hfcache_base::meta::{Op, XattrMode};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_cache::{is_pinned, repo_above};
use hfcache_layout::RepoKind;
use hfcache_storage::{EvictionPriority, PriorityOf};
use serde::{Deserialize, Serialize};

const PREFIX: &str = "trusted.hfcache.keep.";
/// Means every node.
const ALL: &str = "all";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    pub dir: InodeId,
    /// Names or patterns, so that the order also holds for new and replaced nodes. Without any, there is no
    /// order.
    pub nodes: Vec<String>,
}

/// What a node has of an order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptStatus {
    pub directory: u64,
    pub bytes: u64,
    pub of: u64,
    pub error: Option<String>,
}

pub fn is_pattern(typed: &str) -> bool {
    typed == ALL || typed.contains(['*', '?', '[', '{'])
}

/// Whether a name or pattern of `--nodes` means the node with this name.
pub fn is_meant(pattern: &str, name: &str) -> bool {
    pattern == ALL
        || pattern == name
        || is_pattern(pattern) && Glob::new(pattern).is_ok_and(|glob| glob.compile_matcher().is_match(name))
}

fn attribute(dir: InodeId) -> Vec<u8> {
    format!("{PREFIX}{}", dir.0).into()
}

impl Order {
    pub fn of(view: &dyn MetaView, dir: InodeId) -> Option<Self> {
        Some(Self {
            dir,
            nodes: serde_json::from_slice(&view.xattr(InodeId::ROOT, &attribute(dir)).ok()??).ok()?,
        })
    }

    /// Includes those whose directory is gone.
    pub fn all(view: &dyn MetaView) -> Result<Vec<Self>> {
        let dir = |name: Vec<u8>| String::from_utf8(name).ok()?.strip_prefix(PREFIX)?.parse().ok();
        Ok(view
            .xattrs(InodeId::ROOT)?
            .into_iter()
            .filter_map(|name| Self::of(view, InodeId(dir(name)?)))
            .collect())
    }

    pub fn is_for(&self, name: &str) -> bool {
        self.nodes.iter().any(|pattern| is_meant(pattern, name))
    }

    /// Stores or removes it.
    pub fn op(&self) -> Op {
        let ino = InodeId::ROOT;
        let name = attribute(self.dir);
        let value = serde_json::to_vec(&self.nodes).unwrap_or_default();
        if self.nodes.is_empty() {
            Op::RemoveXattr { ino, name }
        } else {
            Op::SetXattr { ino, name, value, mode: XattrMode::Any, kill_sgid: false }
        }
    }
}

/// How much the copies of files matter on the node with this name.
pub fn priority(name: String) -> PriorityOf {
    Box::new(move |view, dir| {
        let above = |dir: &InodeId| view.parent(*dir).ok().filter(|parent| parent != dir);
        let is_ordered = |dir| Order::of(view, dir).is_some_and(|order| order.is_for(&name));
        match repo_above(view, dir) {
            _ if std::iter::successors(Some(dir), above).any(is_ordered) => EvictionPriority::Pinned,
            Some((_, repo)) if is_pinned(view, repo) => EvictionPriority::Pinned,
            Some((id, _)) if id.kind != RepoKind::Dataset => EvictionPriority::Model,
            _ => EvictionPriority::Ordinary,
        }
    })
}
