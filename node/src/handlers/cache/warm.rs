//! Copies files to the disks of nodes: once, or as a standing order.

use crate::handlers::prelude::*;
use crate::running::member_names::find;
use crate::running::node_info::ask_all;
use crate::running::orders::{Order, is_meant, is_pattern};
use crate::running::read_ahead::{Part, add, walk, warm};
use futures::{StreamExt, stream};
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::MetaView;
use hfcache_base::{ClusterMap, InodeId, Node, NodeId, NodeState};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Most nodes that read at a time. They pass the data on to each other, so many hardly take longer than a
/// few.
const CONCURRENT_NODES: usize = 1_024;
/// Most files and bytes of a request, whose parts are all in memory. A sparse file can have any size.
const FILES_MAX: u64 = 10_000_000;
const BYTES_MAX: u64 = 32 << 40;
const INFO_TIMEOUT: Duration = Duration::from_secs(2);

fn is_off(node: &Node) -> bool {
    node.id.is_light() && node.state == NodeState::Out
}

/// The members that these names, IDs and patterns mean, with their names. A pattern leaves out light members
/// that are off.
fn members(map: &ClusterMap, typed: &[String]) -> Result<BTreeMap<NodeId, String>> {
    let mut found = BTreeMap::new();
    for typed in typed {
        let mut meant: Vec<_> =
            map.nodes.values().filter(|node| is_pattern(typed) && is_meant(typed, &node.name)).collect();
        if meant.is_empty() {
            meant.push(find(map, typed)?);
        } else {
            meant.retain(|node| !is_off(node));
        }
        found.extend(meant.into_iter().map(|node| (node.id, node.name.clone())));
    }
    Ok(found)
}

/// Makes nodes read these files.
#[derive(Serialize, Deserialize)]
pub struct Warm {
    pub files: Vec<(InodeId, u64)>,
    /// The paths to warm, with everything below them.
    pub paths: Vec<PathBuf>,
    /// The nodes as typed; empty for this node.
    pub nodes: Vec<String>,
    #[serde(skip)]
    pub user: Option<User>,
}

#[derive(Serialize, Deserialize)]
pub struct WarmProgress {
    pub done: u64,
    pub of: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WarmedNode {
    pub node: NodeId,
    pub name: String,
    /// How much of the files it has.
    pub bytes: u64,
    /// Why it does not have all.
    pub error: Option<String>,
}

impl AdminRequest for Warm {
    const OP: &str = "warm";
    const TAKES_LONG: bool = true;
    type Reply = Vec<WarmedNode>;

