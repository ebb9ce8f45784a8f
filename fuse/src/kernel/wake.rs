//! Ends a thread's wait for a request. Only a signal does that without ending the mount.

use std::os::unix::thread::JoinHandleExt;
use std::sync::Once;
use std::thread::JoinHandle;

/// Ignored by default, and not used otherwise.
const SIGNAL: i32 = libc::SIGURG;

extern "C" fn do_nothing(_: i32) {}

/// Makes the system call in which a thread waits fail with EINTR.
pub(super) fn wake(thread: &JoinHandle<()>) {
    static HANDLED: Once = Once::new();
    // SAFETY: zeros are a valid `sigaction` without SA_RESTART, and the handler touches nothing.
    HANDLED.call_once(|| unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = do_nothing as extern "C" fn(i32) as usize;
        libc::sigaction(SIGNAL, &raw const action, std::ptr::null_mut());
    });
    // SAFETY: the ID of a thread stays valid until its handle is joined or dropped.
    unsafe { libc::pthread_kill(thread.as_pthread_t(), SIGNAL) };
}
