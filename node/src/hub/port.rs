//! The TCP port of the Hub endpoint. Clients send their tokens to it, so the node only tells them its address while it
//! has the port.

use crate::data::config::hub::HubConfig;
use crate::data::registry::{ListedEndpoint, Registration};
use crate::socket::{listen_tcp, tcp_address};
use parking_lot::Mutex;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub struct EndpointPort {
    config: HubConfig,
    registration: Arc<Mutex<Registration>>,
    state: Mutex<ListedEndpoint>,
    /// A copy of the socket, for the next process.
    socket: Mutex<Option<OwnedFd>>,
}

impl EndpointPort {
    /// What a node lists until it tries to get the port.
    pub fn at_start(config: &HubConfig) -> ListedEndpoint {
        ListedEndpoint { is_starting: config.url().is_some(), ..ListedEndpoint::default() }
    }

    pub fn new(config: &HubConfig, registration: Arc<Mutex<Registration>>) -> Arc<Self> {
        let state = Mutex::new(Self::at_start(config));
        Arc::new(Self { config: config.clone(), registration, state, socket: Mutex::default() })
    }

    pub fn state(&self) -> ListedEndpoint {
        self.state.lock().clone()
    }

    /// The URL, or why there is none.
    pub fn describe(&self) -> String {
        match self.state() {
            ListedEndpoint { hub: Some(url), .. } => url,
            ListedEndpoint { fault: Some(_), .. } => "not available".into(),
            _ => "off".into(),
        }
    }

    /// The value of [`hfcache_base::seam::views::ENDPOINT`].
    pub fn for_mount(&self) -> String {
        let ListedEndpoint { mounted, fault, .. } = self.state();
        mounted.or(fault).unwrap_or_default()
    }

    pub fn take_socket(&self) -> Option<OwnedFd> {
        self.socket.lock().take()
    }

    /// Tries to get the port, and lists the outcome.
    pub(super) fn bind(&self, address: SocketAddr, held: &mut Vec<OwnedFd>) -> std::io::Result<TcpListener> {
        let bound = tcp_listener(address, held).and_then(|listener| {
            *self.socket.lock() = Some(listener.as_fd().try_clone_to_owned()?);
            Ok(listener)
        });
        let mut state = ListedEndpoint::default();
        match &bound {
            Ok(_) => (state.hub, state.mounted) = (self.config.url(), self.config.mounted_url()),
            Err(e) => {
                state.fault = Some(format!(
                    "the Hub endpoint cannot listen on {address}: {e}. End the program that has this port, or \
                     change hub.listen"
                ));
            }
        }
        if std::mem::replace(&mut *self.state.lock(), state.clone()) != state {
            self.registration.lock().set_endpoint(state);
        }
        bound
    }

    pub(super) async fn bind_when_free(&self, address: SocketAddr) -> TcpListener {
        loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            if let Ok(listener) = self.bind(address, &mut Vec::new()) {
                return listener;
            }
        }
    }
}

/// Prefers a socket that was `held` for this process.
pub(super) fn tcp_listener(address: SocketAddr, held: &mut Vec<OwnedFd>) -> std::io::Result<TcpListener> {
    match held.iter().position(|socket| tcp_address(socket) == Some(address)) {
        Some(at) => Ok(held.swap_remove(at).into()),
        None => listen_tcp(address, false)?.into_std(),
    }
}
