//! What the node does for the requests of commands, and of other nodes.

pub mod cache;
pub mod chunks_done;
pub mod compress;
pub mod config;
pub mod diagnose;
pub mod disk;
pub mod exposure;
pub mod members;
pub mod meta;
pub mod peers;
mod prelude;
pub mod space;
pub mod suspend;
pub mod trash;

use crate::admin::server::Handler;
use crate::admin::{AdminRequest, Progress, Requester};
use crate::running::RunningNode;
use async_trait::async_trait;
use cache::on_repo::OnRepo;
use cache::{changes, convert, copies, downloads, managed, pods, questions, stored, usage, warm};
use diagnose::{fsck, mtu, private, scrub, settle, status, upstream, why};
use futures::FutureExt;
use futures::future::BoxFuture;
use hfcache_base::{Error, Kind, Result};
use members::{allow, drain, leave, list, maintenance, remove, rotate_key, token};
use meta::restore;
use serde_json::Value;
use space::{quota, rate, share};
use std::sync::Arc;
use std::time::Duration;

type Run = for<'a> fn(Value, &'a Requests, &'a Progress) -> BoxFuture<'a, Result<Value>>;

/// Most time for a request of an ordinary user.
const USER_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The name of a request, and the function that handles it.
fn entry<R: AdminRequest>() -> (&'static str, Run) {
    (R::OP, |request, from, progress| run::<R>(request, from, progress).boxed())
}

/// The only place that decides who may make which request.
async fn run<R: AdminRequest>(request: Value, from: &Requests, progress: &Progress) -> Result<Value> {
    let request: R = serde_json::from_value(request)
        .map_err(|e| Error::new(Kind::Protocol, format!("parse request: {e}")))?;
    let reply = match &from.caller {
        Requester::Owner => request.handle(&from.node, progress).await.map_err(|e| explain(&from.node, e))?,
        Requester::User(user) if R::TAKES_LONG => {
            request.for_user(user)?.handle(&from.node, progress).await?
        }
        Requester::User(user) => {
            let handled = request.for_user(user)?.handle(&from.node, progress);
            tokio::time::timeout(USER_TIMEOUT, handled).await.unwrap_or_else(|_| Err(too_slow()))?
        }
    };
    serde_json::to_value(reply).map_err(|e| Error::new(Kind::Internal, "encode reply").with_source(e))
}

/// Says where a command works that this node may not execute.
fn explain(node: &RunningNode, e: Error) -> Error {
    let map = node.meta.map();
    let me = node.net.me();
    if e.kind() != Kind::NotPermitted || map.trusts(me) {
        return e;
    }
    let message = format!(
        "the cluster only allows this node to: {}. Run the command on {}",
        map.rights_of(me),
        trusted_node(node)
    );
    Error::new(Kind::NotPermitted, message)
}

fn trusted_node(node: &RunningNode) -> String {
    let map = node.meta.map();
    map.nodes.values().find(|other| map.trusts(other.id)).map_or("another node", |able| &able.name).to_owned()
}

fn too_slow() -> Error {
    let minutes = USER_TIMEOUT.as_secs() / 60;
    Error::new(
        Kind::TimedOut,
        format!(
            "stopped after {minutes} minutes. Run the command again to continue, or ask for less at a time"
        ),
    )
}

/// Passes the requests of a caller to their handlers.
pub struct Requests {
    pub node: Arc<RunningNode>,
    pub caller: Requester,
}

