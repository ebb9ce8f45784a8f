//! Gets the files whose paths programs use in the mount, in the way in which a job gets them by name.

use super::Hub;
use super::mounted::ByPath;
use crate::budget::ClientId;
use crate::cache::cluster::node_cache::FileSource;
use crate::http::cause::Cause;
use crate::http::connection::RequestContext;
use crate::http::error::ApiError;
use crate::http::mounted::Mounted;
use crate::layout::repo_id::RepoId;
use async_trait::async_trait;
use hfcache_base::access::User;
use hfcache_base::{Error, Kind, Result};
use hyper::{Request, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

/// What a system call can say about it.
fn kind_of(error: &ApiError) -> Kind {
    match error.status {
        _ if error.cause == Some(Cause::CacheFull) => Kind::NoSpace,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::UNAVAILABLE_FOR_LEGAL_REASONS => {
            Kind::AccessDenied
        }
        StatusCode::NOT_FOUND => Kind::NotFound,
        _ => Kind::Io,
    }
}

#[async_trait]
impl FileSource for Hub {
    async fn has_gateway(&self) -> bool {
        self.upstream.gateways().await.is_some()
    }

    async fn fetch(&self, user: &User, id: &RepoId, commit: &str, path: &str) -> Result<()> {
        let names = Vec::from_iter(
            path.split('/').map(|name| utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()),
        );
        let request = Request::head(format!("/{id}/resolve/{commit}/{}", names.join("/"))).body(());
        let mut request = request.map_err(|_| Kind::NameTooLong)?;
        Mounted::assume(&mut request);
        request.extensions_mut().insert(ByPath);
        let context = RequestContext { user: Some(user), head: &request.into_parts().0 };
        let budget = self.budgets.of(ClientId::User(user.uid));
        let asked = Box::pin(self.mount_clients.head(context, id.clone(), commit, path));
        let Err(error) = budget.run(asked).await else { return Ok(()) };
        if !self.mount_clients.is_removed(id, commit).await.unwrap_or(false) {
            self.files.wishes.record_wanted(Some(user), id, commit, Some(path));
        }
        Err(Error::new(kind_of(&error), error.message))
    }
}
