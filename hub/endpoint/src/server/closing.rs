//! Lets the endpoint end without failing a request. Its sockets stay open for the next process, so clients only have to
//! connect again.

use hfcache_gateway::http::response::{HubBody, value};
use hyper::header::LOCATION;
use hyper::{Response, StatusCode, Uri};
use std::time::Duration;
use tokio::sync::watch;

/// How long connections stay open. A busy client sends another request within this time, and is told to close its
/// connection. It would fail if that happened while it was sending.
const GRACE: Duration = Duration::from_secs(1);

/// A token that each listener and connection holds until it has ended.
#[derive(Clone)]
pub(super) struct Closing(pub(super) watch::Receiver<bool>);

impl Closing {
    pub(super) fn has_begun(&self) -> bool {
        *self.0.borrow()
    }

    pub(super) async fn begun(&self) {
        // Without the sender, there is no endpoint either.
        let _gone = self.0.clone().wait_for(|has_begun| *has_begun).await.is_err();
    }

    pub(super) async fn grace_is_over(&self) {
        self.begun().await;
        tokio::time::sleep(GRACE).await;
    }
}

/// Makes a client send a request again.
pub(super) fn ask_again(uri: &Uri) -> Response<HubBody> {
    let mut response = Response::new(HubBody::Left(Default::default()));
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(LOCATION, value(uri.path_and_query().map_or("/", |path| path.as_str())));
    response
}
