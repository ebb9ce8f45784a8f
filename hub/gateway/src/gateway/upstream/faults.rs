//! What has last gone wrong between a gateway and its upstream Hub, for `status` and the metrics.

use crate::gateway::error::DownloadError;
use hfcache_base::limits::BoundedMap;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::{Clock, MonotonicTime};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// How long a fault is reported. Without another request, nobody knows whether it is still there.
const AGE_MAX: Duration = Duration::from_secs(3_600);
const SUBJECTS_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamFault {
    /// What went wrong, and which settings to check.
    pub message: String,
    pub time: Timestamp,
}

/// Each has faults of its own, so that small files from the Hub do not hide a firewall before its large ones.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Subject {
    Host(String),
    /// The token of the site.
    Token,
    /// The bytes that the site may download. Small files may still arrive, so only time ends this fault.
    Allowance,
}

pub(super) struct Faults {
    clock: Arc<dyn Clock>,
    last: Mutex<BoundedMap<Subject, (MonotonicTime, UpstreamFault), SUBJECTS_MAX>>,
}

impl Faults {
    pub(super) fn new(clock: &Arc<dyn Clock>) -> Self {
        Self { clock: Arc::clone(clock), last: Mutex::default() }
    }

    /// Records a fault. Only the first of a series is logged.
    pub(super) fn record(&self, subject: Subject, error: &DownloadError) {
        let advice = error.cause.advice().map(|advice| format!("; {advice}")).unwrap_or_default();
        let message = error.message.clone() + &advice;
        let now = self.clock.now();
        let mut all = self.last.lock();
        all.retain(|_, (at, _)| now.since(*at) < AGE_MAX);
        if !all.contains_key(&subject) {
            tracing::warn!(error = message, "ask the upstream Hub");
        }
        all.insert(subject, (now, UpstreamFault { message, time: self.clock.wall() }));
    }

    pub(super) fn clear(&self, subject: &Subject) {
        if self.last.lock().remove(subject).is_some() {
            tracing::info!(?subject, "the upstream Hub works again");
        }
    }

    /// The message of a fault that was recorded at this time or later.
    pub(super) fn since(&self, subject: &Subject, time: MonotonicTime) -> Option<String> {
        self.last.lock().get(subject).filter(|(at, _)| *at >= time).map(|(_, fault)| fault.message.clone())
    }

    pub(super) fn last(&self) -> Option<UpstreamFault> {
        let all = self.last.lock();
        let (at, fault) = all.values().max_by_key(|(at, _)| *at)?;
        (self.clock.now().since(*at) < AGE_MAX).then(|| fault.clone())
    }
}
