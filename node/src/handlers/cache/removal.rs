//! Decides whether removed commits stay in the trash. Only what a gateway can download again is deleted at
//! once.

use crate::handlers::prelude::*;
use crate::handlers::trash::{TrashPages, is_below};
use hfcache_base::meta::{FileKind, Trashed};
use hfcache_hub::{HUB, RemovedCommits};
use std::collections::HashSet;

/// How long to wait for the upstream Hub to say that it has a commit.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// Calls [`purge`] if the upstream Hub says that it has all of the commits. Returns whether it does.
pub async fn purge_if_replaceable(
    node: &RunningNode,
    removed: &RemovedCommits,
    is_eviction: bool,
) -> Result<bool> {
    let repo = &removed.before;
    for revision in repo.revisions.iter().filter(|revision| removed.commits.contains(&revision.commit)) {
        // Unless the space is needed, imports and gated downloads stay: the rules or a token may forbid their
        // download.
        let is_candidate = !revision.is_upload && (is_eviction || revision.is_download());
        let Some(gateways) = node.gateways().await.filter(|_| is_candidate) else { return Ok(false) };
        let is_replaceable = tokio::select! {
            biased;
            answer = gateways.can_download(&repo.id, &revision.commit, is_eviction && revision.is_download()) => {
                answer.unwrap_or(false)
            }
            () = node.clock.sleep(UPSTREAM_TIMEOUT) => false,
        };
        if !is_replaceable {
            return Ok(false);
        }
    }
    purge(node, removed).await.map(|()| true)
}

/// Permanently deletes what a removal has put into the trash, except what is needed to restore other entries.
pub async fn purge(node: &RunningNode, removed: &RemovedCommits) -> Result<()> {
    let names = [HUB.into(), removed.before.id.directory().into()];
    let repo = [node.paths.subdir.as_slice(), &names].concat().join(&b'/');
    let mut entries = Vec::new();
    let mut pages = TrashPages::new(node.meta.as_ref());
    loop {
        let page = pages.next().await?;
        if page.is_empty() {
            break;
        }
        entries.extend(page.into_iter().filter(|entry| is_below(&entry.path, &repo)));
    }
    let (own, others): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(|entry| removed.inodes.contains(&entry.id.ino));
    let needed = needed_by(node, &repo, &others).await?;
    let unneeded = own.iter().filter(|entry| !needed.contains(&entry.path));
    node.meta.empty_trash(unneeded.map(|entry| entry.id).collect()).await
}

/// The paths that these entries need besides each other: the blobs of links, and the directories above.
async fn needed_by(node: &RunningNode, repo: &[u8], entries: &[Trashed]) -> Result<HashSet<Vec<u8>>> {
    let mut needed = HashSet::new();
    let mut need = |path: &[u8]| {
        let ends = (1..=path.len()).filter(|end| path.get(*end).is_none_or(|byte| *byte == b'/'));
        needed.extend(ends.map(|end| path[..end].to_vec()));
    };
    for entry in entries {
        need(&entry.path);
        if entry.attr.kind != FileKind::Symlink {
            continue;
        }
        tokio::task::coop::consume_budget().await;
        let target = match node.meta.read_known(|view| view.readlink(entry.id.ino)).await {
            Err(e) if e.kind() == Kind::NotFound => continue,
            target => target?,
        };
        need(&[repo, b"/blobs/", target.rsplit(|byte| *byte == b'/').next().unwrap_or_default()].concat());
    }
    for entry in entries {
        needed.remove(&entry.path);
    }
    Ok(needed)
}
