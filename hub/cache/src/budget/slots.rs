//! A semaphore that users share fairly. A free slot goes to the waiting user who holds the fewest, and the
//! last quarter is kept for users who hold next to none. So nobody has to wait until the long work of another
//! one ends.

use futures::FutureExt;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tokio::sync::oneshot;

/// A user ID. All unknown users count as one.
pub type Uid = Option<u32>;

#[derive(Clone)]
pub struct Slots(Arc<Mutex<State>>);

struct State {
    capacity: usize,
    free: usize,
    next_ticket: u64,
    users: HashMap<Uid, Share>,
}

#[derive(Default)]
struct Share {
    held: usize,
    /// The waiters by ticket, and so in order of arrival.
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
}

/// A slot, or a place in the queue, until it is dropped.
pub struct Slot {
    slots: Slots,
    user: Uid,
    ticket: u64,
}

impl Slots {
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(State { capacity, free: capacity, next_ticket: 0, users: HashMap::new() })))
    }

    pub async fn acquire(&self, user: Uid) -> Slot {
        let (grant, granted) = oneshot::channel();
        let ticket = self.0.lock().enqueue(user, grant);
        let slot = Slot { slots: self.clone(), user, ticket };
        // The sender stays in the queue as long as `slot` lives.
        let _ = granted.await;
        slot
    }

    pub fn try_acquire(&self, user: Uid) -> Option<Slot> {
        tokio::task::unconstrained(self.acquire(user)).now_or_never()
    }
}

impl State {
    fn enqueue(&mut self, user: Uid, grant: oneshot::Sender<()>) -> u64 {
        self.next_ticket += 1;
        self.users.entry(user).or_default().waiting.insert(self.next_ticket, grant);
        self.grant();
        self.next_ticket
    }

    fn grant(&mut self) {
        while self.free > 0 {
            let waiting = self.users.values_mut().filter(|share| !share.waiting.is_empty());
            let next = waiting.min_by_key(|share| (share.held, share.waiting.keys().next().copied()));
            let is_scarce = self.free <= self.capacity / 4;
            let few = self.capacity.div_ceil(32);
            let Some(share) = next.filter(|share| !is_scarce || share.held < few) else { return };
            let Some((_, grant)) = share.waiting.pop_first() else { return };
            share.held += 1;
            self.free -= 1;
            // If the receiver has just left, its `Slot` gives this back.
            let _ = grant.send(());
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let state = &mut *self.slots.0.lock();
        let Some(share) = state.users.get_mut(&self.user) else { return };
        if share.waiting.remove(&self.ticket).is_none() {
            share.held -= 1;
            state.free += 1;
        }
        if share.held == 0 && share.waiting.is_empty() {
            state.users.remove(&self.user);
        }
        state.grant();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(slots: &Slots, uid: u32) -> Vec<Slot> {
        std::iter::from_fn(|| slots.try_acquire(Some(uid))).collect()
    }

    #[test]
    fn nobody_takes_the_last_slots_from_the_others() {
        let slots = Slots::new(64);
        let held = Vec::from_iter((0..10).map(|uid| take_all(&slots, uid)));
        assert_eq!(Vec::from_iter(held.iter().map(Vec::len)), [48, 2, 2, 2, 2, 2, 2, 2, 2, 0]);
        drop(held);
        assert!(slots.0.lock().users.is_empty());
        assert_eq!(take_all(&slots, 0).len(), 48);
    }

    #[test]
    fn a_free_slot_goes_to_the_user_with_the_fewest() {
        let slots = Slots::new(3);
        let mut held = take_all(&slots, 1);
        let [mut first, mut leaver, mut last] = [1, 2, 3].map(|uid| slots.acquire(Some(uid)).boxed());
        assert!([&mut first, &mut leaver, &mut last].into_iter().all(|one| one.now_or_never().is_none()));
        held.pop();
        drop(leaver);
        assert!((&mut first).now_or_never().is_none());
        assert!(last.now_or_never().is_some());
        assert!(first.now_or_never().is_some());
    }
}
