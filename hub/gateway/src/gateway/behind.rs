//! Keeps a branch from waiting for files that cannot come, and records why it stays behind if it needs them.

use super::commits::Commits;
use super::error::{Cause, DownloadError};
use super::message::WantedFile;
use hfcache_base::Result;
use hfcache_base::access::is_private;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::repo::Repo;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::entry::Forbidden;

/// Records the result of asking the upstream Hub about a branch.
pub(super) async fn checked(
    store: &Store,
    commits: &Commits,
    id: &RepoId,
    branch: &str,
    answer: &Result<String, DownloadError>,
) {
    let record = async {
        let Some(repo) = store.existing(id).await? else { return Ok(()) };
        if let Err(error) = answer {
            let is_closed = error.cause == Cause::SiteRule || error.is_gated() && !is_private(repo.dir());
            return if is_closed {
                repo.branches().give_up(branch, &[], &error.message).await
            } else {
                Ok(())
            };
        }
        let Some((old, new)) = repo.branches().pending(branch).await? else { return Ok(()) };
        let mut denied = repo.branches().lacking(branch, &old, &new).await?;
        let rules = commits.access_policy().await?;
        denied.retain(|file| rules.check_file(&file.path).is_err());
        let largest = denied.iter().max_by_key(|file| file.size);
        let Some(Forbidden(reason)) = largest.and_then(|file| rules.check_file(&file.path).err()) else {
            return Ok(());
        };
        let paths: Vec<_> = denied.into_iter().map(|file| file.path).collect();
        repo.branches().give_up(branch, &paths, &reason).await
    };
    log(record.await);
}

/// Records that the download of a file has failed.
pub(super) async fn refused(repo: &Repo, file: &WantedFile, error: &DownloadError) {
    // These say nothing about the file, or depend on who asks.
    let cause = error.cause;
    if cause.is_transient()
        || cause.is_wrong_set_up()
        || cause.is_hidden()
        || matches!(cause, Cause::CommitRemoved | Cause::AllowanceSpent)
    {
        return;
    }
    // A small file that is damaged or has no space will come later, and jobs would miss it.
    let is_lasting = file.hash().kind.is_large()
        || !matches!(cause, Cause::WrongResponse | Cause::CacheFull | Cause::Other);
    let paths = if is_lasting { vec![file.path.clone()] } else { Vec::new() };
    let mut reason = error.message.clone();
    if !reason.contains(&file.path) {
        reason = format!("{}: {reason}", file.path);
    }
    let record = async {
        for branch in repo.branches().waiting_for(&file.commit, &file.path).await? {
            repo.branches().give_up(&branch, &paths, &reason).await?;
        }
        Ok(())
    };
    log(record.await);
}

fn log(recorded: Result<()>) {
    if let Err(error) = recorded {
        tracing::warn!(%error, "record why a branch is behind");
    }
}