    /// Makes this node do what the user could also do by reading the files.
    fn for_user(self, user: &User) -> Result<Self> {
        let reason = "only root may copy files to other nodes; leave out --nodes, or use sudo";
        let own = Some(Self { user: Some(user.clone()), ..self }).filter(|warm| warm.nodes.is_empty());
        own.ok_or_else(|| Error::new(Kind::NotPermitted, reason))
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Vec<WarmedNode>> {
        let mut members = if self.nodes.is_empty() {
            BTreeMap::new()
        } else {
            members(&node.map_with_light_members(false).await?, &self.nodes)?
        };
        if self.nodes.is_empty() {
            members.insert(node.net.me(), node.config.name.clone());
        }
        let mut found = Vec::new();
        // With the size that they really have.
        let tops = |view: &dyn MetaView| -> Result<Vec<InodeId>> {
            let named =
                self.paths.iter().map(|path| Ok(node.paths.find_for(view, path, self.user.as_ref())?.ino));
            let is_file = |ino: &InodeId| view.attr(*ino).is_ok_and(|attr| attr.kind == FileKind::File);
            self.files.iter().map(|(ino, _)| *ino).filter(is_file).map(Ok).chain(named).collect()
        };
        let mut absent = Vec::new();
        let mut files = 0;
        let mut bytes = 0_u64;
        let fits = |files, bytes| files <= FILES_MAX && bytes <= BYTES_MAX;
        for top in node.meta.read_recorded(QUORUM_TIMEOUT, tops).await? {
            let visit = |file: &Attr| {
                files += 1;
                bytes = bytes.saturating_add(file.size);
                if fits(files, bytes) {
                    found.push((file.ino, file.size));
                    absent.extend(file.is_absent().then_some(file.ino));
                }
            };
            progress.during(walk(node.meta.as_ref(), top, visit)).await?;
            if !fits(files, bytes) {
                let reason = format!("warm at most {FILES_MAX} files and {} TiB at a time", BYTES_MAX >> 40);
                return Err(Error::new(Kind::TooLarge, reason));
            }
        }
        // Small files that share a cell have neighbouring inodes.
        found.sort_unstable();
        let mut parts = Vec::new();
        found.into_iter().for_each(|(ino, size)| add(&mut parts, ino, size));
        if !absent.is_empty() {
            let user = &self.user.clone().unwrap_or(User::SUPERUSER);
            let got = progress.during(Box::pin(node.loader()?.get_inodes(user, absent))).await;
            got.map_err(|e| e.context("get an evicted file again"))?;
        }
        let all = AtomicU64::new(0);
        let parts = parts.as_slice();
        let of = parts.iter().map(Part::bytes).sum::<u64>().saturating_mul(members.len() as u64);
        let one = async |(id, name): (NodeId, String)| {
            let own = AtomicU64::new(0);
            let done = |bytes| {
                own.fetch_add(bytes, Ordering::Relaxed);
                progress.try_send(WarmProgress { done: all.fetch_add(bytes, Ordering::Relaxed) + bytes, of });
            };
            let error = warm(node.net.as_ref(), id, parts, &done).await.err().map(|e| e.to_string());
            WarmedNode { node: id, name, bytes: own.into_inner(), error }
        };
        let mut warmed: Vec<_> =
            stream::iter(members).map(one).buffer_unordered(CONCURRENT_NODES).collect().await;
        warmed.sort_by_key(|warmed| warmed.node);
        Ok(warmed)
    }
}

/// Changes the standing orders for these directories, and returns all orders.
#[derive(Default, Serialize, Deserialize)]
pub struct Orders {
    pub paths: Vec<PathBuf>,
    /// The nodes as typed; empty for this node. `None` removes the orders.
    pub nodes: Option<Vec<String>>,
    /// The nodes are names, also of those that have not joined yet.
    pub by_name: bool,
}

#[derive(Serialize, Deserialize)]
pub struct ListedOrder {
    pub path: String,
    pub patterns: Vec<String>,
    pub nodes: Vec<KeepingNode>,
}

#[derive(Serialize, Deserialize)]
pub struct KeepingNode {
    pub node: NodeId,
    pub name: String,
    /// `None` if it does not answer, or has not looked yet.
    pub percent: Option<u64>,
    pub error: Option<String>,
}

impl AdminRequest for Orders {
    const OP: &str = "warm-orders";
    type Reply = Vec<ListedOrder>;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Vec<ListedOrder>> {
        let mut map = node.map_with_light_members(false).await?;
        let name = |typed: &String| {
            Ok(if self.by_name || is_pattern(typed) {
                typed.clone()
            } else {
                find(&map, typed)?.name.clone()
            })
        };
        let nodes = match &self.nodes {
            Some(typed) if typed.is_empty() => vec![node.config.name.clone()],
            typed => typed.iter().flatten().map(name).collect::<Result<_>>()?,
        };
        let changes = |view: &dyn MetaView| -> Result<Vec<Order>> {
            let gone = Order::all(view)?
                .into_iter()
                .filter(|order| !self.paths.is_empty() && view.attr(order.dir).is_err());
            let gone = gone.map(|order| Ok(Order { nodes: Vec::new(), ..order }));
            gone.chain(self.paths.iter().map(|path| order(node, view, path, &nodes))).collect()
        };
        for order in node.meta.read(QUORUM_TIMEOUT, changes).await? {
            node.meta.commit(order.op()).await.map_err(|e| e.context("store the order"))?;
        }
        let orders = node.meta.read(QUORUM_TIMEOUT, Order::all).await?;
        map.nodes
            .retain(|_, member| !is_off(member) && orders.iter().any(|order| order.is_for(&member.name)));
        let info: BTreeMap<_, _> =
            ask_all(node.net.as_ref(), map.nodes.keys().copied(), INFO_TIMEOUT).await.into_iter().collect();
        let listed = |view: &dyn MetaView, order: Order| {
            let keeping = map.nodes.values().filter(|member| order.is_for(&member.name)).map(|member| {
                let info = info.get(&member.id).and_then(|info| info.as_ref().ok());
                let kept = info.and_then(|info| info.kept.iter().find(|kept| kept.directory == order.dir.0));
                let percent =
                    kept.map(|kept| kept.bytes.saturating_mul(100).checked_div(kept.of).unwrap_or(100));
                KeepingNode {
                    node: member.id,
                    name: member.name.clone(),
                    percent,
                    error: kept.and_then(|kept| kept.error.clone()),
                }
            });
            let path = node.paths.describe(&view.path(order.dir).ok()?);
            let nodes = keeping.collect();
            Some(ListedOrder { path, patterns: order.nodes, nodes })
        };
        let all = |view: &dyn MetaView| {
            Ok(Order::all(view)?.into_iter().filter_map(|order| listed(view, order)).collect())
        };
        node.meta.read(QUORUM_TIMEOUT, all).await
    }
}

fn order(node: &RunningNode, view: &dyn MetaView, path: &Path, nodes: &[String]) -> Result<Order> {
    let dir = node.paths.find_for(view, path, None)?;
    let shown = path.display();
    if dir.kind != FileKind::Directory {
        return Err(Error::new(
            Kind::NotDirectory,
            format!("{shown} is a file; an order needs a directory or repository"),
        ));
    }
    if nodes.is_empty() && Order::of(view, dir.ino).is_none() {
        return Err(Error::new(
            Kind::NotFound,
            format!("there is no order for {shown}; `hfcache warm --list` shows all"),
        ));
    }
    Ok(Order { dir: dir.ino, nodes: nodes.to_vec() })
}
