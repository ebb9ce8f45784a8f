//! Looks up what the record says about the files and commits that jobs have loaded.

use super::tally::{CommitFacts, FileFacts};
use crate::cache::cluster::mirror::named::{NamedPart, named_file};
use crate::cache::cluster::store::Store;
use crate::cache::cluster::{ExistingRepo, INDEXED_FILES_MAX, SHORT_LIST_MAX};
use crate::cache::io::{BlobUsers, CacheIndex};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::branch::MAIN;
use hfcache_layout::card::{self, README};
use hfcache_layout::record::word;
use hfcache_layout::repo_id::{RepoId, RepoKind, is_commit};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The longest list of a model that is read to learn the names of its files.
const MODEL_LIST_MAX: u64 = 1 << 20;

pub(super) async fn of_files(
    store: &Store,
    id: &RepoId,
    files: &BTreeSet<InodeId>,
) -> Result<BTreeMap<InodeId, FileFacts>> {
    let Some(repo) = store.existing(id).await? else {
        let mirrored = blobs_in_mirror(store, files.iter().copied().collect()).await?;
        let known = |commits: Option<BTreeSet<String>>| FileFacts {
            are_all: commits.is_some(),
            commits: commits.into_iter().flatten().collect(),
            path: None,
        };
        return Ok(mirrored.into_iter().map(|(file, _, commits)| (file, known(commits))).collect());
    };
    let main = repo.read_ref(MAIN).await?;
    let unknown = FileFacts { commits: main.iter().cloned().collect(), ..FileFacts::default() };
    let mut facts: BTreeMap<_, _> = files.iter().map(|file| (*file, unknown.clone())).collect();
    let mut etags = Vec::new();
    for some in files.iter().copied().collect::<Vec<_>>().chunks(INDEXED_FILES_MAX) {
        let blobs = repo.blobs_with_inodes(&some.iter().copied().collect()).await?;
        let mut users = store.blob_users(&repo.id, &blobs.keys().cloned().collect::<Vec<_>>()).await?;
        let mut others: BTreeSet<InodeId> = some.iter().copied().collect();
        let mut found = Vec::new();
        for (etag, blob) in blobs {
            others.remove(&blob.ino);
            let users = users.remove(&etag).unwrap_or_default();
            found.push((blob.ino, etag, users));
        }
        for (ino, etag, commits) in blobs_in_mirror(store, others.into_iter().collect()).await? {
            found.push((
                ino,
                etag,
                BlobUsers { are_all: commits.is_some(), commits: commits.unwrap_or_default() },
            ));
        }
        for (ino, etag, BlobUsers { commits, are_all }) in found {
            let mut file = unknown.clone();
            if are_all && !commits.is_empty() {
                (file.commits, file.are_all) = (commits.into_iter().collect(), true);
                file.commits.sort_by_key(|commit| Some(commit) != main.as_ref());
            } else if main.is_none() {
                file.commits.extend(commits.into_iter().next());
            }
            facts.insert(ino, file);
            etags.push((ino, etag));
        }
    }
    // Only as a last resort, because a light member fetches hundreds of commits to get one.
    if facts.values().any(|file| file.commits.is_empty()) {
        let any = repo.other_commit(&BTreeSet::new()).await?;
        facts
            .values_mut()
            .filter(|file| file.commits.is_empty())
            .for_each(|file| file.commits.extend(any.clone()));
    }
    let mut paths = HashMap::new();
    for (ino, etag) in etags {
        let Some(file) = facts.get_mut(&ino) else { continue };
        let Some(commit) = file.commits.first() else { continue };
        if !paths.contains_key(commit) {
            paths.insert(commit.clone(), paths_of(&repo, commit).await?);
        }
        file.path = paths[commit].get(&etag).cloned();
    }
    Ok(facts)
}

/// Picks the blobs of caches in the mirror. Each has its name, and its commits if all of them are known.
async fn blobs_in_mirror(
    store: &Store,
    files: Vec<InodeId>,
) -> Result<Vec<(InodeId, String, Option<BTreeSet<String>>)>> {
    let root = store.root;
    let find = move |view: &dyn MetaView| {
        let mut found = Vec::new();
        for file in &files {
            if let Some(named) = named_file(view, root, *file)?
                && let NamedPart::Blob { etag, .. } = &named.part
            {
                found.push((*file, etag.clone(), named.commits(view)?.filter(|commits| !commits.is_empty())));
            }
        }
        Ok(found)
    };
    store.files.view(find).await
}

/// The paths of a commit's files, by their blobs. A job that reads one file of a large dataset should not pay
/// for its list.
async fn paths_of(repo: &ExistingRepo, commit: &str) -> Result<HashMap<String, String>> {
    let is_model = repo.id.kind != RepoKind::Dataset;
    match repo.io.stat(&repo.id.tree_path(commit)).await? {
        Some(list) if list.size <= if is_model { MODEL_LIST_MAX } else { SHORT_LIST_MAX } => {
            let tree = repo.tree(commit).await?.unwrap_or_default();
            Ok(tree.files.iter().map(|file| (file.etag().to_owned(), file.path.clone())).collect())
        }
        None if is_model => Ok(repo
            .snapshot(commit)
            .await?
            .into_iter()
            .filter_map(|entry| Some((entry.etag?, entry.path)))
            .collect()),
        _ => Ok(HashMap::new()),
    }
}

pub(super) async fn of_commit(store: &Store, id: &RepoId, commit: &str) -> Result<CommitFacts> {
    let repo = match store.existing(id).await? {
        Some(repo) if is_commit(commit) => repo,
        _ => return Ok(CommitFacts::default()),
    };
    let list = repo.records().of(commit).await?.list;
    let mut facts = CommitFacts {
        license: list.as_ref().and_then(|list| list.license.clone()),
        bytes: list.as_ref().map(|list| list.bytes),
        lacks_card: false,
    };
    if list.is_none_or(|list| list.unread_card.is_some()) {
        match repo.file(commit, README).await? {
            Some(card) => facts.license = word(card::license(&store.info_in(&card.attr).await?)),
            None => facts.lacks_card = true,
        }
    }
    Ok(facts)
}
