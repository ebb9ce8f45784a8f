//! Asks the kernel which parts of a file are in the page cache, without reading them.

use hfcache_base::limits::MIB;
use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd;

/// How much of a file is examined at once.
const WINDOW: u64 = 256 * MIB;
/// The number of cachestat(2), which is the same on all architectures.
const SYS_CACHESTAT: libc::c_long = 451;

/// The pages of a range that are not cached, in order. If the kernel does not tell, that is all of them.
pub(super) fn uncached(file: &File, range: Range<u64>) -> Vec<Range<u64>> {
    let page = rustix::param::page_size() as u64;
    let mut found: Vec<Range<u64>> = Vec::new();
    let mut add = |part: Range<u64>| match found.last_mut() {
        Some(last) if last.end == part.start => last.end = part.end,
        _ => found.push(part),
    };
    let end = range.end.next_multiple_of(page);
    for start in (range.start / page * page..end).step_by(WINDOW as usize) {
        let window = start..end.min(start + WINDOW);
        let pages = (window.end - start) / page;
        // Counting is much faster than listing, and usually finds all pages or none.
        let flags = match count_cached(file, &window) {
            Some(count) if count == pages => continue,
            Some(0) => None,
            _ => list_cached(file, &window, page),
        };
        let Some(flags) = flags else {
            add(window);
            continue;
        };
        for (number, _) in (0..).zip(flags).filter(|(_, flag)| flag & 1 == 0) {
            add(start + number * page..start + (number + 1) * page);
        }
    }
    found
}

/// The number of cached pages in a range that is not empty. `None` before Linux 6.5, or if the call is filtered.
fn count_cached(file: &File, range: &Range<u64>) -> Option<u64> {
    let request = [range.start, range.end - range.start];
    let mut counts = [0u64; 5];
    // SAFETY: the arrays have the layout of `struct cachestat_range` and `struct cachestat`.
    let status =
        unsafe { libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), request.as_ptr(), counts.as_mut_ptr(), 0) };
    (status == 0).then_some(counts[0])
}

/// A byte for each page in a range of whole pages. Its lowest bit is set if the page is cached.
fn list_cached(file: &File, range: &Range<u64>, page: u64) -> Option<Vec<u8>> {
    let len = (range.end - range.start) as usize;
    let offset = libc::off_t::try_from(range.start).ok()?;
    let mut flags = vec![0; len.div_ceil(page as usize)];
    // SAFETY: the mapping is new and never accessed, and `flags` has a byte for each of its pages.
    let status = unsafe {
        let map = libc::mmap(
            std::ptr::null_mut(),
            len,
            libc::PROT_READ,
            libc::MAP_SHARED,
            file.as_raw_fd(),
            offset,
        );
        if map == libc::MAP_FAILED {
            return None;
        }
        let status = libc::mincore(map, len, flags.as_mut_ptr());
        libc::munmap(map, len);
        status
    };
    (status == 0).then_some(flags)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    /// A hole that nobody has read has no pages, on any file system.
    #[test]
    fn exactly_the_parts_without_pages_are_found() {
        let file = tempfile::tempfile().unwrap();
        let end = 2 * WINDOW + 4 * MIB;
        file.set_len(end).unwrap();
        let written = [0..2 * MIB, WINDOW - 2 * MIB..WINDOW, 2 * WINDOW..end];
        for part in &written {
            file.write_all_at(&vec![7; (part.end - part.start) as usize], part.start).unwrap();
        }
        assert_eq!(uncached(&file, 0..end), [2 * MIB..WINDOW - 2 * MIB, WINDOW..2 * WINDOW]);
        assert_eq!(uncached(&file, 5..MIB + 5), []);
    }

    /// This is all that a kernel without cachestat offers.
    #[test]
    fn the_list_has_a_flag_for_each_page() {
        let page = rustix::param::page_size() as u64;
        let file = tempfile::tempfile().unwrap();
        file.set_len(6 * MIB).unwrap();
        file.write_all_at(&vec![7; 2 * MIB as usize], 2 * MIB).unwrap();
        for (start, is_cached) in [(0, false), (2 * MIB, true), (4 * MIB, false)] {
            let flags = list_cached(&file, &(start..start + 2 * MIB), page).unwrap();
            assert_eq!(flags.len() as u64, 2 * MIB / page);
            assert!(flags.iter().all(|flag| (flag & 1 == 1) == is_cached), "from {start}");
        }
    }
}
