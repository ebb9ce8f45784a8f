//! Measures how much memory something uses.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    /// Bytes that this thread has allocated and not freed. Negative if it has freed those of others.
    static USED: Cell<i64> = const { Cell::new(0) };
    static MOST: Cell<i64> = const { Cell::new(0) };
}

struct Measured;

#[global_allocator]
static MEASURED: Measured = Measured;

fn note(change: i64) {
    // Threads also free memory while they end.
    let _ = USED.try_with(|used| {
        used.set(used.get() + change);
        MOST.with(|most| most.set(most.get().max(used.get())));
    });
}

// SAFETY: this only counts, and leaves everything else to the allocator of the system.
unsafe impl GlobalAlloc for Measured {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        note(layout.size() as i64);
        // SAFETY: the caller keeps the same promises.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        note(layout.size() as i64);
        // SAFETY: as above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        note(-(layout.size() as i64));
        // SAFETY: as above.
        unsafe { System.dealloc(memory, layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        note(size as i64 - layout.size() as i64);
        // SAFETY: as above.
        unsafe { System.realloc(memory, layout, size) }
    }
}

/// The most bytes that this thread uses at the same time while it does this.
pub fn most_used(work: impl FnOnce()) -> u64 {
    let before = USED.get();
    MOST.set(before);
    work();
    MOST.get().abs_diff(before)
}
