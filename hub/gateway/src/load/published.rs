//! Tells the views of the mount what is published in the cache.

use super::FileLoader;
use super::settings::missing_settings;
use crate::gateway::GatewayClient;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::message::WantedFile;
use async_trait::async_trait;
use hfcache_base::access::{User, is_private};
use hfcache_base::meta::{Attr, FileKind, Presence};
use hfcache_base::seam::MetaView;
use hfcache_base::seam::views::{Listed, Published};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::absence::names_below;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::index::repo_view::RepoView;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::cluster::stored::is_in_managed_cache;
use hfcache_cache::cache::io::CacheIo;
use hfcache_layout::etag::is_etag;
use hfcache_layout::mirror::decode;
use hfcache_layout::paths::{
    BLOBS, FOLDERS, HUB, NOTES, SNAPSHOTS, TREES, WANTED, commit_of_folder, link_target,
};
use hfcache_layout::record::{HubAnswer, Offer};
use hfcache_layout::repo_id::{RepoId, RepoKind, is_commit};
use hfcache_layout::tree::RepoFile;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How far to look for the name of a file. One that is not found counts as published.
const NAMES_MAX: usize = 4_096;
/// How long `hfcache why` tells a user about their last failure.
const FAILURE_SHOWN: Duration = Duration::from_secs(86_400);
const NEVER_FETCHED: &str = "has not been downloaded yet";

pub struct PublishedCache {
    loader: Arc<FileLoader>,
    store: Store,
}

/// Whether a listing leaves out an entry of a part of a repository, such as `blobs`. It lists nothing that a program
/// would download by copying the cache.
fn is_unlisted(repo: &RepoView<'_>, part: &str, entry: &Attr) -> Result<bool> {
    Ok(entry.is_absent()
        && match part {
            BLOBS | FOLDERS | TREES => true,
            // Nobody gets into an absent repository by walking the cache.
            SNAPSHOTS => !repo.view.attr(repo.dir)?.is_absent() && repo.has_unhashed_files(entry.ino)?,
            _ => false,
        })
}

/// Explains an absent file that was imported in place. `is_gone` is what the storage nodes say about its source.
fn in_place(source: &str, is_gone: Result<bool>, failure: Option<DownloadError>) -> String {
    let copied =
        format!("was imported in place. The cluster copies it from {source} as soon as a program uses it");
    match (is_gone, failure) {
        (Ok(true), _) => {
            format!(
                "was imported in place from {source}, but has changed or gone there. Repeat the import, \
                 or remove the model if it is meant to be gone"
            )
        }
        (_, Some(error)) => format!("{copied}. Your last attempt has failed: {}", error.message),
        (Ok(false), None) => copied,
        (Err(error), None) => format!("{copied}. At the moment, that would have to wait: {error}"),
    }
}

impl PublishedCache {
    pub fn new(loader: &Arc<FileLoader>) -> Self {
        Self { loader: Arc::clone(loader), store: loader.store.clone() }
    }

    /// The names that lead from the top of the cache to a directory; `None` if it is elsewhere.
    async fn names_to(&self, dir: InodeId) -> Result<Option<Vec<String>>> {
        let root = self.store.root;
        let find = move |view: &dyn MetaView| names_below(view, view.lookup(root, HUB.as_bytes())?.ino, dir);
        Ok(if_found(self.store.files.view(find).await)?.flatten())
    }

    /// What has become of an absent file or directory. Completes a sentence that begins with its path.
    pub async fn explain_absence(&self, absent: &Attr, user: &User) -> Result<String> {
        let what = if absent.presence() == Presence::Lost { "has lost its data" } else { "was evicted" };
        match self.store.place_of(absent).await? {
            Some((id, place)) => self.explain(what, id, &place, user).await,
            None => self.explain_mirrored(absent.ino, user).await,
        }
    }

    async fn explain_mirrored(&self, file: InodeId, user: &User) -> Result<String> {
        let note = self.store.mirror().entry(file).await?.note.ok_or(Kind::NotFound)?;
        let source = decode(&note.source).display().to_string();
        if note.is_unread {
            return Ok(format!(
                "has no content, because the import could not read {source}. Repeat the import"
            ));
        }
        let failure = self.loader.last_mirror_failure(&note, user.uid, FAILURE_SHOWN);
        let failure = failure.filter(|(failed, _)| *failed == file).map(|(_, error)| error);
        let is_gone = async { Ok(!self.client()?.is_file_in_place(file).await?) };
        Ok(in_place(&source, is_gone.await, failure))
    }

    fn client(&self) -> Result<&GatewayClient> {
        self.loader.client.as_deref().ok_or_else(|| Kind::Unavailable.into())
    }

