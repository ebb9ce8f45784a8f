//! Notifications that must arrive before a change counts as applied on this node. They may block on a lock
//! held by a request, so threads of their own send them, and nobody waits for long.

use super::front::{Front, FrontCache};
use crate::file::Growing;
use futures::future::join_all;
use hfcache_base::seam::{Clock, Wait};
use hfcache_base::{InodeId, Result, blocking};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc, oneshot};

/// Most queued notifications.
const NOTICES_MAX: usize = 1 << 14;

/// Several, because some may block.
const THREADS: usize = 4;

/// Directory and name.
pub(crate) type Name = (InodeId, Vec<u8>);

pub(super) enum Notification {
    Grown(Growing),
    /// The page that has this offset is outdated.
    Page(InodeId, u64),
    /// This name was removed or refers to something else.
    Gone(Name),
    /// Attributes behind this name have changed: look it up again.
    Doubtful(Name),
}

impl Notification {
    fn send(self, front: &dyn FrontCache) {
        match self {
            Self::Grown(growing) => front.grown(growing.file.ino, growing.old_last_page(), growing.size),
            Self::Page(ino, offset) => front.page_changed(ino, offset),
            Self::Gone((dir, name)) => front.name_gone(dir, &name),
            Self::Doubtful((dir, name)) => front.expire_name(dir, &name),
        }
    }
}

/// Resolves when the notification was sent; an error means that it never will be.
pub(super) type Sent = oneshot::Receiver<()>;

/// Resolves when all notifications were sent, or after `timeout`.
pub(super) fn all_sent(clock: &Arc<dyn Clock>, notifications: Vec<Sent>, timeout: Duration) -> Option<Wait> {
    if notifications.is_empty() {
        return None;
    }
    let clock = Arc::clone(clock);
    Some(Box::pin(async move {
        let sent = async {
            if join_all(notifications).await.iter().any(Result::is_err) {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = sent => {}
            () = clock.sleep(timeout) => {}
        }
    }))
}

pub(super) struct Notifier(mpsc::Sender<(Notification, oneshot::Sender<()>)>);

impl Notifier {
    /// The threads end when this is dropped.
    pub(super) fn start(front: &Front) -> Result<Self> {
        let (send, notifications) = mpsc::channel(NOTICES_MAX);
        let notifications = Arc::new(Mutex::new(notifications));
        for _ in 0..THREADS {
            let front = Arc::clone(front);
            let notifications = Arc::clone(&notifications);
            blocking::start("notify", async move {
                let next = async || notifications.lock().await.recv().await;
                while let Some::<(Notification, oneshot::Sender<()>)>((notification, sent)) = next().await {
                    if let Some(front) = front.get() {
                        notification.send(front.as_ref());
                    }
                    // The waiter may have timed out.
                    let _ = sent.send(());
                }
            })?;
        }
        Ok(Self(send))
    }

    /// Queues a notification, or drops it if the queue is full.
    pub(super) fn send(&self, notification: Notification) -> Sent {
        let (done, sent) = oneshot::channel();
        let _dropped = self.0.try_send((notification, done));
        sent
    }
}
