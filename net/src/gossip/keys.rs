//! The key that all members use to encrypt gossip.

use crate::bounds::OLD_GOSSIP_KEY;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The keys for gossip. A replaced key is accepted for a while, because other members learn about the new one
/// later.
pub(crate) struct GossipKeys(Mutex<Keys>);

struct Keys {
    current: [u8; 32],
    /// The last key, and when it was replaced.
    previous: Option<([u8; 32], Instant)>,
}

impl GossipKeys {
    pub(crate) fn new(current: [u8; 32]) -> Self {
        Self(Mutex::new(Keys { current, previous: None }))
    }

    pub(crate) fn current(&self) -> [u8; 32] {
        self.0.lock().current
    }

    /// Returns whether it is another key than before.
    pub(crate) fn replace(&self, new: [u8; 32]) -> bool {
        let mut keys = self.0.lock();
        let is_new = keys.current != new;
        if is_new {
            keys.previous = Some((keys.current, Instant::now()));
            keys.current = new;
        }
        is_new
    }

    /// The keys with which datagrams may be encrypted.
    pub(crate) fn accepted(&self) -> impl Iterator<Item = [u8; 32]> {
        let keys = self.0.lock();
        let previous = keys.previous.filter(|(_, replaced)| replaced.elapsed() < OLD_GOSSIP_KEY);
        std::iter::once(keys.current).chain(previous.map(|(key, _)| key))
    }
}
