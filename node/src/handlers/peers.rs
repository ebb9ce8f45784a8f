//! Answers the [`Question`]s of other nodes.

use crate::health;
use crate::running::RunningNode;
use crate::running::call::Question;
use crate::running::light_traffic::Contact;
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::seam::{Answer, Service};
use hfcache_base::{Error, Kind, NodeId, Result};
use hfcache_storage::CompressOrder;
use serde::Serialize;
use std::sync::Arc;

/// The longest version that a light member may report.
const PROGRAM_MAX: usize = 40;

/// Serves [`hfcache_base::seam::ServiceId::Status`].
pub struct PeerQuestions(pub Arc<RunningNode>);

#[async_trait]
impl Service for PeerQuestions {
    async fn serve(&self, from: NodeId, head: Bytes, _body: Bytes) -> Result<Answer> {
        let node = &self.0;
        // Neither `status` nor `recover` may count such a node as a voter that is up.
        if let Some(waiting) = node.metadata.old_copy() {
            return Err(Error::new(Kind::Unavailable, waiting));
        }
        let question = Question::decode(&head)?;
        if !may_ask(node, from, &question) {
            return Err(Error::new(Kind::Unauthorized, format!("{from} may not ask this")));
        }
        match question {
            Question::Info => answer(node.fresh_info().await),
            Question::ClusterStatus => answer(health::collect(node).await?),
            Question::Traffic => answer(node.traffic_with_subscribers().await),
            Question::Contacts => answer(node.contacts()),
            Question::ReportTraffic { sum, program } => {
                let program = (program.len() <= PROGRAM_MAX).then_some(program);
                node.contacts.lock().insert(from, Contact { time: node.clock.wall(), program });
                node.light_traffic.note(from, sum, node.clock.now());
                answer(())
            }
            Question::Read(part) => answer(node.read_part(part).await?),
            Question::ReadSmall(files) => answer(node.read_small(&files).await?),
            Question::Scrub(order) => {
                node.store.scrub(order);
                answer(node.fresh_info().await)
            }
            Question::Compress(order) => answer(node.store.compress(order)?),
            Question::FileUse { ino, below } => answer(node.file_use(ino, &below).await?),
            Question::OpenFilesIn(repo) => answer(node.open_files_in(repo).await?),
            Question::OpenRepos => answer(node.open_repos_here().await?),
            Question::ConfirmWithdrawals(repos) => {
                node.access_control()?.confirm_withdrawals().await?;
                answer(node.programs_in(&repos).await?)
            }
            Question::SaveUsage(sheet) => answer(node.save_usage_of(from, sheet).await?),
            Question::RecentUsage(query) => answer(node.recent_usage(from, &query).await?),
            Question::RecordUse { .. } | Question::RecordDirectoryUse(_) if !node.may_change_cache() => {
                Err(Error::new(Kind::NotPermitted, "this node may not change the cache"))
            }
            Question::RecordUse { repo, commit } => {
                answer(node.cache_space()?.uses.protect(&repo, &commit).await?)
            }
            Question::RecordDirectoryUse(file) => {
                answer(node.cache_space()?.uses.protect_directory(file).await?)
            }
            Question::RemovedSince(epoch) => {
                let map = node.meta.map();
                let is_member =
                    map.nodes.contains_key(&from) || node.meta.read_stale().light_member(from)?.is_some();
                answer(map.epoch >= epoch && !is_member)
            }
            Question::FindTwin(addr) => answer(node.find_twin(from, addr).await?),
        }
    }
}

fn may_ask(node: &RunningNode, from: NodeId, question: &Question) -> bool {
    match question {
        Question::Compress(CompressOrder::Status) => true,
        Question::Compress(_) | Question::Scrub(_) => node.meta.map().trusts(from),
        Question::ReportTraffic { .. } => from.is_light(),
        _ => true,
    }
}

fn answer(value: impl Serialize) -> Result<Answer> {
    let head =
        serde_json::to_vec(&value).map_err(|e| Error::new(Kind::Internal, "encode answer").with_source(e))?;
    Ok(Answer { head: head.into(), body: Bytes::new() })
}
