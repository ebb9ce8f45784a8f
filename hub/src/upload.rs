//! Uploads: everything with which clients of the Hub change repositories. It writes the layout that [`crate::cache::cluster`] reads.
//!
//! ```text
//! route    what a request asks for          body        what it sends
//! repos    whole repositories               refs        branches and tags
//! commit   new commits                      operations  what they change
//! lfs      large files as a whole           xet         large files in parts: xorb, shard
//! copy     from other repositories          card        what README.md tells
//! upkeep   removes what was never finished
//! ```
//!
//! Content is stored first, under a hash that was verified. A commit only refers to stored content, and a branch moves last.

mod body;
pub(crate) mod card;
pub(crate) mod commit;
mod copy;
mod lfs;
pub(crate) mod operations;
mod refs;
mod repos;
pub(crate) mod route;
mod upkeep;
mod xet;

pub(crate) use route::Route;
pub(crate) use upkeep::clean_up;

use crate::access::User;
use crate::accounts::AccountNames;
use crate::cache::cluster::Repo;
use crate::cache::cluster::node_files::NodeFiles;
use crate::cache::cluster::store::Store;
use crate::http::audit;
use crate::http::connection::Asker;
use crate::http::refusal::{GATED, Refusal};
use crate::http::response::{Answered, BoxError, json_response};
use crate::layout::repo_id::RepoId;
use body::Sent;
use hfcache_base::InodeId;
use hyper::StatusCode;
use hyper::body::Body;
use hyper::http::request::Parts;
use serde_json::json;
use std::pin::pin;
use std::sync::Arc;

/// A request to change something.
pub(crate) struct Push<'a> {
    files: &'a Arc<NodeFiles>,
    root: InodeId,
    accounts: &'a Arc<dyn AccountNames>,
    user: Option<&'a User>,
    head: &'a Parts,
    store: Store,
}

impl<'a> Push<'a> {
    pub(crate) fn new(
        files: &'a Arc<NodeFiles>,
        root: InodeId,
        accounts: &'a Arc<dyn AccountNames>,
        user: Option<&'a User>,
        head: &'a Parts,
    ) -> Self {
        Self { files, root, accounts, user, head, store: Store::new(files, root, user) }
    }

    pub(crate) async fn answer<B: Body<Error: Into<BoxError>>>(&self, route: Route, body: B) -> Answered {
        let mut body = pin!(body);
        let mut sent = Sent(body.as_mut());
        let answered = self.act(route, &mut sent).await;
        if answered.is_err() {
            sent.skip().await;
        }
        answered.map_err(|refusal| match refusal.code {
            Some(GATED) => {
                Refusal::new(refusal.status, "you have no permission to change this in the shared cache")
            }
            _ => refusal,
        })
    }

    async fn act<B: Body<Error: Into<BoxError>>>(&self, route: Route, sent: &mut Sent<'_, B>) -> Answered {
        let answer = match route {
            Route::CreateRepo => return self.create_repo(&sent.json().await?).await,
            Route::DeleteRepo => self.delete_repo(&sent.json().await?).await?,
            Route::MoveRepo => self.move_repo(&sent.json().await?).await?,
            Route::Settings { repo } => self.change_settings(&repo, &sent.json().await?).await?,
            Route::MayWrite { repo } => self.writable(&repo).await.map(|_| json!({}))?,
            Route::Preupload { repo, branch } => self.preupload(&repo, &branch, &sent.json().await?).await?,
            Route::Commit { repo, branch } => self.commit(&repo, &branch, sent).await?,
            Route::Duplicate { repo } => self.duplicate(&repo, &sent.json().await?).await?,
            Route::CreateBranch { repo, name } => {
                self.create_branch(&repo, &name, &sent.json().await?).await?
            }
            Route::DeleteBranch { repo, name } => self.delete_branch(&repo, &name).await?,
            Route::CreateTag { repo, revision } => {
                self.create_tag(&repo, &revision, &sent.json().await?).await?
            }
            Route::DeleteTag { repo, name } => self.delete_tag(&repo, &name).await?,
            Route::LfsBatch { repo } => self.lfs_batch(&repo, &sent.json().await?).await?,
            Route::XetToken { repo } => return self.xet_token(&repo).await,
            Route::Content { pass, part } => self.receive(&pass, &part, sent).await?,
        };
        Ok(json_response(StatusCode::OK, &answer))
    }

    async fn existing(&self, id: &RepoId) -> Result<Repo<'_>, Refusal> {
        let found = Repo::find(self.files, self.root, self.user, id).await?;
        found.ok_or_else(|| Refusal::no_repo(id))
    }

    /// Records a change, see [`audit::changed`].
    fn note(&self, repo: &RepoId, what: &'static str, name: Option<&str>) {
        audit::changed(Asker { user: self.user, head: self.head }, repo, what, name);
    }

    /// A repository that this user may change.
    async fn writable(&self, id: &RepoId) -> Result<Repo<'_>, Refusal> {
        let repo = self.existing(id).await?;
        self.store.require_write(repo.dir()).await?;
        Ok(repo)
    }
}
