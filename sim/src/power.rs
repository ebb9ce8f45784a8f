//! One run of a node's program. When it ends, all that belongs to it stops: its disk calls fail, and its
//! calls, timers and tasks never continue. So a simulated crash needs no help from the code that crashes. It
//! can also be frozen for a while, like a process that is stopped or a virtual machine that is paused.

use std::future::{Future, pending};
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    On,
    Frozen { since: Instant },
    Off,
}

#[derive(Clone, Debug)]
pub struct Power(Arc<watch::Sender<State>>);

impl Default for Power {
    fn default() -> Self {
        Self(Arc::new(watch::channel(State::On).0))
    }
}

impl Power {
    /// Whether the machine has power, even if it is frozen.
    pub fn is_on(&self) -> bool {
        *self.0.borrow() != State::Off
    }

    pub fn cut(&self) {
        self.0.send_replace(State::Off);
    }

    pub fn freeze(&self) {
        self.replace(|state| *state == State::On, State::Frozen { since: Instant::now() });
    }

    pub fn thaw(&self) {
        self.replace(|state| matches!(state, State::Frozen { .. }), State::On);
    }

    fn replace(&self, if_it_is: fn(&State) -> bool, with: State) {
        self.0.send_if_modified(|state| {
            let modify = if_it_is(state);
            if modify {
                *state = with;
            }
            modify
        });
    }

    /// Since when it has been frozen.
    pub fn frozen_since(&self) -> Option<Instant> {
        match *self.0.borrow() {
            State::Frozen { since } => Some(since),
            State::On | State::Off => None,
        }
    }

    /// Waits while this run is frozen. Never continues after its end.
    pub async fn needed(&self) {
        if *self.0.borrow() == State::On {
            return;
        }
        let mut state = self.0.subscribe();
        if state.wait_for(|state| *state == State::On).await.is_err() {
            pending::<()>().await;
        }
    }

    /// Runs the work of a process on this machine. `None` if the machine fails first.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut state = self.0.subscribe();
        let awake = async {
            self.needed().await;
            let done = work.await;
            self.needed().await;
            done
        };
        tokio::select! {
            biased;
            _ = state.wait_for(|state| *state == State::Off) => None,
            done = awake => Some(done),
        }
    }
}
