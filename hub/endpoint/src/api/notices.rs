//! Tells a job in its log why it waits for a file, and how far that is.
//!
//! Python clients print the warnings of each response, also of a redirect. So a HEAD that takes long is
//! redirected to the same file, with a warning. The path says what the job was told so far, because some
//! versions drop the query.

use super::resolve::Revisions;
use super::waiting::LastFault;
use crate::upload;
use hfcache_gateway::gateway::message::HubRequester;
use hfcache_gateway::gateway::progress::DownloadProgress;
use hfcache_gateway::http::client::HubClient;
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::mounted::Mounted;
use hfcache_gateway::http::response::{HubBody, text, value, warn};
use hfcache_gateway::http::route::HubRoute;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::units::{bytes, rough};
use hyper::header::{ACCEPT_ENCODING, LOCATION};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode, Uri};
use std::time::Duration;

const PREFIX: &str = "/-/told/";
/// Clients follow 20 redirects.
const NOTICES_MAX: usize = 16;
const TICK: Duration = Duration::from_millis(250);
/// Small files and faults are only worth a line after this time.
const QUIET_TIME: Duration = Duration::from_secs(3);
const SMALL_FILE_MAX: u64 = 1 << 20;
/// How long a download is watched before a job is told about a file that is not complete yet.
const FLOW_TIME: Duration = Duration::from_secs(2);
/// The pause before the first line with the progress. It doubles with each line.
const PROGRESS_PAUSE: Duration = Duration::from_secs(10);

const SIZE: char = 's';
const PROGRESS: char = 'p';
const FAULT: char = 'f';

/// The kinds of the notices that a client has got for this file, a letter for each.
#[derive(Clone, Default)]
pub(super) struct SentNotices(String);

impl SentNotices {
    /// Moves it from the path of a request to its extensions.
    pub(super) fn take(head: &mut Parts) {
        if let Some(rest) = head.uri.path().strip_prefix(PREFIX)
            && let Some((sent, path)) = rest.find('/').map(|at| rest.split_at(at))
            // The server has admitted the request by its old path, which was none for uploads.
            && matches!(HubRoute::find(&head.method, path), Some(HubRoute::File { .. }))
&& upload::Route::find(&head.method, path).is_none()
            && Mounted::of(head).is_some()
            && let Ok(uri) = path.parse::<Uri>()
        {
            head.extensions.insert(Self(sent.to_owned()));
            head.uri = uri;
        }
    }
}

pub(super) struct Notice {
    kind: char,
    /// A process prints one message for each topic, however many of its threads wait.
    topic: String,
    message: String,
}

impl Notice {
    pub(super) fn add_to(&self, response: &mut Response<HubBody>, repo: &RepoId) {
        let topic = format!("waiting-{}-{repo}-{}", self.kind, self.topic.replace(';', ""));
        warn(response, &topic, &format!("hfcache: {}", self.message));
    }
}

/// Version 0 prints no warnings, and calls that accept compression follow no redirects.
fn prints_notices(head: &Parts) -> bool {
    HubClient::of(head).python >= Some((1, 0)) && text(head, ACCEPT_ENCODING) == Some("identity")
}

/// A file that a job waits for.
pub(super) struct Awaited<'a> {
    pub(super) revisions: &'a Revisions,
    pub(super) context: RequestContext<'a>,
    pub(super) repo: &'a RepoId,
    pub(super) revision: &'a str,
    pub(super) path: &'a str,
    pub(super) fault: LastFault,
}

