//! Which files the batches of this node are bringing, so that each is read once.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use tokio::sync::watch;

/// A channel closes when its batch ends.
#[derive(Clone, Default)]
pub(crate) struct Claims(Arc<Mutex<HashMap<String, watch::Receiver<()>>>>);

/// The files of one batch, until this is dropped.
pub(crate) struct Claim {
    claims: Claims,
    keys: Vec<String>,
    /// The batches that have its other files.
    others: Vec<watch::Receiver<()>>,
    _alive: watch::Sender<()>,
}

impl Claims {
    /// Claims those of these files that no batch has, and returns them.
    pub(crate) fn claim<T>(&self, mut files: Vec<T>, key: impl Fn(&T) -> String) -> (Claim, Vec<T>) {
        let (alive, running) = watch::channel(());
        let (mut keys, mut others, mut all) = (Vec::new(), Vec::new(), self.0.lock());
        files.retain(|file| match all.entry(key(file)) {
            Entry::Occupied(other) => {
                others.push(other.get().clone());
                false
            }
            Entry::Vacant(free) => {
                keys.push(free.key().clone());
                free.insert(running.clone());
                true
            }
        });
        (Claim { claims: self.clone(), keys, others, _alive: alive }, files)
    }

    pub(crate) fn holder(&self, key: &str) -> Option<watch::Receiver<()>> {
        self.0.lock().get(key).cloned()
    }
}

impl Claim {
    /// Ends the claim, and waits for the batches that have the other files.
    pub(crate) async fn await_others(mut self) {
        let others = std::mem::take(&mut self.others);
        drop(self);
        for mut other in others {
            let _closed = other.changed().await;
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut all = self.claims.0.lock();
        for key in &self.keys {
            all.remove(key);
        }
    }
}
