//! Gets files of a commit as a plain folder.

use super::endpoint::{HubEndpoint, Selection};
use anyhow::Result;
use hfcache_layout::{RepoId, folder_name};
use hfcache_node::admin::client::{REPLY_TIMEOUT, ask_async};
use hfcache_node::data::DataDir;
use hfcache_node::handlers::cache::changes::Action;
use hfcache_node::handlers::cache::on_repo::OnRepo;
use indicatif::ProgressBar;

/// Downloads what is missing, and returns the path of the folder in the cache. `repo` is the stored name.
pub async fn make(
    data: &DataDir,
    endpoint: &HubEndpoint,
    repo: &RepoId,
    selection: &Selection,
    bar: &ProgressBar,
) -> Result<String> {
    let marks = (!selection.is_whole()).then(|| selection.marks());
    let make = || {
        let commit = selection.commit.clone();
        let action = match marks.clone() {
            Some(marks) => Action::MakeSelection { commit, marks },
            None => Action::MakeFolder(commit),
        };
        ask_async(data, OnRepo::new(repo, action), REPLY_TIMEOUT, |_| ())
    };
    // Usually, everything is there.
    if make().await.is_err() {
        bar.set_length(selection.bytes());
        bar.set_position(0);
        selection.download(endpoint, bar).await?;
        make().await?;
    }
    Ok(repo.folder_path(&folder_name(&selection.commit, marks.as_deref())))
}