impl Awaited<'_> {
    /// Returns as soon as there is something to tell, or with `None` if this client cannot be told.
    pub(super) async fn redirect(&self) -> Option<Response<HubBody>> {
        let head = self.context.head;
        let SentNotices(sent) = head.extensions.get().cloned().unwrap_or_default();
        if !prints_notices(head) || sent.len() >= NOTICES_MAX {
            return None;
        }
        let notice = tokio::select! {
            notice = self.size(), if !sent.contains(SIZE) => notice,
            notice = self.advance(sent.matches(PROGRESS).count()), if sent.contains(SIZE) => notice,
            // The next request has a new deadline, so another fault needs progress first.
            notice = self.stall(), if !sent.trim_end_matches(SIZE).ends_with(FAULT) => notice,
        };
        let location =
            format!("{}{PREFIX}{sent}{}{}", Mounted::of(head)?.prefix(), notice.kind, head.uri.path());
        let mut response = Response::new(HubBody::Left(Default::default()));
        *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
        response.headers_mut().insert(LOCATION, value(&location));
        notice.add_to(&mut response, self.repo);
        Some(response)
    }

    async fn size(&self) -> Notice {
        let mut waited = Duration::ZERO;
        loop {
            let pause = waited.clamp(TICK, QUIET_TIME);
            self.revisions.waits.clock.sleep(pause).await;
            waited += pause;
            let Some(missing) = self.progress(false).await else { continue };
            if missing.size > SMALL_FILE_MAX || waited >= QUIET_TIME {
                let message = format!(
                    "waiting for {} ({}) to be downloaded to this cluster; `hfcache downloads` shows the progress",
                    missing.name(),
                    bytes(missing.size)
                );
                // Of a thousand similar files, one is named.
                return Notice { kind: SIZE, topic: missing.size.max(1).ilog2().to_string(), message };
            }
        }
    }

    async fn advance(&self, earlier_lines: usize) -> Notice {
        self.measure(QUIET_TIME, PROGRESS_PAUSE * (1 << earlier_lines) - QUIET_TIME, false).await
    }

    /// Returns once a part of the file has arrived, unless the rest follows in a moment.
    pub(super) async fn flow(&self) -> Notice {
        self.measure(FLOW_TIME / 2, FLOW_TIME, true).await
    }

    /// Returns after the first interval of this length in which bytes have arrived, or before it if they
    /// `count_earlier`. Most files arrive during the `delay`, so that the gateways need not be asked.
    async fn measure(&self, delay: Duration, interval: Duration, count_earlier: bool) -> Notice {
        let clock = &self.revisions.waits.clock;
        clock.sleep(delay).await;
        loop {
            let before = self.progress(true).await;
            let start = clock.now();
            clock.sleep(interval).await;
            let Some((before, now)) = before.zip(self.progress(true).await) else { continue };
            let arrived = now.done.saturating_sub(before.done);
            if (if count_earlier { now.done } else { arrived }) == 0 || self.recent_fault().is_some() {
                continue;
            }
            let percent = (100.0 * now.done as f64 / now.size as f64) as u64;
            let mut message = format!("{}: {percent}% of {}", now.name(), bytes(now.size));
            if arrived > 0 {
                let speed = arrived as f64 / clock.now().since(start).as_secs_f64();
                let left = rough(((now.size - now.done) as f64 / speed).ceil() as u64);
                message += &format!(", {}/s, about {left} left", bytes(speed as u64));
            }
            return Notice { kind: PROGRESS, topic: format!("{}-{}", now.path, percent / 5), message };
        }
    }

    async fn stall(&self) -> Notice {
        loop {
            self.revisions.waits.clock.sleep(QUIET_TIME).await;
            if let Some((reason, limit)) = self.recent_fault() {
                let limit = rough(limit.as_secs());
                let message = format!("waiting up to {limit} for {}, because {reason}", self.repo);
                return Notice { kind: FAULT, topic: reason, message };
            }
        }
    }

    fn recent_fault(&self) -> Option<(String, Duration)> {
        let (time, error, limit) = self.fault.lock().clone()?;
        (self.revisions.waits.clock.now().since(time) <= QUIET_TIME).then_some((error.message, limit))
    }

    /// How far the download is. `None` unless the file is known to be missing, and the user may read it.
    async fn progress(&self, asks_gateways: bool) -> Option<DownloadProgress> {
        let id = self.revisions.store.stored_name(self.repo).await.ok()?;
        let (repo, commit) =
            self.revisions.existing_revision(self.context.user, &id, self.revision).await.ok()??;
        if repo.has_file(&commit, self.path).await.ok()? {
            return None;
        }
        let gateways = self.revisions.upstream.loader.client.as_ref()?;
        let requester = HubRequester::of(self.context.user);
        let running = if asks_gateways { gateways.running(requester).await.ok()? } else { Vec::new() };
        DownloadProgress::of(&repo, &commit, self.path, &running).await.ok()?
    }
}
