//! Threads that read and serve requests until the mount is gone.

use super::abi::Malformed;
use super::decode::{self, Message};
use super::device::Device;
use super::encode::{Encoded, Layout, encode};
use super::features::Features;
use super::inflight::InFlight;
use super::init::{Negotiated, buffer_len};
use super::signals;
use super::standby::Standby;
use super::take_over::PendingRequest;
use super::wake::wake;
use crate::request::{Call, FileSystem, Gate, Interruption, Reply, Request};
use bytes::Bytes;
use hfcache_base::{Error, Kind, Result};
use hfcache_files::Data;
use metrics::histogram;
use parking_lot::{Condvar, Mutex, RwLock};
use rustix::io::Errno;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::runtime::Handle as Runtime;
use tokio::sync::{Notify, watch};
use tracing::{Instrument, debug_span, error, warn};

/// A message that is kept is copied up to this size, so that it does not keep a whole buffer.
const COPIED_MAX: usize = 8 << 10;
/// How often a failed request is logged. Some programs repeat theirs as fast as they can.
const LOG_FAILURE_INTERVAL: Duration = Duration::from_secs(1);
/// Opening a stored file takes less, also when an outage begins.
const LONG_WAIT: Duration = Duration::from_secs(5);

/// State shared by all threads of a mount.
pub(super) struct Session {
    fs: Arc<dyn FileSystem>,
    pub(super) inflight: InFlight,
    /// Ends the long waits for downloads and locks, because the machine is about to be suspended.
    pub(super) suspend: Notify,
    /// Negotiated capabilities.
    negotiated: u64,
    gate: Option<Arc<dyn Gate>>,
    runtime: Runtime,
    pub(super) queues: Vec<Arc<Device>>,
    /// The kernel would not repeat requests to another process.
    keeps_requests: bool,
    threads: AtomicUsize,
    workers: Mutex<Vec<JoinHandle<()>>>,
    standby: Standby,
    /// Another process takes over: new requests are left to it …
    leaving: AtomicBool,
    /// … and so are those that are not answered by now. Locked while an answer is sent.
    left: RwLock<bool>,
    over: Mutex<bool>,
    over_changed: Condvar,
    over_watch: watch::Sender<bool>,
    /// When the last failure was logged, and how many there were since.
    failures: Mutex<(Option<Instant>, u64)>,
}

/// A request queue, with the way back for replies.
struct Channel {
    session: Arc<Session>,
    device: Arc<Device>,
    number: usize,
}

impl Session {
    /// Creates a session, which needs at least one queue.
    pub(super) fn new(
        fs: Arc<dyn FileSystem>,
        gate: Option<Arc<dyn Gate>>,
        runtime: Runtime,
        queues: Vec<Arc<Device>>,
        negotiated: Negotiated,
    ) -> Arc<Self> {
        Arc::new(Self {
            fs,
            inflight: InFlight::default(),
            suspend: Notify::new(),
            negotiated: negotiated.flags,
            gate,
            runtime,
            queues,
            keeps_requests: !Features::from(negotiated).repeats_requests,
            threads: AtomicUsize::new(0),
            workers: Mutex::default(),
            standby: Standby::default(),
            leaving: AtomicBool::new(false),
            left: RwLock::new(false),
            over: Mutex::new(false),
            over_changed: Condvar::new(),
            over_watch: watch::Sender::new(false),
            failures: Mutex::default(),
        })
    }

    fn channel(self: &Arc<Self>, number: usize) -> Arc<Channel> {
        Arc::new(Channel { session: Arc::clone(self), device: Arc::clone(&self.queues[number]), number })
    }

    /// Serves the requests that the last process has read from these queues.
    pub(super) fn finish_for_another(self: &Arc<Self>, requests: Vec<PendingRequest>) {
        let _context = self.runtime.enter();
        requests.into_iter().for_each(|request| self.channel(request.queue).handle(&request.message));
    }

