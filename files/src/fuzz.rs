//! For the crate `hfcache-fuzz` only: gives made-up bytes to what this crate reads from its notes.

use crate::handle::HandleNote;
use crate::lost::FailedNote;
use crate::unsaved::of_last_process;
use hfcache_base::Notes;
use hfcache_base::notes::{Loss, Topic};
use hfcache_base::seam::{Chunks, View};
use std::sync::Arc;

/// What the last process has left about open files and their unsaved bytes.
pub fn left(notes: &Arc<Notes>, chunks: &dyn Chunks, view: &dyn View) {
    let _ = notes.all::<HandleNote>(Topic::Handle);
    let _ = notes.all::<FailedNote>(Topic::FailedHandle);
    let _ = notes.all::<Loss>(Topic::Lost);
    let _ = of_last_process(notes, chunks, &crate::unsaved::spent_tokens(notes, view).unwrap_or_default());
}
