//! Chooses the stage for a [draft](crate::WriteFlags::is_draft). Its bytes go from memory to the shard holders,
//! unless the staging file is worth its cost as a local copy, or the node has no memory left for them.

use super::{OpenFile, State};
use crate::dirty::{Dirty, Held, Stage, WINDOW};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Whether the staging file of a draft becomes its local copy.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Route {
    /// The first window is always staged. So small files have a copy, and a program has time to ask for one.
    #[default]
    Undecided,
    /// A program on this node will read the staging file when it is complete.
    Awaited,
    /// Some bytes have passed by the staging file.
    Passed,
}

impl OpenFile {
    /// Keeps all bytes in the staging file and in the page cache, for a program on this node. Returns `false`
    /// if it is too late for that.
    pub(crate) fn mark_awaited(&self) -> bool {
        let mut state = self.state.lock();
        if state.route == Route::Undecided {
            state.route = Route::Awaited;
        }
        state.route == Route::Awaited
    }

    /// Prepares the stage for a write. Returns `false` if the dirty bytes have to be saved first.
    pub(super) fn choose_stage(&self, state: &mut State, offset: u64, is_draft: bool) -> bool {
        let windows = &self.env.held_windows;
        let dirty = state.dirty.get_or_insert_with(|| Dirty::new(&self.env.handover, self.ino));
        let may_hold = is_draft && offset >= WINDOW && state.route != Route::Awaited;
        let can_stay = match &mut dirty.stage {
            Stage::Held(held) => may_hold && held.admit(offset, windows),
            // A save within a window would split its chunk.
            _ => {
                let is_between_chunks = offset.is_multiple_of(WINDOW) || dirty.is_clean();
                !(may_hold && is_between_chunks && windows.available_permits() > 0)
            }
        };
        if can_stay {
            return true;
        }
        if !dirty.is_clean() || dirty.is_being_saved() {
            return false;
        }
        let held = may_hold.then(|| Held::begin(offset, windows)).flatten();
        if held.is_some() && std::mem::replace(&mut state.route, Route::Passed) != Route::Passed {
            // Each commit changes the key of the content, so its readers would begin one copy after another.
            state.committed.wants_copy.store(false, Ordering::Relaxed);
        }
        dirty.replace_stage(held.map_or(Stage::Memory(Vec::new()), Stage::Held));
        true
    }

    /// Commits the complete windows in the background, which frees their memory.
    pub(super) fn commit_held(self: &Arc<Self>) {
        if let Some(save) = self.plan_late_save() {
            self.env.runtime.spawn(save.run_for_windows());
        }
    }
}