    /// Starts the threads, spread over the queues.
    pub(super) fn spawn(self: &Arc<Self>, threads: usize) -> Result<()> {
        // Set in advance: the first thread may see the end before the last one has started.
        self.threads.store(threads, Ordering::Release);
        for number in 0..threads {
            let channel = self.channel(number % self.queues.len());
            let work = move || {
                let _context = channel.session.runtime.enter();
                channel.work(number == 0);
            };
            match std::thread::Builder::new().name(format!("fuse-{number}")).spawn(work) {
                Ok(worker) => self.workers.lock().push(worker),
                Err(e) => {
                    if self.threads.fetch_sub(threads - number, Ordering::AcqRel) == threads - number {
                        self.finish();
                    }
                    if number == 0 {
                        return Err(Error::io(e).context("start a thread for the mount"));
                    }
                    warn!(error = %e, started = number, "start a thread for the mount");
                    break;
                }
            }
        }
        Ok(())
    }

    /// Answers what can be answered soon, and leaves the rest to another process. Returns what the kernel
    /// will not repeat.
    pub(super) fn leave(&self, limit: Duration) -> Vec<PendingRequest> {
        self.leaving.store(true, Ordering::SeqCst);
        let began = Instant::now();
        let mut workers = self.workers.lock();
        // A thread that went on waiting could read a request just before this process ends.
        while !workers.is_empty() && began.elapsed() < limit {
            workers.iter().for_each(wake);
            std::thread::sleep(Duration::from_millis(1));
            workers.retain(|worker| !worker.is_finished());
        }
        self.inflight.wait_idle(limit.saturating_sub(began.elapsed()));
        *self.left.write() = true;
        self.inflight.unanswered()
    }

    /// Logs an error of which the program sees no more than EIO.
    fn failed(&self, e: &Error) {
        let (logged, more) = &mut *self.failures.lock();
        if logged.is_some_and(|logged| logged.elapsed() < LOG_FAILURE_INTERVAL) {
            *more += 1;
            return;
        }
        *logged = Some(Instant::now());
        let unlogged = Some(std::mem::take(more)).filter(|more| *more > 0);
        warn!(error = %e, kind = ?e.kind(), unlogged, "request failed");
    }

    /// Ends the session. Only the first call has an effect.
    pub(super) fn finish(&self) {
        if std::mem::replace(&mut *self.over.lock(), true) {
            return;
        }
        if catch_unwind(AssertUnwindSafe(|| self.fs.unmounted())).is_err() {
            error!("the file system panicked during unmount");
        }
        self.over_watch.send_replace(true);
        let _guard = self.over.lock();
        self.over_changed.notify_all();
    }

    /// Becomes true when the kernel will send no more requests.
    pub(super) fn watch(&self) -> watch::Receiver<bool> {
        self.over_watch.subscribe()
    }

    /// Waits for the end; `false` after `limit`.
    pub(super) fn wait_over(&self, limit: Duration) -> bool {
        let mut over = self.over.lock();
        self.over_changed.wait_while_for(&mut over, |_| !*self.over_watch.borrow(), limit);
        *self.over_watch.borrow()
    }

    /// Returns when a request should fail with EINTR.
    async fn given_up(&self, interrupted: &Notify, interruption: Interruption) {
        let suspend = async {
            tokio::time::sleep(LONG_WAIT).await;
            self.suspend.notified().await;
        };
        match interruption {
            Interruption::Never => std::future::pending().await,
            Interruption::AnySignal => tokio::select! {
                () = interrupted.notified() => {}
                () = suspend => {}
            },
            Interruption::EndOf { thread } => tokio::select! {
                () = signals::ending(thread, interrupted) => {}
                () = suspend => {}
            },
            Interruption::EndOfWaiting { thread } => {
                interrupted.notified().await;
                interrupted.notify_one();
                signals::ending(thread, interrupted).await;
            }
        }
    }

    fn interrupt(&self, unique: u64) {
        // Only the queue that the interrupted request was read from accepts this.
        if !self.inflight.interrupt(unique) && self.queues.iter().any(|queue| queue.interrupt_later(unique)) {
            std::thread::yield_now();
        }
    }
}

