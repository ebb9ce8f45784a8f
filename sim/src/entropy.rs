//! Takes the place of the kernel's random numbers, which would make each run different: hash maps, elections
//! and `select!` are seeded with them.

use hfcache_base::placement::mix;
use std::ffi::{CStr, c_char, c_uint, c_void};
use std::sync::atomic::{AtomicU64, Ordering};

static SEED: AtomicU64 = AtomicU64::new(0);

/// Sets the seed. Call this before anything needs a random number.
pub fn set_seed(seed: u64) {
    SEED.store(mix(seed), Ordering::Relaxed);
}

fn next() -> u64 {
    mix(SEED.fetch_add(0x9E37_79B9_7F4A_7C15, Ordering::Relaxed))
}

/// Replaces the function of the C library.
///
/// # Safety
/// `buf` must point to `len` writable bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buf: *mut c_void, len: usize, _flags: c_uint) -> isize {
    for at in 0..len {
        // SAFETY: the caller passes a buffer of this length.
        unsafe { buf.cast::<u8>().add(at).write(next() as u8) };
    }
    len as isize
}

/// Replaces the function of the C library, through which some crates look for `getrandom`. There is nothing
/// else to find, because this program is linked statically.
///
/// # Safety
/// `name` must be a C string.
#[unsafe(no_mangle)]
unsafe extern "C" fn dlsym(_handle: *mut c_void, name: *const c_char) -> *mut c_void {
    // SAFETY: the caller passes a C string.
    match unsafe { CStr::from_ptr(name) }.to_bytes() {
        b"getrandom" => getrandom as unsafe extern "C" fn(*mut c_void, usize, c_uint) -> isize as *mut c_void,
        _ => std::ptr::null_mut(),
    }
}
