//! The socket that all users of this machine can open. The node knows who is at the other end, and does for
//! them what [`AdminRequest::for_user`] allows.
//!
//! [`AdminRequest::for_user`]: super::AdminRequest::for_user

use super::server::{Handler, connection, refuse};
use anyhow::{Context, Result};
use hfcache_base::Kind;
use hfcache_base::access::User;
use hfcache_endpoint::user_of_connection;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Most connections of all users, and of each.
const CONNECTIONS_MAX: usize = 256;
const CONNECTIONS_OF_USER_MAX: usize = 4;
/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves until dropped. `handler` returns what handles the requests of a user.
pub async fn serve<H: Handler>(listener: UnixListener, handler: impl Fn(User) -> H) -> Result<()> {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut users = Users::default();
    loop {
        let place = places.clone().acquire_owned().await.context("serve users")?;
        let accepted =
            listener.accept().await.and_then(|(stream, _)| Ok((user_of_connection(&stream)?, stream)));
        match accepted {
            Ok((user, stream)) => {
                let place_of_user = users.place(user.uid);
                let handler = Arc::new(handler(user));
                tokio::spawn(async move {
                    if let Err(e) = serve_connection(stream, handler, place_of_user).await {
                        tracing::debug!(error = %e, "serve a user");
                    }
                    drop(place);
                });
            }
            Err(e) => {
                tracing::debug!(error = %e, "accept a user's connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve_connection<H: Handler>(
    stream: UnixStream,
    handler: Arc<H>,
    place: Option<OwnedSemaphorePermit>,
) -> std::io::Result<()> {
    match place {
        Some(_place) => connection(stream, handler).await,
        None => {
            let reason = format!(
                "you are already running {CONNECTIONS_OF_USER_MAX} commands that ask this node; try again later"
            );
            refuse(stream, Kind::Busy, reason).await
        }
    }
}

/// The free connections of users who have any.
#[derive(Default)]
struct Users(HashMap<u32, Arc<Semaphore>>);

impl Users {
    /// A permit for a connection; `None` if this user has too many.
    fn place(&mut self, uid: u32) -> Option<OwnedSemaphorePermit> {
        self.0.retain(|_, places| places.available_permits() < CONNECTIONS_OF_USER_MAX);
        let places = self.0.entry(uid).or_insert_with(|| Arc::new(Semaphore::new(CONNECTIONS_OF_USER_MAX)));
        places.clone().try_acquire_owned().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_with_many_connections_leaves_room_for_others() {
        let mut users = Users::default();
        let mut places: Vec<_> = (0..CONNECTIONS_OF_USER_MAX).map(|_| users.place(1).unwrap()).collect();
        assert!(users.place(1).is_none() && users.place(2).is_some());
        places.pop();
        assert!(users.place(1).is_some());
        drop(places);
        assert!(users.place(3).is_some());
        assert_eq!(users.0.len(), 1, "users without connections are forgotten");
    }
}