impl Channel {
    fn work(self: &Arc<Self>, is_first: bool) {
        let mut buffer = Buffer::default();
        loop {
            if !is_first {
                self.session.standby.wait();
            }
            if self.session.leaving.load(Ordering::SeqCst) {
                return;
            }
            match self.device.read(buffer.space()) {
                Ok(len) => self.handle(&Bytes::from_owner(buffer.clone()).slice(..len)),
                // NOENT: the request was canceled while it was being read.
                Err(Errno::INTR | Errno::AGAIN | Errno::NOENT) => {}
                // The mount is gone.
                Err(Errno::NODEV | Errno::CONNABORTED) => break,
                Err(error) => {
                    error!(%error, "read a request from the kernel");
                    break;
                }
            }
        }
        if self.session.threads.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.session.finish();
        }
    }

    /// Decodes one message and handles it.
    fn handle(self: &Arc<Self>, bytes: &Bytes) {
        let (header, body) = match decode::header(bytes) {
            Ok(parts) => parts,
            Err(Malformed) => {
                return warn!(len = bytes.len(), "the kernel sent a request without a valid header");
            }
        };
        match decode::decode(&header, body, bytes, self.session.negotiated) {
            Ok(Message::Request(request)) => {
                let size =
                    if let Call::Read { size, .. } = request.call { size as usize } else { bytes.len() };
                self.session.standby.record(header.pid, size);
                self.serve(header.unique, request, bytes);
            }
            Ok(Message::Interrupt { unique }) => self.session.interrupt(unique),
            Ok(Message::Nothing) => self.answer(header.unique, &[]),
            Ok(Message::Ignored) => {}
            Ok(Message::Refused(errno)) => self.error(header.unique, errno),
            Ok(Message::Init(_)) => self.error(header.unique, libc::EIO),
            Err(Malformed) => {
                warn!(opcode = header.opcode, len = bytes.len(), "the kernel sent a malformed request");
                self.error(header.unique, libc::EIO);
            }
        }
    }

    /// Serves a request on this thread as far as possible without waiting, and the rest as a task.
    fn serve(self: &Arc<Self>, unique: u64, request: Request, message: &Bytes) {
        let session = &self.session;
        let copy =
            || if message.len() <= COPIED_MAX { Bytes::copy_from_slice(message) } else { message.clone() };
        let unanswered =
            session.keeps_requests.then(|| PendingRequest { queue: self.number, message: copy() });
        let interrupted = session.inflight.begin(unique, request.pid, unanswered);
        let name = request.call.name();
        let span = debug_span!("request", call = name, ino = %request.ino, unique);
        let _inside = span.enter();
        let layout = Layout::of(&request.call);
        let began = Instant::now();
        let once = request.call.takes_effect_once().then_some(request.caller.request);
        let answer = Answer { channel: Arc::clone(self), unique, once, layout, name, began, sent: false };
        let interruption = request.interruption();
        let work = request.call.work();
        let delay = session.gate.as_ref().zip(work).map(|(gate, work)| gate.wait(request.caller, work));
        if let Some(delay) = delay.filter(|delay| !delay.is_zero()) {
            request.directories().for_each(|dir| session.fs.delayed(dir));
            let fs = Arc::clone(&session.fs);
            let later = async move {
                let wait = tokio::time::sleep(delay);
                if matches!(interruption, Interruption::Never | Interruption::EndOf { .. }) {
                    // A signal only ends the delay, because the caller cannot be killed before the answer.
                    tokio::select! {
                        () = wait => {}
                        () = interrupted.notified() => interrupted.notify_one(),
                    }
                } else {
                    tokio::select! {
                        () = wait => {}
                        () = answer.channel.session.given_up(&interrupted, interruption) => {
                            return answer.send(Err(Kind::Interrupted.into()));
                        }
                    }
                }
                answer.send_unless_given_up(fs.serve(request), &interrupted, interruption).await;
            };
            session.runtime.spawn(later.in_current_span());
            return;
        }
        let start = || {
            let mut rest = session.fs.serve(request);
            let first = rest.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            (first, rest)
        };
        // If it panics, `answer` is dropped, which fails the request.
        match catch_unwind(AssertUnwindSafe(start)) {
            Err(_) => {}
            Ok((Poll::Ready(result), _)) => answer.send(result),
            Ok((Poll::Pending, rest)) => {
                let rest = async move {
                    answer.send_unless_given_up(rest, &interrupted, interruption).await;
                };
                session.runtime.spawn(rest.in_current_span());
            }
        }
    }

    fn answer(&self, unique: u64, parts: &[&[u8]]) {
        self.reply(unique, 0, parts);
    }

    fn error(&self, unique: u64, errno: i32) {
        self.reply(unique, if errno == 0 { libc::EIO } else { errno }, &[]);
    }

    fn reply(&self, unique: u64, errno: i32, parts: &[&[u8]]) {
        let left = self.session.left.read();
        if *left {
            return;
        }
        if self.session.keeps_requests {
            self.session.inflight.answered(unique);
        }
        match self.device.answer(unique, errno, parts) {
            // NOENT: nobody waits for this request any more. NODEV, PERM: the mount is gone.
            Ok(()) | Err(Errno::NOENT | Errno::NODEV | Errno::PERM) => {}
            Err(error) => warn!(unique, %error, "reply to a request"),
        }
    }

    fn data(&self, unique: u64, data: &Data) {
        let parts: Vec<&[u8]> = data.0.iter().map(AsRef::as_ref).collect();
        self.answer(unique, &parts);
    }
}

