//! Remembers downloads that turned out to be damaged while clients were receiving them.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long clients may try to continue a download that was damaged.
const DAMAGE_AGE_MAX: Duration = Duration::from_secs(600);

/// Blobs of which clients may have received damaged bytes.
#[derive(Clone, Default)]
pub(crate) struct Damaged(Arc<Mutex<HashMap<String, Instant>>>);

impl Damaged {
    pub(crate) fn add(&self, etag: &str) {
        let mut all = self.0.lock();
        all.retain(|_, since| since.elapsed() < DAMAGE_AGE_MAX);
        all.insert(etag.to_owned(), Instant::now());
    }

    pub(crate) fn contains(&self, etag: &str) -> bool {
        self.0.lock().get(etag).is_some_and(|since| since.elapsed() < DAMAGE_AGE_MAX)
    }
}
