//! Limits attempts of unknown nodes: a token bucket for each source address.

use crate::bounds::{JOIN_BURST, JOIN_REFILL, JOIN_SOURCES_MAX};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use tokio::time::Instant;

#[derive(Default)]
pub(crate) struct Limiter {
    sources: Mutex<HashMap<IpAddr, (u32, Instant)>>,
}

impl Limiter {
    /// Whether another attempt may be handled.
    pub(crate) fn admit(&self, from: IpAddr, now: Instant) -> bool {
        let mut sources = self.sources.lock();
        if sources.len() >= JOIN_SOURCES_MAX && !sources.contains_key(&from) {
            let full = JOIN_REFILL * JOIN_BURST;
            sources.retain(|_, (_, at)| now.saturating_duration_since(*at) < full);
            if sources.len() >= JOIN_SOURCES_MAX {
                return false;
            }
        }
        let (left, at) = sources.entry(from).or_insert((JOIN_BURST, now));
        let earned = (now.saturating_duration_since(*at).as_millis() / JOIN_REFILL.as_millis()) as u32;
        if earned > 0 {
            *left = left.saturating_add(earned).min(JOIN_BURST);
            *at = now;
        }
        let admitted = *left > 0;
        *left = left.saturating_sub(1);
        admitted
    }

    /// An attempt has succeeded, so it does not count.
    pub(crate) fn refund(&self, from: IpAddr) {
        let mut sources = self.sources.lock();
        let Some((left, _)) = sources.get_mut(&from) else { return };
        *left += 1;
        if *left >= JOIN_BURST {
            sources.remove(&from);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_of_one_address_are_limited_and_come_back() {
        let limiter = Limiter::default();
        let one = IpAddr::from([10, 0, 0, 1]);
        let two = IpAddr::from([10, 0, 0, 2]);
        let now = Instant::now();
        for _ in 0..JOIN_BURST {
            assert!(limiter.admit(one, now));
        }
        assert!(!limiter.admit(one, now));
        assert!(limiter.admit(two, now));
        assert!(limiter.admit(one, now + JOIN_REFILL));
        assert!(!limiter.admit(one, now + JOIN_REFILL));
        for n in 0..2 * JOIN_SOURCES_MAX {
            let n = n as u32;
            limiter.admit(IpAddr::from(n.to_be_bytes()), now);
        }
        assert!(limiter.sources.lock().len() <= JOIN_SOURCES_MAX);
    }
}