/// Replies to one request. If dropped before, it sends EIO, so that no caller hangs.
struct Answer {
    channel: Arc<Channel>,
    unique: u64,
    /// The number for [`FileSystem::answered`].
    once: Option<u64>,
    layout: Layout,
    name: &'static str,
    began: Instant,
    sent: bool,
}

impl Answer {
    async fn send_unless_given_up(
        self,
        work: crate::request::Answer,
        interrupted: &Notify,
        interruption: Interruption,
    ) {
        let result = tokio::select! {
            biased;
            result = work => result,
            () = self.channel.session.given_up(interrupted, interruption) => Err(Kind::Interrupted.into()),
        };
        self.send(result);
    }

    fn send(mut self, result: Result<Reply>) {
        let channel = &self.channel;
        let unique = self.unique;
        match result.map(|reply| encode(reply, self.layout)) {
            Ok(Encoded::Small(out)) => channel.answer(unique, &[out.as_slice()]),
            Ok(Encoded::Bytes(bytes)) => channel.answer(unique, &[&bytes]),
            Ok(Encoded::Data(data)) => channel.data(unique, &data),
            Ok(Encoded::Errno(errno)) => channel.error(unique, errno),
            Err(e) => {
                if e.errno() == libc::EIO {
                    channel.session.failed(&e);
                }
                channel.error(unique, e.errno());
            }
        }
        self.sent = true;
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        let session = &self.channel.session;
        let left = *session.left.read();
        if !self.sent && !left {
            error!(unique = self.unique, "a request was not answered, probably because of a panic");
            self.channel.error(self.unique, libc::EIO);
        }
        if !left && let Some(request) = self.once {
            session.fs.answered(request);
        }
        histogram!("hfcache_request_seconds", "call" => self.name).record(self.began.elapsed());
        session.inflight.end(self.unique);
    }
}

/// Where requests are read to. Written data is not copied from it: a slow WRITE keeps the buffer, and the
/// next request gets another.
#[derive(Clone, Default)]
struct Buffer(Arc<Vec<u8>>);

impl Buffer {
    fn space(&mut self) -> &mut [u8] {
        if Arc::get_mut(&mut self.0).is_none_or(|space| space.is_empty()) {
            self.0 = Arc::new(vec![0; buffer_len()]);
        }
        Arc::get_mut(&mut self.0).map_or(&mut [], Vec::as_mut_slice)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
