//! Brings this node's part of the record of use into the cache, and gathers the parts of all nodes for a report.

use super::RunningNode;
use super::call::{Question, ask_for};
use crate::accounts::Database;
use crate::data::json_file;
use futures::future::join_all;
use hfcache_base::access::User;
use hfcache_base::{Error, Kind, NodeId, Result, blocking};
use hfcache_cache::{UsageQuery, UsageReport, UsageSheet};
use serde::de::DeserializeOwned;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

const ASK_TIMEOUT: Duration = Duration::from_secs(3);
const SAVE_TIMEOUT: Duration = Duration::from_secs(15);
/// A node that stops does not wait longer for its cluster. It stores the rest when it is back.
const LAST_SAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Most rows in a message.
const ROWS_MAX: usize = 1_500;

fn failed(error: anyhow::Error) -> Error {
    Error::new(Kind::Io, format!("{error:#}"))
}

impl RunningNode {
    /// Keeps the rows that are not stored yet in the data directory.
    pub async fn spool_usage(&self) -> Result<()> {
        let (sheet, data) = (self.access_control()?.record.unsaved(), self.data.clone());
        let write = move || {
            let path = data.unsaved_usage();
            if sheet.is_empty() {
                return if path.exists() { Ok(std::fs::remove_file(path)?) } else { Ok(()) };
            }
            data.write_atomic(&path, &serde_json::to_vec(&sheet)?, 0o600)
        };
        blocking::run(move || write().map_err(failed)).await
    }

    /// Takes over what the last process has spooled.
    pub fn resume_usage(&self) -> Result<()> {
        let spooled = json_file::read_or_discard(&self.data.unsaved_usage()).map_err(failed)?;
        spooled.map_or(Ok(()), |sheet| self.access_control()?.record.resume(sheet))
    }

    /// Light members leave this to a replica, which stores the rows of many of them at once.
    pub async fn save_usage(&self) -> Result<()> {
        let record = &self.access_control()?.record;
        if self.may_change_cache() && !self.metadata.is_light() {
            return record.save().await;
        }
        let send_all = async |sheet: UsageSheet| {
            let parts: Vec<_> = sheet.parts(ROWS_MAX).collect();
            join_all(parts.into_iter().map(|part| self.send_usage(part))).await.into_iter().collect()
        };
        record.save_with(send_all).await
    }

    async fn send_usage(&self, sheet: UsageSheet) -> Result<()> {
        let request = Question::SaveUsage(sheet);
        for other in self.cache_writers() {
            match ask_for::<bool>(self.net.as_ref(), other, &request, SAVE_TIMEOUT).await {
                Ok(_) => return Ok(()),
                Err(error) => tracing::debug!(node = %other, %error, "send the record of use"),
            }
        }
        Err(Error::new(Kind::Busy, "no node stores the record of use for this one"))
    }

    /// Saves the record of use before this node stops or leaves.
    pub async fn save_last_usage(&self) {
        let Ok(watch) = self.access_control() else { return };
        let save = async {
            let _unsorted = self.clock.within(ASK_TIMEOUT, watch.record.sort()).await;
            watch.record.collect(true)?;
            self.save_usage().await
        };
        if self.clock.within(LAST_SAVE_TIMEOUT, save).await.is_none_or(|saved| saved.is_err()) {
            tracing::info!("the record of use is stored when this node is back");
        }
    }

    /// A member only speaks for the users that it may have.
    fn limited_to(&self, node: NodeId, sheet: &UsageSheet) -> UsageSheet {
        let users = self.meta.map().rights_of(node).users;
        sheet.of_users(|uid| users.is_none_or(|users| users.contains(uid)))
    }

    pub(crate) async fn save_usage_of(&self, from: NodeId, sheet: UsageSheet) -> Result<bool> {
        self.authorized_writer()?;
        self.access_control()?
            .record
            .save_for_other(self.limited_to(from, &sheet.checked()?))
            .await
            .map(|()| true)
    }

    pub(crate) async fn recent_usage(&self, from: NodeId, query: &UsageQuery) -> Result<UsageSheet> {
        let sheet = self.limited_to(from, &self.access_control()?.record.recent(query).await);
        if sheet.len() > ROWS_MAX { Err(Kind::TooLarge.into()) } else { Ok(sheet) }
    }

    /// Asks all other members that run. Returns the answers, and the names of those that have none.
    pub async fn ask_members<T: DeserializeOwned>(
        &self,
        request: &Question,
    ) -> Result<(Vec<(NodeId, String, T)>, Vec<String>)> {
        let map = self.map_with_light_members(true).await?;
        let others: Vec<_> = map.nodes.values().filter(|node| node.id != self.net.me()).collect();
        let asked = others.iter().map(|node| ask_for::<T>(self.net.as_ref(), node.id, request, ASK_TIMEOUT));
        let (mut answers, mut silent) = (Vec::new(), Vec::new());
        for (node, answer) in others.iter().zip(join_all(asked.collect::<Vec<_>>()).await) {
            match answer {
                Ok(answer) => answers.push((node.id, node.name.clone(), answer)),
                Err(_) => silent.push(node.name.clone()),
            }
        }
        Ok((answers, silent))
    }

    /// What this user may see of the record. `None` is anybody.
    pub async fn usage_report(&self, query: UsageQuery, user: Option<&User>) -> Result<UsageReport> {
        let record = &self.access_control()?.record;
        let query = record.prepare(query, user).await?;
        let request = Question::RecentUsage(query.clone());
        let (answers, silent_nodes) = self.ask_members::<UsageSheet>(&request).await?;
        let mut recent = vec![record.recent(&query).await];
        recent.extend(
            answers
                .into_iter()
                .filter_map(|(node, _, sheet)| Some(self.limited_to(node, &sheet.checked().ok()?))),
        );
        let mut report = record.report(query, recent).await?;
        let names = self.user_names(report.rows.iter().filter_map(|row| row.uid).collect()).await?;
        report.rows.iter_mut().for_each(|row| row.user = row.uid.and_then(|uid| names.get(&uid).cloned()));
        Ok(UsageReport { silent_nodes, ..report })
    }

    /// What this machine calls these users of the cluster.
    pub async fn user_names(&self, uids: BTreeSet<u32>) -> Result<HashMap<u32, String>> {
        let ids = self.config.mount.ids().map_err(failed)?;
        blocking::run(move || {
            let names = Database::Passwd
                .names(&uids.iter().filter_map(|uid| ids.users.to_local(*uid)).collect::<Vec<_>>());
            let name = |uid| {
                ids.users
                    .to_local(uid)
                    .and_then(|local| names.get(&local).cloned())
                    .unwrap_or_else(|| uid.to_string())
            };
            Ok(uids.into_iter().map(|uid| (uid, name(uid))).collect())
        })
        .await
    }

    /// The user of the cluster with this name or number on this machine.
    pub async fn user_id(&self, name: String) -> Result<u32> {
        let ids = self.config.mount.ids().map_err(failed)?;
        let find = move || {
            let local = Database::Passwd
                .id(&name)
                .map_err(|error| Error::new(Kind::Invalid, format!("{error:#}")))?;
            Ok(ids.users.to_cluster(local).unwrap_or(local))
        };
        blocking::run(find).await
    }
}