#[async_trait]
impl Handler for Requests {
    async fn handle(&self, op: &str, request: Value, progress: Progress) -> Result<Value> {
        let on_replicas = [
            entry::<allow::Allow>(),
            entry::<disk::List>(),
            entry::<disk::Add>(),
            entry::<disk::Drain>(),
            entry::<disk::Remove>(),
            entry::<drain::Drain>(),
            entry::<drain::Undrain>(),
            entry::<fsck::Fsck>(),
            entry::<leave::Cancel>(),
            entry::<list::ListMembers>(),
            entry::<maintenance::Plan>(),
            entry::<convert::TurnOn>(),
            entry::<convert::TurnOff>(),
            entry::<meta::Backup>(),
            entry::<meta::Check>(),
            entry::<meta::List>(),
            entry::<restore::Restore>(),
            entry::<remove::Check>(),
            entry::<remove::Remove>(),
            entry::<rotate_key::RotateKey>(),
            entry::<compress::Compress>(),
            entry::<scrub::Scrub>(),
            entry::<share::Set>(),
            entry::<share::Clear>(),
            entry::<token::Create>(),
            entry::<token::List>(),
            entry::<token::Revoke>(),
        ];
        if self.node.metadata.is_light() && on_replicas.iter().any(|(name, _)| *name == op) {
            let reason =
                format!("a light member cannot do this. Run the command on {}", trusted_node(&self.node));
            return Err(Error::new(Kind::NotPermitted, reason));
        }
        let everywhere = [
            entry::<config::CheckStart>(),
            entry::<config::GetOutdated>(),
            entry::<config::SetLogLevel>(),
            entry::<mtu::CheckMtu>(),
            entry::<upstream::CheckUpstream>(),
            entry::<private::FindPrivateInNameOnly>(),
            entry::<leave::Leave>(),
            entry::<managed::GetManaged>(),
            entry::<managed::SetManaged>(),
            entry::<OnRepo<changes::Action>>(),
            entry::<OnRepo<changes::Adopt>>(),
            entry::<OnRepo<changes::OpenInbox>>(),
            entry::<OnRepo<changes::Restrict>>(),
            entry::<OnRepo<changes::ChangeReaders>>(),
            entry::<OnRepo<changes::Unpin>>(),
            entry::<cache::removal::RemoveRevisions>(),
            entry::<cache::backup::AskForBackup>(),
            entry::<cache::prune::Prune>(),
            entry::<cache::mirror::CheckMirror>(),
            entry::<cache::mirror::GetMirrorWay>(),
            entry::<cache::mirror::ListMirror>(),
            entry::<cache::mirror::GetRepoStates>(),
            entry::<cache::mirror::OpenMirrorStaging>(),
            entry::<cache::mirror::ChangeMirror>(),
            entry::<pods::SetPodPins>(),
            entry::<pods::GetPinningMachines>(),
            entry::<quota::Du>(),
            entry::<quota::Set>(),
            entry::<quota::Get>(),
            entry::<quota::List>(),
            entry::<rate::Set>(),
            entry::<rate::Get>(),
            entry::<rate::List>(),
            entry::<share::List>(),
            entry::<settle::Settle>(),
            entry::<suspend::PrepareSuspend>(),
            entry::<status::GetStatus>(),
            entry::<status::GetMetrics>(),
            entry::<status::GetNodeInfo>(),
            entry::<status::GetOwnFault>(),
            entry::<status::GetOverview>(),
            entry::<trash::List>(),
            entry::<trash::Empty>(),
            entry::<trash::Retention>(),
            entry::<trash::restore::Restore>(),
            entry::<copies::GetCopies>(),
            entry::<downloads::GetDownloads>(),
            entry::<stored::HashStored>(),
            entry::<meta::CheckIndex>(),
            entry::<cache::space::GetSpace>(),
            entry::<usage::GetUsage>(),
            entry::<cache::wanted::GetWanted>(),
            entry::<cache::withdraw::Withdraw>(),
            entry::<cache::withdraw::ListWithdrawals>(),
            entry::<OnRepo<questions::GetHubVisibility>>(),
            entry::<OnRepo<questions::GetPublishedFiles>>(),
            entry::<OnRepo<questions::GetRefs>>(),
            entry::<OnRepo<questions::GetStoredName>>(),
            entry::<questions::GetStamps>(),
            entry::<questions::GetSummaries>(),
            entry::<cache::space::GetReposInUse>(),
            entry::<warm::Warm>(),
            entry::<warm::Orders>(),
            entry::<why::Why>(),
            entry::<status::HasMajority>(),
            entry::<status::IsLeader>(),
        ];
        match everywhere.into_iter().chain(on_replicas).find(|(name, _)| *name == op) {
            Some((_, run)) => run(request, self, &progress).await,
            None => Err(Error::new(Kind::Protocol, format!("this node does not know the request {op:?}"))),
        }
    }
}
