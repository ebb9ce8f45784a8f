//! Keeps this node in the list of running nodes, and answers the users of this machine at its socket there.

use super::{Next, Worker};
use crate::admin::{Requester, users};
use crate::data::registry::Registration;
use crate::handlers::Requests;
use crate::hub;
use crate::running::RunningNode;
use crate::socket::bind_for_all;
use hfcache_base::access::User;
use hfcache_base::{Error, Kind, Result};
use hfcache_fuse::export::Ids;
use parking_lot::Mutex;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub struct StayListed {
    node: Arc<RunningNode>,
    ids: Ids,
    registration: Arc<Mutex<Registration>>,
    /// The identity of the socket, and the task that serves it.
    serving: Option<(Identity, JoinSet<()>)>,
}

/// Inode and mode.
type Identity = (u64, u32);

fn identity(socket: &Path) -> std::io::Result<Identity> {
    socket.symlink_metadata().map(|about| (about.ino(), about.mode()))
}

impl StayListed {
    pub const fn new(node: Arc<RunningNode>, ids: Ids, registration: Arc<Mutex<Registration>>) -> Self {
        Self { node, ids, registration, serving: None }
    }

    fn serve(&self, socket: &Path) -> std::io::Result<(Identity, JoinSet<()>)> {
        let (node, ids) = (self.node.clone(), self.ids.clone());
        let handler = move |user| {
            let anonymous = || User { uid: ids.anon.uid, gids: vec![ids.anon.gid] };
            let user = hub::in_cluster(&ids, &user).unwrap_or_else(anonymous);
            Requests { node: node.clone(), caller: Requester::User(user) }
        };
        let listener = bind_for_all(socket)?;
        let mut task = JoinSet::new();
        task.spawn(async move {
            if let Err(e) = users::serve(listener, handler).await {
                tracing::warn!(error = format!("{e:#}"), "serve users");
            }
        });
        Ok((identity(socket)?, task))
    }
}

impl Worker for StayListed {
    const NAME: &str = "stay-listed";

    async fn step(&mut self) -> Result<Next> {
        let socket = self.registration.lock().renew();
        if let Some(socket) = socket
            && self.serving.as_ref().is_none_or(|(own, _)| identity(&socket).ok() != Some(*own))
        {
            self.serving = Some(self.serve(&socket).map_err(|e| {
                let reason = format!("only root can ask this node: bind {}: {e}", socket.display());
                Error::new(Kind::Invalid, reason)
            })?);
        }
        Ok(Next::Every(CHECK_INTERVAL))
    }
}
