//! Divides the link to the upstream Hub between the files that somebody waits for and those that are read
//! ahead.
//!
//! Each of the former may have a whole window of ranges in flight. All of the latter share what those leave
//! of one window, and at least a quarter of it: that is a fifth of a full link, and a gain if each connection
//! is limited.

use hfcache_base::limits::{MIB, Tuning};
use tokio::sync::watch;

/// The largest range that is asked for.
pub(crate) const PIECE_MAX: u64 = 8 * MIB;

/// How many ranges may be in flight. Each has a connection.
pub(crate) fn window_size() -> usize {
    (Tuning::get().in_flight / (PIECE_MAX / MIB) as usize).max(4)
}

/// Ranges that were asked for and are not written yet.
#[derive(Default)]
struct InFlight {
    awaited: usize,
    ahead: usize,
}

impl InFlight {
    const fn of(&mut self, is_awaited: bool) -> &mut usize {
        if is_awaited { &mut self.awaited } else { &mut self.ahead }
    }
}

/// The window as one download sees it.
#[derive(Clone)]
pub(crate) struct DownloadWindow {
    in_flight: watch::Sender<InFlight>,
    is_awaited: watch::Sender<bool>,
}

/// Counts as in flight until it is dropped.
pub(crate) struct WindowShare {
    in_flight: watch::Sender<InFlight>,
    pub(crate) is_awaited: bool,
}

impl Drop for WindowShare {
    fn drop(&mut self) {
        self.in_flight.send_modify(|in_flight| *in_flight.of(self.is_awaited) -= 1);
    }
}

impl DownloadWindow {
    pub(super) fn new() -> Self {
        Self { in_flight: watch::Sender::default(), is_awaited: watch::Sender::new(true) }
    }

    pub(super) fn for_read_ahead(&self) -> Self {
        Self { in_flight: self.in_flight.clone(), is_awaited: watch::Sender::new(false) }
    }

    pub(crate) fn is_awaited(&self) -> bool {
        *self.is_awaited.borrow()
    }

    pub(crate) fn set_awaited(&self) {
        self.is_awaited.send_replace(true);
    }

    /// Whether all downloads together have a whole window in flight.
    pub(crate) fn is_full(&self) -> bool {
        let in_flight = self.in_flight.borrow();
        in_flight.awaited + in_flight.ahead >= window_size()
    }

    /// Takes a share of the window without waiting. Only read-ahead can be refused.
    pub(crate) fn try_acquire(&self) -> Option<WindowShare> {
        let is_awaited = self.is_awaited();
        let is_granted = self.in_flight.send_if_modified(|in_flight| {
            let spare = window_size().saturating_sub(in_flight.awaited).max(window_size() / 4);
            let fits = is_awaited || in_flight.ahead < spare;
            if fits {
                *in_flight.of(is_awaited) += 1;
            }
            fits
        });
        is_granted.then(|| WindowShare { in_flight: self.in_flight.clone(), is_awaited })
    }

    pub(crate) async fn acquire(&self) -> WindowShare {
        let mut in_flight = self.in_flight.subscribe();
        let mut is_awaited = self.is_awaited.subscribe();
        loop {
            if let Some(share) = self.try_acquire() {
                return share;
            }
            // Neither fails, because `self` has their senders.
            tokio::select! {
                _ = in_flight.changed() => {}
                _ = is_awaited.changed() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn take_all(window: &DownloadWindow) -> Vec<WindowShare> {
        std::iter::from_fn(|| window.try_acquire()).collect()
    }

    #[test]
    fn read_ahead_gets_what_the_others_leave() {
        let window = DownloadWindow::new();
        for (awaited, ahead) in [(0, 8), (3, 5), (8, 2), (40, 2)] {
            let _awaited = Vec::from_iter((0..awaited).map(|_| window.try_acquire().unwrap()));
            assert_eq!(take_all(&window.for_read_ahead()).len(), ahead);
        }
    }

    #[test]
    fn read_ahead_waits_for_room_or_for_a_client() {
        let window = DownloadWindow::new();
        let mut held = take_all(&window.for_read_ahead());
        let files = [window.for_read_ahead(), window.for_read_ahead()];
        let [mut first, mut second] = files.each_ref().map(|file| file.acquire().boxed());
        assert!((&mut first).now_or_never().is_none());
        files[0].set_awaited();
        assert!(first.now_or_never().is_some());
        assert!((&mut second).now_or_never().is_none());
        held.pop();
        assert!(second.now_or_never().is_some());
    }
}
