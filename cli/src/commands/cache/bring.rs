//! Makes sure that a commit is here before a command says so. [`Lacking`] decides which files that takes.

use super::own_token;
use crate::commands::prelude::*;
use hfcache_cache::cache::directory::wait;
use hfcache_cache::wanted::lacking::files_had;
use hfcache_cache::{Lacking, PlainRepo};
use hfcache_layout::weights::roles::is_paper;
use hfcache_layout::{Pinned, RepoId};
use hfcache_node::handlers::cache::changes::{Action, Done};
use hfcache_node::handlers::cache::on_repo::OnRepo;

/// Sends a request for which the node downloads what a commit lacks, and waits for that. Unless it `is_quiet`, it
/// tells the user about optional files that have not come.
pub fn bring(node: &Client, repo: &RepoId, action: Action, is_quiet: bool) -> Result<()> {
    let Done { left_out } = node.ask(OnRepo::new(repo, action).with_token(own_token()))?;
    if !is_quiet && let Some(first) = left_out.first() {
        let files = count(left_out.len() as u64, "file", "files");
        note(&format!(
            "{repo} lacks {files} that no job has fetched and the cluster cannot download, such as {first}"
        ));
    }
    Ok(())
}

/// For commands that download nothing: fails if the commit that a pin stands for is not here.
pub fn require_here(repo: &PlainRepo, what: &Pinned) -> Result<()> {
    let Some(commit) = wait(repo.repo.pinned_commit(what))? else { return Ok(()) };
    if let Err(reason) = wait(Lacking::read(&repo.repo, &commit))?.require_here() {
        bail!("{reason}; first download it, for example with `hfcache pull {}@{commit}`", repo.id);
    }
    Ok(())
}

/// Names the files of a pinned commit that are not here, such as other formats of its weights.
pub fn note_left_out(repo: &PlainRepo, what: &Pinned) -> Result<()> {
    let Some(commit) = wait(repo.repo.pinned_commit(what))? else { return Ok(()) };
    let (list, had) =
        (wait(repo.repo.tree(&commit))?.unwrap_or_default(), wait(files_had(&repo.repo, &commit))?);
    let paths = list.files.iter().map(|file| &file.path);
    let names = escape(&first_names(paths.filter(|path| !had.contains_key(*path) && !is_paper(path))));
    if !names.is_empty() {
        note(&format!("the pin leaves out {names} of {}, which the cache does not have", repo.id));
    }
    Ok(())
}
