//! For the crate `hfcache-fuzz` only: gives made-up bytes to what this crate reads from its handover log.

use crate::dirty::of_last_process;
use crate::handle::HandleRecord;
use crate::lost::FailedRecord;
use hfcache_base::HandoverLog;
use hfcache_base::handover::{Loss, Topic};
use hfcache_base::seam::{Chunks, MetaView};
use std::sync::Arc;

/// What the last process has left about open files and their dirty bytes.
pub fn left(handover: &Arc<HandoverLog>, chunks: &dyn Chunks, view: &dyn MetaView) {
    let _ = handover.all::<HandleRecord>(Topic::Handle);
    let _ = handover.all::<FailedRecord>(Topic::FailedHandle);
    let _ = handover.all::<Loss>(Topic::Lost);
    let _ =
        of_last_process(handover, chunks, &crate::dirty::spent_tokens(handover, view).unwrap_or_default());
}