    /// Whether the directory of a commit is known to have lost the file at this path. Only single files are looked for.
    async fn has_left_source(&self, repo: &ExistingRepo, commit: &str, path: Option<&str>) -> Result<bool> {
        let tree = repo.tree(commit).await?.unwrap_or_default();
        let Some(file) = path.and_then(|path| tree.file(path)) else { return Ok(false) };
        let holder = self.client()?.holder(&repo.id, &WantedFile::new(&repo.id, commit, file)).await;
        holder.map(|node| node.is_none()).map_err(|error| Error::new(Kind::Unavailable, error.message))
    }

    /// The same for a place in a repository where nothing is stored; `None` unless a commit lists a file there.
    pub async fn explain_listed(&self, id: RepoId, place: &str, user: &User) -> Result<Option<String>> {
        let Some(repo) = self.store.existing(&id).await? else { return Ok(None) };
        for (commit, path) in self.loader.files_at(&repo, place).await?.all().await? {
            let is_there = |file: &RepoFile| Path::new(&file.path).starts_with(&path);
            if repo.tree(&commit).await?.is_some_and(|tree| tree.files.iter().any(is_there)) {
                return self.explain(NEVER_FETCHED, id, place, user).await.map(Some);
            }
        }
        Ok(None)
    }

    /// Why the weights or the directory at a place in a repository may be refused, as a sentence.
    pub async fn explain_obstacle(&self, id: &RepoId, place: &str) -> Result<Option<String>> {
        let Some(repo) = self.store.existing(id).await? else { return Ok(None) };
        if let (RepoKind::Dataset, [SNAPSHOTS, commit, ..]) =
            (id.kind, &place.split('/').collect::<Vec<_>>()[..])
            && repo.lacks_list(commit).await?
        {
            return Ok(Some(
                "The cluster does not know which files this commit has, so listing it below .by-name fails unless a \
                 gateway can get their list. A bundle brings that, too; see `hfcache wanted`."
                    .into(),
            ));
        }
        for (commit, path) in self.loader.files_at(&repo, place).await?.all().await? {
            if let Some(file) = missing_settings(&repo, &commit, &path).await? {
                let name = file.path;
                return Ok(Some(format!(
                    "In commit {commit}, it is refused if {name} cannot come; `hfcache pull {id}@{commit} --include {name}` tries to get that."
                )));
            }
        }
        Ok(None)
    }

    async fn explain(&self, mut what: &str, id: RepoId, place: &str, user: &User) -> Result<String> {
        let again = if what == NEVER_FETCHED { "" } else { " again" };
        let repo = self.store.existing(&id).await?.ok_or(Kind::NotFound)?;
        let (commit, path) = self.loader.files_at(&repo, place).await?.next().await?.unzip();
        let commit = commit.or_else(|| place.split('/').nth(1).map(|name| commit_of_folder(name).to_owned()));
        let commit = commit.or(repo.commits().await?.pop_first()).unwrap_or_default();
        let record = repo.records().of(&commit).await?;
        // That one file is nowhere says nothing about the others.
        let failure = self.loader.last_failed_file(&id, user.uid, FAILURE_SHOWN).filter(|(failed, error)| {
            error.cause != Cause::NoFile
                || path.as_ref().is_none_or(|path| Path::new(failed).starts_with(path))
        });
        if let Some(source) = record.in_place() {
            let with_cause = |(failed, error): (String, DownloadError)| match error.cause {
                Cause::NoFile => {
                    DownloadError::new(Cause::NoFile, format!("{failed} has changed or gone there"))
                }
                _ => error,
            };
            let is_gone = self.has_left_source(&repo, &commit, path.as_deref()).await;
            // The Hub may bring what the directory has lost.
            if !(matches!(is_gone, Ok(true)) && self.loader.may_be_on_hub(&repo, &commit).await?) {
                return Ok(in_place(&source.dir(), is_gone, failure.map(with_cause)));
            }
            what = "was imported in place, but has changed or gone there";
        }
        let advice = match failure.map(|(_, error)| error) {
            _ if record.is_upload() => {
                "No Hub has it, so it has to come from a backup or be uploaded again".into()
            }
            _ if self.loader.gateways().await.is_none() => {
                "No gateway can download it; `hfcache wanted` shows administrators what to import".into()
            }
            _ if record
                .answer
                .is_some_and(|answer| answer.offer == Offer::Nobody && answer != HubAnswer::IN_DOUBT) =>
            {
                "The Hub no longer offers it, so it has to be imported or come from a backup".into()
            }
            Some(error) if error.cause.is_refusal() && is_private(repo.dir()) => {
                format!(
                    "It needs your token for the Hub: run `hf auth login`, or `hfcache pull {id}@{commit}`"
                )
            }
            Some(error) => format!("Your last attempt to get it{again} has failed: {}", error.message),
            None if is_private(repo.dir()) => {
                format!("It is downloaded{again} when a program uses it whose user has a token for it")
            }
            None => format!("It is downloaded{again} as soon as a program uses it"),
        };
        Ok(format!("{what}. {advice}"))
    }
}

