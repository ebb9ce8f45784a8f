//! Invalidates pages. That may block on pages being read, so a thread of its own does it, in order. Only who
//! has just got a lock waits for it.

use super::front::Front;
use crate::open::table::Table;
use hfcache_base::{InodeId, Result, blocking};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::oneshot;

/// Most queued notifications; if there are more, all open files are invalidated.
const NOTICES_MAX: usize = 1 << 14;

enum Notification {
    Pages(InodeId),
    /// Invalidate attributes again: a result on its way during the first invalidation may have brought back
    /// old ones.
    AttrsAgain(Vec<InodeId>),
    /// The pages of all open files.
    All,
    /// Everything queued before this was sent.
    Sent(oneshot::Sender<()>),
}

pub(super) struct StaleQueue {
    send: Sender<Notification>,
    state: Arc<Pending>,
}

#[derive(Default)]
struct Pending {
    count: AtomicU64,
    /// Whether something did not fit into the queue.
    overflow: AtomicBool,
}

impl StaleQueue {
    /// The thread ends when this is dropped.
    pub(super) fn start(front: &Front, table: &Arc<Table>) -> Result<Self> {
        let (send, receive) = channel(NOTICES_MAX);
        let state = Arc::<Pending>::default();
        let front = Arc::clone(front);
        let table = Arc::clone(table);
        let pending = Arc::clone(&state);
        blocking::start("invalidate", async move { invalidate(receive, &front, &table, &pending).await })?;
        Ok(Self { send, state })
    }

    fn push(&self, notification: Notification) {
        self.state.count.fetch_add(1, Ordering::SeqCst);
        if let Err(e) = self.send.try_send(notification) {
            if matches!(e, TrySendError::Full(_)) {
                // The thread is busy with the queue, so it will see this.
                self.state.overflow.store(true, Ordering::SeqCst);
            }
            self.state.count.fetch_sub(1, Ordering::SeqCst);
        }
    }

    pub(super) fn pages(&self, ino: InodeId) {
        self.push(Notification::Pages(ino));
    }

    pub(super) fn attrs_again(&self, inodes: Vec<InodeId>) {
        self.push(Notification::AttrsAgain(inodes));
    }

    pub(super) fn all(&self) {
        self.push(Notification::All);
    }

    /// Waits until everything queued so far was sent.
    pub(super) async fn sent(&self) {
        if self.state.count.load(Ordering::SeqCst) == 0 {
            return;
        }
        let (done, sent) = oneshot::channel();
        self.push(Notification::Sent(done));
        // An error means that the queue was full.
        let _ = sent.await;
    }
}

async fn invalidate(mut receive: Receiver<Notification>, front: &Front, table: &Table, pending: &Pending) {
    while let Some(notification) = receive.recv().await {
        let all = || {
            for file in table.files() {
                if let Some(front) = front.get() {
                    front.data_changed(file.ino);
                }
            }
        };
        match (notification, front.get()) {
            (Notification::Pages(ino), Some(front)) if table.is_open(ino) => front.data_changed(ino),
            (Notification::AttrsAgain(inodes), Some(front)) => {
                inodes.into_iter().for_each(|ino| front.attr_changed(ino))
            }
            (Notification::All, _) => all(),
            (Notification::Sent(sent), _) => {
                // Nobody may wait any more.
                let _ = sent.send(());
            }
            _ => {}
        }
        if pending.overflow.swap(false, Ordering::SeqCst) {
            all();
        }
        pending.count.fetch_sub(1, Ordering::SeqCst);
    }
}
