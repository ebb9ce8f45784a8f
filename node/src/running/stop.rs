//! Stops the node, with a reason: a signal, a request through the admin socket, or a failure.

use std::sync::Arc;
use tokio::sync::watch;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// A stop on request; exit status 0.
    Wished(String),
    /// Like [`End::Wished`], but the mount, open files and locks stay for the next process.
    Replaced,
    /// A stop after a failure; exit status 1.
    Broken(String),
    /// Restarts with a new process, because the node lost its session and with it all locks.
    Restart(String),
}

/// A handle that stops the node. Can be cloned; only the first call has an effect.
#[derive(Clone, Debug)]
pub struct Stop(Arc<watch::Sender<Option<End>>>);

impl Default for Stop {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(None)))
    }
}

impl Stop {
    pub fn request(&self, reason: &str) {
        self.end(End::Wished(reason.into()));
    }

    pub fn replaced(&self) {
        self.end(End::Replaced);
    }

    pub fn broken(&self, reason: impl Into<String>) {
        self.end(End::Broken(reason.into()));
    }

    pub fn restart(&self, reason: &str) {
        self.end(End::Restart(reason.into()));
    }

    fn end(&self, end: End) {
        self.0.send_if_modified(|now| {
            let first = now.is_none();
            if first {
                *now = Some(end);
            }
            first
        });
    }

    pub async fn wait(&self) -> End {
        let mut watch = self.0.subscribe();
        loop {
            if let Some(end) = watch.borrow_and_update().clone() {
                return end;
            }
            // The sender is in `self`, so this cannot fail.
            if watch.changed().await.is_err() {
                return End::Broken("the stop channel was closed".into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_first_wish_counts() {
        let stop = Stop::default();
        let waiting = tokio::spawn({
            let stop = stop.clone();
            async move { stop.wait().await }
        });
        stop.request("a");
        stop.broken("b");
        assert_eq!(waiting.await.unwrap(), End::Wished("a".into()));
        assert_eq!(stop.wait().await, End::Wished("a".into()));
    }
}
