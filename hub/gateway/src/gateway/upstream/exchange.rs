//! Sends one request to the upstream Hub, and tells what its response means.

use super::Upstream;
use super::faults::Subject;
use super::memory::{Budget, Traffic, asked_pause};
use super::transport::{TransportError, TransportFailure};
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::retry::{Retried, Retry};
use crate::http::credentials::HubToken;
use crate::http::error::{ApiError, NO_REPO};
use crate::http::response::{ERROR_CODE, ERROR_MESSAGE};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hfcache_cache::threads::compute;
use hyper::StatusCode;
use hyper::header::{ACCEPT_ENCODING, AUTHORIZATION, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use reqwest::{Method, Request, Response, Url};
use serde_json::Value;
use std::time::Duration;

/// Largest response of the API.
const JSON_MAX: usize = 64 << 20;
/// How long a server may be silent before that counts as a fault.
const SILENCE_MAX: Duration = Duration::from_secs(20);

const DISABLED: &str = "Access to this resource is disabled.";
/// What the Hub says about a repository that it does not show to an unknown user.
const UNKNOWN_USER: &str = "Invalid username or password.";

/// In whose name a request is sent.
#[derive(Clone, Copy)]
enum Sender<'a> {
    User(&'a HubToken),
    Site(&'a HubToken),
    /// No token, but the name and password of a mirror if there are any.
    Anonymous,
}

/// The beginning of a body, which was read with its head. Kept in the extensions of the response.
#[derive(Clone)]
struct FirstBytes(Bytes);

/// The tokens that the Hub has not accepted on the way to a refusal. Kept in the extensions of that response.
#[derive(Clone)]
struct InvalidTokens(Vec<&'static str>);

impl<'a> Sender<'a> {
    const fn token(self) -> Option<&'a HubToken> {
        match self {
            Self::User(token) | Self::Site(token) => Some(token),
            Self::Anonymous => None,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::User(_) => "your token",
            Self::Site(_) | Self::Anonymous => "the gateway's hub.upstream_token",
        }
    }

    fn budget(self, traffic: Traffic) -> Budget {
        Budget { traffic, token: self.token().map(HubToken::hash) }
    }
}

pub(super) fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

fn code(response: &Response) -> Option<&'static str> {
    header(response, "x-error-code").and_then(ApiError::known_code)
}

/// Proxies and servers under maintenance send one, also with status 200.
pub(super) fn is_web_page(response: &Response) -> bool {
    header(response, CONTENT_TYPE.as_str()).is_some_and(|kind| kind.starts_with("text/html"))
}

/// The Hub refuses a request without a token in the same way, and without a code, if the repository is private or
/// does not exist. Its clients only understand that at an `https` address, so this adds the code.
fn name_missing_repo(response: &mut Response) {
    let said = header(response, ERROR_MESSAGE.as_str());
    let wants_login = header(response, WWW_AUTHENTICATE.as_str()).is_some_and(|how| how.starts_with("Basic"))
        || said.is_some_and(|said| said.contains("hub.token"));
    if response.status() == StatusCode::UNAUTHORIZED && code(response).is_none() && !wants_login {
        if said.is_none_or(|said| said == UNKNOWN_USER) {
            response.headers_mut().insert(ERROR_MESSAGE, HeaderValue::from_static("Repository not found"));
        }
        response.headers_mut().insert(ERROR_CODE, HeaderValue::from_static(NO_REPO));
    }
}

fn copy(request: &Request) -> Request {
    // Only a body that is a stream cannot be copied.
    request.try_clone().unwrap_or_else(|| Request::new(request.method().clone(), request.url().clone()))
}

impl Upstream {
    /// The senders to try, in order.
    fn senders(&self) -> Vec<Sender<'_>> {
        let mut senders: Vec<_> = self.user_token.iter().map(Sender::User).collect();
        if self.may_ask_as_site {
            senders.extend(self.site_token.as_ref().map(Sender::Site));
            senders.push(Sender::Anonymous);
        }
        senders
    }

    fn is_passed_over(&self, sender: Sender<'_>) -> bool {
        self.may_ask_as_site && sender.token().is_some_and(|token| self.memory.is_invalid(token))
    }

    /// Fails if a request for a file would have to wait for the end of a rate limit.
    pub(crate) fn require_budget(&self) -> Result<(), DownloadError> {
        let sender = self.senders().into_iter().find(|sender| !self.is_passed_over(*sender));
        sender.map_or(Ok(()), |sender| self.require_budget_of(sender, Traffic::Files))
    }

    fn require_budget_of(&self, sender: Sender<'_>, traffic: Traffic) -> Result<(), DownloadError> {
        let Some(pause) = self.memory.pause(&sender.budget(traffic)) else { return Ok(()) };
        let whose = match sender {
            Sender::User(_) => "your token has a limit of its own",
            _ => "with `hf auth login`, you get a limit of your own",
        };
        let message =
            format!("{} limits requests for another {} s ({whose})", self.host(), pause.as_secs() + 1);
        let mut error = DownloadError::new(Cause::RateLimited, message);
        error.pause = Some(pause);
        Err(error)
    }

    /// Tries the user's token, then the site's, and then none. Returns the first response that is no refusal,
    /// or else the refusal that tells the user most. Other hosts get no token.
    pub(super) async fn send(&self, request: Request, traffic: Traffic) -> Result<Response, DownloadError> {
        if !self.is_hub(request.url()) {
            return self.exchange(request, traffic).await;
        }
        let mut unknown = Vec::new();
        let mut invalid = Vec::new();
        let mut best: Option<(Cause, Response)> = None;
        let mut spent = None;
        for sender in self.senders() {
            let is_final = best.as_ref().is_some_and(|(cause, _)| cause.is_final());
            if self.is_passed_over(sender) {
                invalid.push(sender.name());
                continue;
            }
            // A token that the Hub knows shows at least as much as none.
            if is_final && sender.token().is_none() && self.login.is_none() {
                break;
            }
            let response = match self.send_as(sender, copy(&request), traffic).await {
                Err(error) if is_final && error.cause == Cause::RateLimited => break,
                response => response?,
            };
            let cause = Cause::of_upstream(response.status(), code(&response));
            if cause == Cause::AllowanceSpent {
                if matches!(sender, Sender::Site(_)) || sender.token().is_none() && self.site_token.is_none()
                {
                    self.faults.record(Subject::Allowance, &self.spent_allowance(sender));
                }
                spent.get_or_insert(response);
                continue;
            }
            if !cause.is_refusal() {
                if response.status() < StatusCode::BAD_REQUEST {
                    self.accepted(sender, &unknown);
                }
                return Ok(response);
            }
            if cause == Cause::UnknownToken && sender.token().is_some() {
                unknown.push(sender);
                invalid.extend(code(&response).is_none().then_some(sender.name()));
            }
            // What the site's token lacks is of no use to the user.
            let is_the_users = matches!(sender, Sender::User(_)) && cause != Cause::UnknownToken;
            let is_settled = best.as_ref().is_some_and(|(cause, _)| *cause != Cause::UnknownToken);
            if !is_settled {
                best = Some((
                    if is_the_users || cause.is_final() { cause } else { Cause::UnknownToken },
                    response,
                ));
            }
        }
        // That sender may have the file, so the refusals of the others say nothing.
        if let Some(spent) = spent {
            return Ok(spent);
        }
        let (_, mut refusal) = best.ok_or_else(|| DownloadError::new(Cause::Other, "nobody may ask"))?;
        refusal.extensions_mut().insert(InvalidTokens(invalid));
        Ok(refusal)
    }

    /// The Hub has answered one sender, after it did not know the others.
    fn accepted(&self, sender: Sender<'_>, unknown: &[Sender<'_>]) {
        if matches!(sender, Sender::Site(_)) {
            self.faults.clear(&Subject::Token);
        }
        for other in unknown {
            if let Some(token) = other.token() {
                self.memory.set_invalid(token);
            }
            if matches!(other, Sender::Site(_)) {
                self.faults.record(Subject::Token, &self.invalid_site_token());
            }
        }
    }

    pub(super) fn invalid_site_token(&self) -> DownloadError {
        let host = self.host();
        let message = format!("{host} does not accept hub.upstream_token; replace or remove it");
        DownloadError::new(Cause::UnknownToken, message)
    }

    fn spent_allowance(&self, sender: Sender<'_>) -> DownloadError {
        let whose = if sender.token().is_some() { "the account of hub.upstream_token" } else { "this site" };
        let message = format!(
            "{whose} has used up its download allowance at {}; set hub.upstream_token to a token of another account",
            self.host()
        );
        DownloadError::new(Cause::AllowanceSpent, message)
    }

    async fn send_as(
        &self,
        sender: Sender<'_>,
        mut request: Request,
        traffic: Traffic,
    ) -> Result<Response, DownloadError> {
        self.require_budget_of(sender, traffic)?;
        let bearer = sender.token().and_then(|token| {
            let mut bearer = HeaderValue::from_str(&format!("Bearer {}", token.secret())).ok()?;
            bearer.set_sensitive(true);
            Some(bearer)
        });
        request
            .headers_mut()
            .extend(bearer.or_else(|| self.login.clone()).map(|value| (AUTHORIZATION, value)));
        let mut response = self.exchange(request, traffic).await?;
        if sender.token().is_none() && self.login.is_none() {
            name_missing_repo(&mut response);
        }
        if response.status() == StatusCode::TOO_MANY_REQUESTS
            && let Some(pause) = asked_pause(response.headers())
        {
            let uid = if matches!(sender, Sender::User(_)) { self.uid } else { None };
            tracing::info!(
                host = self.host(),
                uid,
                seconds = pause.as_secs(),
                "waiting for the end of a rate limit"
            );
            self.memory.start_pause(sender.budget(traffic), pause);
            self.require_budget_of(sender, traffic)?;
        }
        Ok(response)
    }

    /// A mirror may fetch a file before it answers, and give up if its client leaves. But a silent connection
    /// may also be broken. So the request stays open, and is sent again at intervals that double.
    pub(super) async fn exchange(
        &self,
        mut request: Request,
        traffic: Traffic,
    ) -> Result<Response, DownloadError> {
        request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        let host = request.url().host_str().unwrap_or_default();
        let mut attempts = FuturesUnordered::new();
        let mut waited = Duration::ZERO;
        let answered = loop {
            attempts.push(self.attempt(copy(&request), traffic));
            let wait = waited.max(SILENCE_MAX).min(self.timeout.max(SILENCE_MAX) - waited);
            if let Some(Some(answered)) = self.clock.within(wait, attempts.next()).await {
                break answered.map_err(|error| self.unreachable(host, error));
            }
            waited += wait;
            let error = self.unreachable(host, TransportFailure::Silent.into());
            if waited >= self.timeout {
                break Err(error);
            }
            self.set_stall(Some(error));
        };
        if !waited.is_zero() {
            self.set_stall(None);
        }
        let response = answered?;
        let subject = Subject::Host(host.to_owned());
        if response.status().is_server_error()
            || response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED
        {
            self.faults.record(subject, &self.error(&response));
        } else if !is_web_page(&response) {
            self.faults.clear(&subject);
        }
        Ok(response)
    }

    async fn attempt(&self, request: Request, traffic: Traffic) -> Result<Response, TransportError> {
        let has_body = request.method() != Method::HEAD;
        let mut response = match traffic {
            Traffic::Files => self.transport.download(request).await?,
            Traffic::Api => self.transport.ask(request).await?,
        };
        // Some mirrors send the head at once, and are silent after it.
        if has_body
            && response.status().is_success()
            && let Some(first) = response.chunk().await?
        {
            response.extensions_mut().insert(FirstBytes(first));
        }
        Ok(response)
    }

    /// The next bytes of a response; `None` at its end.
    pub(crate) async fn next_bytes(&self, response: &mut Response) -> Result<Option<Bytes>, DownloadError> {
        if let Some(FirstBytes(first)) = response.extensions_mut().remove() {
            return Ok(Some(first));
        }
        let next = self.clock.within(SILENCE_MAX, response.chunk()).await;
        let next =
            next.map_or(Err(TransportFailure::Silent.into()), |next| next.map_err(TransportError::from));
        next.map_err(|error| self.unreachable(response.url().host_str().unwrap_or_default(), error))
    }

    fn unreachable(&self, asked: &str, error: TransportError) -> DownloadError {
        let host = error.host.as_deref().unwrap_or(asked);
        let (cause, message) = match error.failure {
            TransportFailure::Silent => (Cause::UpstreamDown, format!("{host} does not respond")),
            TransportFailure::Broken(why) => {
                (Cause::UpstreamDown, format!("{host} cannot be reached: {why}"))
            }
            TransportFailure::Certificate(why) => {
                (Cause::RefusedCertificate, format!("the certificate of {host} is refused, because {why}"))
            }
            TransportFailure::ProxyLogin => (Cause::RefusedByProxy, proxy_login(host)),
            TransportFailure::ProxyDenial(status) => {
                (Cause::DeniedByProxy, format!("the proxy refuses connections to {host} ({status})"))
            }
        };
        let error = DownloadError::new(cause, message);
        self.faults.record(Subject::Host(asked.to_owned()), &error);
        error
    }

    pub(super) fn web_page(&self, response: &Response) -> DownloadError {
        let host = response.url().host_str().unwrap_or_default();
        let error = DownloadError::new(
            Cause::UpstreamDown,
            format!("{host} answers with a web page instead of data"),
        );
        self.faults.record(Subject::Host(host.to_owned()), &error);
        error
    }

    /// Turns a response that is no success into an error. Passes on what clients understand.
    pub(super) fn error(&self, response: &Response) -> DownloadError {
        // Nexus answers like this where it has no route. The Hub always gives a reason.
        let lacks_route =
            response.status() == StatusCode::BAD_REQUEST && header(response, "x-error-message").is_none();
        let status = if lacks_route { StatusCode::NOT_FOUND } else { response.status() };
        let host = response.url().host_str().unwrap_or_default();
        let said =
            header(response, "x-error-message").or(response.status().canonical_reason()).unwrap_or_default();
        let mut message = match Cause::of_upstream(status, code(response)) {
            Cause::Busy => format!("{host} is overloaded ({status})"),
            Cause::RefusedByProxy => proxy_login(host),
            Cause::AllowanceSpent => format!(
                "the download allowance at {host} is used up; log in with an account that has some left. It says: {said}"
            ),
            // Clients recognize this by its text.
            _ if said == DISABLED => said.to_owned(),
            _ => format!("{host} says: {said}"),
        };
        if let Some(InvalidTokens(tokens)) = response.extensions().get()
            && !tokens.is_empty()
            && said != DISABLED
        {
            message += &format!(" (it does not accept {})", tokens.join(" or "));
        }
        let mut error = DownloadError::of_upstream(status, code(response), message);
        error.pause = if error.cause == Cause::Busy { asked_pause(response.headers()) } else { None };
        error
    }

    /// One request to the API.
    pub(super) async fn ask_once(&self, request: &Request) -> Result<Response, DownloadError> {
        let response = self.send(copy(request), Traffic::Api).await?;
        if response.status().is_success() { Ok(response) } else { Err(self.error(&response)) }
    }

    /// Asks the API, again if the Hub is busy.
    pub(super) async fn ask(&self, url: &Url) -> Result<Response, DownloadError> {
        let request = Request::new(Method::GET, url.clone());
        Retry::new(&self.clock, Retried::Question).run(|| self.ask_once(&request)).await
    }

    pub(super) async fn body(&self, response: &mut Response, max: usize) -> Result<Vec<u8>, DownloadError> {
        let mut body = Vec::new();
        while let Some(part) = self.next_bytes(response).await? {
            body.extend_from_slice(&part);
            if body.len() > max {
                return Err(self.wrong("a response that is too large"));
            }
        }
        Ok(body)
    }

    pub(super) async fn json(&self, mut response: Response) -> Result<Value, DownloadError> {
        let body = self.body(&mut response, JSON_MAX).await?;
        if body.trim_ascii_start().starts_with(b"<") {
            return Err(self.web_page(&response));
        }
        // Parsing a large one takes longer than other tasks should wait.
        let parsed = compute(move || serde_json::from_slice(&body).ok()).await?;
        parsed.ok_or_else(|| self.wrong("an invalid response"))
    }

    pub(super) fn wrong(&self, what: &str) -> DownloadError {
        DownloadError::new(Cause::WrongResponse, format!("{} sent {what}", self.host()))
    }
}

fn proxy_login(host: &str) -> String {
    format!("the proxy wants a name and password for {host}")
}