#[async_trait]
impl Published for PublishedCache {
    async fn listed(&self, repo: &str, commit: &str, path: &str) -> Result<Listed> {
        if !is_commit(commit) {
            return Ok(Listed::Nothing);
        }
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(Listed::Nothing) };
        let Some(tree) = self.store.repo(&id).tree(commit).await? else { return Ok(Listed::Nothing) };
        if let Some(file) = tree.file(path) {
            return Ok(Listed::File(link_target(path, file.etag()).into_bytes()));
        }
        let below = format!("{path}/");
        let next = tree.files.get(tree.files.partition_point(|file| file.path < below));
        let is_directory = next.is_some_and(|file| file.path.starts_with(&below));
        Ok(if is_directory { Listed::Directory } else { Listed::Nothing })
    }

    async fn is_shown(&self, repo: &str, commit: Option<&str>, uid: u32) -> Result<bool> {
        if commit.is_some_and(|commit| !is_commit(commit)) {
            return Ok(true);
        }
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(true) };
        // Without a majority, nothing could be downloaded instead.
        self.store
            .files
            .unless_outage(self.store.snapshot_askers().is_shown(&id, commit, uid))
            .await
            .unwrap_or(Ok(true))
    }

    async fn commit_by_name(&self, repo: &str) -> Result<Option<String>> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(None) };
        self.store.commit_by_name(&id).await
    }

    async fn await_blob(&self, user: &User, thread: u32, repo: &str, etag: &str) -> Result<()> {
        if !is_etag(etag) {
            return Ok(());
        }
        let Some(name) = RepoId::from_directory(repo.as_bytes()) else { return Ok(()) };
        self.loader.await_blob(self.loader.job(user, thread), &name, etag).await
    }

    async fn has_failed(&self, uid: u32, repo: &str, etag: &str) -> Result<bool> {
        let Some(name) = RepoId::from_directory(repo.as_bytes()) else { return Ok(false) };
        Ok(self.loader.broken_promise(&self.store.stored_name(&name).await?, uid, etag).is_some())
    }

    async fn unlisted(&self, dir: InodeId, entries: Vec<(Vec<u8>, InodeId)>) -> Result<Vec<InodeId>> {
        let Some(names) = self.names_to(dir).await? else { return Ok(Vec::new()) };
        if names.len() > 2 || names.len() == 1 {
            return Ok(Vec::new());
        }
        let find = move |view: &dyn MetaView| {
            let top = (1..names.len()).try_fold(dir, |dir, _| view.parent(dir))?;
            let repo = if names.is_empty() { None } else { Some(RepoView::open(view, top)?) };
            let mut unlisted = Vec::new();
            for (name, ino) in &entries {
                let Some(entry) = if_found(view.attr(*ino))? else { continue };
                let name = String::from_utf8_lossy(name);
                let is_left_out = match &repo {
                    Some(repo) => is_unlisted(repo, &names[1], &entry)?,
                    None => entry.is_absent() || name == NOTES || name == WANTED,
                };
                if is_left_out {
                    unlisted.push(*ino);
                }
            }
            Ok(unlisted)
        };
        self.store.files.view(find).await
    }

    async fn remove_unlisted(&self, dir: &Attr) -> Result<bool> {
        let Some(names) = self.names_to(dir.ino).await? else { return Ok(false) };
        let entries = self.store.entries(dir).await?;
        let asked = entries.iter().map(|(name, attr)| (name.clone(), attr.ino)).collect();
        if self.unlisted(dir.ino, asked).await?.len() < entries.len() {
            return Ok(false);
        }
        for (name, _) in entries {
            let path = [names.as_slice(), &[String::from_utf8_lossy(&name).into_owned()]].concat();
            self.store.remove_all(&path.join("/")).await?;
        }
        Ok(true)
    }

    fn is_managed(&self, view: &dyn MetaView, ino: InodeId) -> bool {
        is_in_managed_cache(view, self.store.root, ino, None)
    }

    fn is_content(&self, view: &dyn MetaView, ino: InodeId) -> bool {
        let is_in_place = || -> Result<bool> {
            let attr = view.attr(ino)?;
            if attr.kind != FileKind::File || !self.is_managed(view, ino) {
                return Ok(false);
            }
            // Only the files of folders have several names.
            if attr.nlink > 1 {
                return Ok(true);
            }
            let dir = view.directory_of(ino)?;
            let repo = view.parent(dir)?;
            let is_named =
                |name: &str| view.lookup(repo, name.as_bytes()).is_ok_and(|found| found.ino == dir);
            if view.parent(repo)? != view.lookup(self.store.root, HUB.as_bytes())?.ino
                || !(is_named(BLOBS) || is_named(TREES))
            {
                return Ok(false);
            }
            // Root's own clients have their temporary files there.
            let entry = view.readdir(dir, 0, NAMES_MAX)?.into_iter().find(|entry| entry.attr.ino == ino);
            Ok(entry
                .is_none_or(|entry| is_etag(String::from_utf8_lossy(&entry.name).trim_end_matches(".json"))))
        };
        is_in_place().unwrap_or(false)
    }
}
