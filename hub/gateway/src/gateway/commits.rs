//! Stores the commits of an upstream Hub with their lists of files. A commit with very many files only gets
//! its list when somebody asks for that.

mod provisional;

use super::access::{Access, Recipient};
use super::download::FetchError;
use super::error::{Cause, DownloadError};
use super::interest::Interest;
use super::message::WantedFile;
use super::upstream::Upstream;
use super::upstream::repos::{Description, Listing, named_in, too_many_files};
use super::{redirects, renames};
use crate::http::error::ApiError;
use hfcache_base::Kind;
use hfcache_base::access::is_private;
use hfcache_base::limits::BoundedMap;
use hfcache_base::meta::FileKind;
use hfcache_cache::access::policy::AccessPolicy;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::repo::Repo;
use hfcache_cache::threads::compute;
use hfcache_layout::branch::{BY_NAME, MAIN};
use hfcache_layout::card::{self, README};
use hfcache_layout::origin::{CommitSource, Origin};
use hfcache_layout::paths::RepoLock;
use hfcache_layout::record::is_restricted;
use hfcache_layout::repo_id::{RepoId, is_commit};
use hfcache_layout::rules::entry::Rules;
use hfcache_layout::tree::{RepoFile, Tree, folder_commit};
use parking_lot::Mutex;
use serde_json::Value;
use std::sync::Arc;

/// Most files to carry over. With more in the cache, a branch gets the whole list of its next commit.
const CARRIED_MAX: usize = 100;
const TOO_LARGE_MAX: usize = 10_000;

pub(super) struct Commits {
    store: Store,
    rules: Arc<Rules>,
    pub(super) access: Access,
    /// The commits whose list cannot be stored. Finding that out takes hundreds of requests.
    too_large: Mutex<BoundedMap<String, (), TOO_LARGE_MAX>>,
}

/// Runs a download if the cache lists its file. If the commit is removed, the error tells the caller to ask
/// for the revision again.
pub(super) async fn while_listed(
    store: &Store,
    (id, file): (&RepoId, &WantedFile),
    download: impl Future<Output = Result<(), FetchError>>,
) -> Result<(), FetchError> {
    let repo = store.repo(id);
    if repo.lists(&file.commit, &file.path, file.etag()).await? {
        let end = download.await;
        if end.is_ok() || repo.lists(&file.commit, &file.path, file.etag()).await? {
            return end;
        }
    }
    let message = format!("{} was removed from the cache during the download; try again", repo.id);
    Err(DownloadError::new(Cause::CommitRemoved, message).into())
}

/// Reads the card of a commit if its description may lack the licence.
async fn add_card(
    upstream: &Upstream,
    id: &RepoId,
    commit: &str,
    about: &mut Value,
) -> Result<(), DownloadError> {
    if card::lacks_license(about) && about.is_object() {
        let readme = upstream.card(id, commit).await?;
        let card = compute(move || card::info(&readme)["cardData"].as_object().cloned()).await?;
        about["cardData"] = card.unwrap_or_default().into();
    }
    Ok(())
}

impl Commits {
    pub(super) fn new(store: Store, rules: Arc<Rules>, access: Access) -> Self {
        Self { store, rules, access, too_large: Mutex::default() }
    }

    pub(super) async fn access_policy(&self) -> hfcache_base::Result<AccessPolicy> {
        Ok(self.store.access_policy().await?.of_gateway(&self.rules))
    }

    /// The description of a revision, if the rules allow its download. It may be withdrawn, because a withdrawal
    /// has to learn which weights the Hub has.
    async fn describe(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        revision: &str,
    ) -> Result<Description, DownloadError> {
        let mut described = self.access.describe(upstream, id, revision).await?;
        let access_policy = self.access_policy().await?;
        if access_policy.has_licenses() {
            add_card(upstream, id, &described.commit, &mut described.about).await?;
        }
        access_policy.check_repo(id, &described.about)?;
        access_policy.check_repo(&named_in(id, &described.about), &described.about)?;
        Ok(described)
    }

    /// The commit of a revision and its files. Stores nothing.
    pub(super) async fn preview(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        revision: &str,
    ) -> Result<(String, Tree), DownloadError> {
        let is_redirect = redirects::is_redirect(&self.store, id).await?;
        let id = &if is_redirect { id.clone() } else { self.store.stored_name(id).await? };
        let described = self.describe(upstream, id, revision).await?;
        let tree = self
            .list(&upstream.with_access(id, &described).await?, id, &described, Listing::Complete)
            .await?;
        Ok((described.commit, tree))
    }

    async fn list(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        described: &Description,
        listing: Listing,
    ) -> Result<Tree, DownloadError> {
        if self.too_large.lock().contains_key(&described.commit) {
            return Err(too_many_files(id));
        }
        let tree = upstream.tree(id, described, listing).await;
        if listing == Listing::Complete
            && tree.as_ref().is_err_and(|error| error.cause == Cause::TooManyFiles)
        {
            self.set_too_large(&described.commit);
        }
        tree
    }

    fn set_too_large(&self, commit: &str) {
        self.too_large.lock().insert(commit.to_owned(), ());
    }

    /// Fails unless the rules of the site allow the download of a file.
    pub(super) async fn check_rules(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        file: &WantedFile,
    ) -> Result<(), DownloadError> {
        let mut about = Value::Null;
        let access_policy = self.access_policy().await?;
        access_policy.let_in(id, &file.path, file.etag())?;
        if access_policy.has_licenses() {
            let known = self.store.repo(id).tree(&file.commit).await?.map(|tree| tree.about["info"].clone());
            about = match known.filter(|about| !about.is_null()) {
                Some(about) => about,
                None => self.access.recent(upstream, id, &file.commit).await?,
            };
            if self.store.repo(id).tree(&file.commit).await?.is_none_or(|tree| tree.file(README).is_some()) {
                add_card(upstream, id, &file.commit, &mut about).await?;
            }
        }
        access_policy.check_repo(id, &about)?;
        Ok(access_policy.check_file(&file.path)?)
    }

    /// Checks what a node says about a file of a commit without a list. Only the upstream Hub can confirm
    /// that.
    pub(super) async fn confirm(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        file: &WantedFile,
    ) -> Result<(), DownloadError> {
        if !self.store.repo(id).is_unlisted_download(&file.commit).await? {
            return Ok(());
        }
        let published = upstream.file(id, &file.commit, &file.path).await?;
        if (published.etag(), published.size) != (file.etag(), file.size) {
            return Err(DownloadError::new(
                Cause::NoFile,
                format!("{} has another {}", upstream.host(), file.path),
            ));
        }
        Ok(())
    }

    /// Fails unless this gateway could download every file that the cache has of a commit. Returns the commit
    /// that the upstream Hub means by its name.
    pub(super) async fn check_present(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        commit: &str,
    ) -> Result<String, DownloadError> {
        let repo = self.store.repo(id);
        let mut list =
            if repo.records().of(commit).await?.has_hub_list() { repo.tree(commit).await? } else { None };
        let mut present: Vec<RepoFile> = Vec::new();
        if let Some(list) = &list {
            let held = self
                .store
                .existing(id)
                .await?
                .ok_or_else(|| DownloadError::busy(format!("{id} was removed")))?;
            let blobs = held.blobs_among(&list.files.iter().map(RepoFile::etag).collect::<Vec<_>>()).await?;
            present.extend(list.files.iter().filter(|file| blobs.contains_key(file.etag())).cloned());
        } else {
            present.extend(repo.snapshot(commit).await?.into_iter().filter_map(|entry| {
                Some(RepoFile::of_blob(entry.path, entry.etag.unwrap_or_default(), entry.content?.stat.size))
            }));
        }
        // First, because the caller takes the refusal for a gated repository as a yes.
        let access_policy = self.access_policy().await?;
        present.iter().try_for_each(|file| access_policy.check_file(&file.path))?;
        let described = self.describe(upstream, id, commit).await?;
        upstream.check_gate(id, &described).await?;
        if list.is_none() && !repo.is_unlisted_download(commit).await? {
            list = Some(Arc::new(self.list(upstream, id, &described, Listing::Complete).await?));
        }
        let is_other = |file: &&RepoFile| {
            list.as_ref()
                .is_some_and(|list| list.file(&file.path).is_none_or(|listed| listed.etag() != file.etag()))
        };
        if let Some(file) = present.iter().find(is_other) {
            return Err(DownloadError::new(
                Cause::NoFile,
                format!("{} has no such {}", upstream.host(), file.path),
            ));
        }
        // A Hub may still describe a repository whose content it has blocked.
        if let Some(file) = present.iter().max_by_key(|file| file.size) {
            match upstream.probe(id, &described.commit, &file.path).await {
                // It has the file, and gives it to any other account.
                Err(error) if error.cause == Cause::AllowanceSpent => {}
                probed => probed?,
            }
        }
        Ok(described.commit)
    }

    /// Stores the commit that a revision means. From then on, the asking user may use the repository.
    pub(super) async fn store_commit(
        &self,
        upstream: &Upstream,
        asked: &RepoId,
        revision: &str,
        listing: Listing,
        interest: &Interest,
    ) -> Result<String, DownloadError> {
        let mut known = self.store.stored_name(asked).await?;
        if let Some(commit) = self.uploaded(&known, revision).await? {
            return Ok(commit);
        }
        if !known.name.eq_ignore_ascii_case(&asked.name) {
            redirects::check(&self.store, upstream, asked, &known).await?;
            known = self.store.stored_name(asked).await?;
        }
        let described = match self.describe(upstream, &known, revision).await {
            Ok(described) => described,
            Err(error) if error.cause.is_hidden() && self.has_local_main(&known).await? => {
                self.confirm_main(&known).await?;
                let own = self.uploaded(&known, revision).await?;
                return own.ok_or_else(|| ApiError::no_revision(&known, revision).into());
            }
            Err(error) => return Err(self.access.undescribed(upstream, &known, error).await),
        };
        if self.store.repo(&known).branches().may_give_way().await? {
            Box::pin(provisional::give_way(&self.store, &self.access.accounts, &known)).await?;
            if let Some(commit) = self.uploaded(&known, revision).await? {
                return Ok(commit);
            }
        }
        let named = named_in(&known, &described.about);
        renames::close_old_name(&self.store, &self.access_policy().await?, &known, &described.about).await?;
        // What is here stays where it is. A link has come while the Hub was asked, usually by the same redirect.
        let found = self.store.find(&known.directory()).await?;
        let is_link = found.as_ref().is_some_and(|found| found.kind == FileKind::Symlink);
        let is_new = found.is_none() || is_link;
        let place = if is_new { self.place_for(&named, revision).await? } else { None };
        if is_link && (named == known || place.is_none()) {
            return Err(DownloadError::busy(format!("{known} was changed meanwhile; try again")));
        }
        let id = place.unwrap_or_else(|| known.clone());
        let uploaded = if id == known { None } else { self.uploaded(&id, revision).await? };
        let task = self.store.for_one_task();
        let stored = match uploaded {
            Some(commit) => Ok(commit),
            None => {
                let recipient = self.access.follow(&task, upstream, &id, &described).await?;
                let store = if recipient == Recipient::Everybody { &self.store } else { &task };
                // A long list takes longer than any client waits, and cannot be continued. Their next attempt
                // finds it.
                let _to_the_end = interest.show();
                let arrival =
                    Arrival { store, repo: store.repo(&id), revision, described: &described, recipient };
                self.store_described(upstream, &arrival, listing).await
            }
        };
        if is_new && id != known && self.store.find(&id.directory()).await?.is_some() {
            redirects::add(&self.store, &known, &id).await?;
        }
        stored
    }

    /// Where the repository belongs that the Hub calls `named`. `None` if that name leads to another one here, which
    /// must not get its commits.
    async fn place_for(&self, named: &RepoId, revision: &str) -> Result<Option<RepoId>, DownloadError> {
        let stored = self.store.stored_name(named).await?;
        let is_same = stored.name.eq_ignore_ascii_case(&named.name);
        Ok((is_same || self.uploaded(&stored, revision).await?.is_some()).then_some(stored))
    }

    async fn store_described(
        &self,
        upstream: &Upstream,
        new: &Arrival<'_>,
        wish: Listing,
    ) -> Result<String, DownloadError> {
        let Arrival { store, repo, revision, described, recipient } = new;
        let Description { commit, about, .. } = described;
        let id = &repo.id;
        let upstream = &match recipient {
            Recipient::User(_) => upstream.as_user().unwrap_or_else(|| upstream.clone()),
            // The Hub masks the hashes for users without access.
            Recipient::Everybody if is_restricted(about) => upstream.as_site(),
            Recipient::Everybody => upstream.clone(),
        };
        let listing = if new.needs_list().await? { Listing::Complete } else { wish };
        let is_unlisted = repo.is_unlisted_download(commit).await?;
        let is_known =
            repo.records().of(commit).await?.has_hub_list() || is_unlisted && listing == Listing::IfShort;
        let listed = if is_known { None } else { Some(self.list(upstream, id, described, listing).await) };
        let list = match listed.transpose() {
            Err(error) if error.cause == Cause::TooManyFiles => None,
            list => list?,
        };
        if !is_known {
            renames::close_new_name(&self.store, upstream, id, commit, list.as_ref()).await?;
        }
        let carried =
            if is_known || list.is_some() { Vec::new() } else { new.carried_files(upstream).await? };

        let lock = repo.lock(RepoLock::Commit).await?;
        // Somebody may have uploaded a commit meanwhile.
        if let Some(commit) = self.uploaded(id, revision).await? {
            return Ok(commit);
        }
        // What a user's token has shown only goes into the directory that was closed for it.
        let is_changed = matches!(recipient, Recipient::User(_)) && !self.access.is_private(id).await?;
        if is_changed || is_known && repo.commit(commit).await?.is_none() {
            return Err(DownloadError::busy(format!("{id} was changed meanwhile; try again")));
        }
        if !is_known {
            let owner = match recipient {
                // Everybody gets the description of a gated repository, so a gateway can check that before
                // eviction.
                Recipient::User(uid) if about["private"] == true => Some(*uid),
                Recipient::User(_) => None,
                Recipient::Everybody => store.ensure_repo(id).await.map(|_| None)?,
            };
            if let Recipient::User(uid) = recipient {
                store.admission(&lock, id).keep_new_files_to(*uid, owner.is_some()).await?;
            }
            let origin = Origin::new(CommitSource::Upstream { url: upstream.url() }, owner, store.now());
            let stored = match &list {
                Some(list) => repo.writer().put_hub_list(&lock, commit, list, &origin).await,
                None => Err(Kind::TooLarge.into()),
            };
            match stored {
                Err(error) if error.kind() == Kind::TooLarge => {
                    if list.is_some() {
                        self.set_too_large(commit);
                    }
                    repo.writer().put_unlisted(&lock, commit, &carried, &origin).await?;
                }
                stored => stored?,
            }
        }
        if !is_commit(revision) {
            repo.branches().follow_upstream(&lock, revision, commit).await?;
        }
        store.absence().settle(id).await?;
        if wish == Listing::Complete && !repo.records().of(commit).await?.has_hub_list() {
            return Err(too_many_files(id));
        }
        Ok(commit.clone())
    }

    /// The commit of a revision if the repository was uploaded to this cluster. Another one of the same name
    /// elsewhere does not matter then.
    async fn uploaded(&self, id: &RepoId, revision: &str) -> Result<Option<String>, DownloadError> {
        let Some(repo) = self.store.existing(id).await? else { return Ok(None) };
        let wanted = repo.commit(revision).await?;
        if let Some(commit) = &wanted
            && (revision == BY_NAME || repo.records().of(commit).await?.is_upload())
            && !repo.branches().is_provisional(revision).await?
        {
            return Ok(wanted);
        }
        let Some(main) = repo.commit(MAIN).await? else { return Ok(None) };
        let record = repo.records().of(&main).await?;
        // A public folder may be a copy from the Hub, made before the site had a gateway.
        let is_folder = |tree: Arc<Tree>| folder_commit(&tree.files) == main;
        if !record.is_upload()
            || repo.branches().may_give_way().await?
            || !is_private(repo.dir()) && repo.tree(&main).await?.is_some_and(is_folder)
        {
            return Ok(None);
        }
        wanted.map(Some).ok_or_else(|| ApiError::no_revision(id, revision).into())
    }

    /// The Hub has nothing under the name of an imported folder, so nobody who takes it there later moves `main`.
    async fn confirm_main(&self, id: &RepoId) -> Result<(), DownloadError> {
        let repo = self.store.repo(id);
        if repo.branches().is_provisional(MAIN).await? {
            let _lock = repo.lock(RepoLock::Commit).await?;
            if repo.branches().is_provisional(MAIN).await? {
                provisional::settle(&repo).await?;
                repo.branches().remove_ref(BY_NAME).await?;
            }
        }
        Ok(())
    }

    async fn has_local_main(&self, id: &RepoId) -> Result<bool, DownloadError> {
        let repo = self.store.repo(id);
        let Some(main) = repo.commit(MAIN).await? else { return Ok(false) };
        Ok(repo.records().of(&main).await?.is_upload())
    }
}

/// A commit that is about to be stored.
struct Arrival<'a> {
    store: &'a Store,
    repo: Repo,
    revision: &'a str,
    described: &'a Description,
    recipient: Recipient,
}

impl Arrival<'_> {
    /// The commit from which its branch moves.
    async fn predecessor(&self) -> Result<Option<String>, DownloadError> {
        if is_commit(self.revision) {
            return Ok(None);
        }
        Ok(self.repo.read_ref(self.revision).await?.filter(|old| *old != self.described.commit))
    }

    /// Whether the commit needs its list of files. Only the list can check what others have brought, and tell
    /// which files a branch has to wait for.
    async fn needs_list(&self) -> Result<bool, DownloadError> {
        let repo = &self.repo;
        let commit = &self.described.commit;
        if repo.commit(commit).await?.is_some() && !repo.is_unlisted_download(commit).await? {
            return Ok(true);
        }
        let Some(old) = self.predecessor().await? else { return Ok(false) };
        Ok(!repo.is_unlisted_download(&old).await? || repo.cached_files(&old).await?.len() > CARRIED_MAX)
    }

    /// The files of a commit without a list at the paths that the branch has here so far.
    async fn carried_files(&self, upstream: &Upstream) -> Result<Vec<RepoFile>, DownloadError> {
        let Some(old) = self.predecessor().await? else { return Ok(Vec::new()) };
        let mut files = Vec::new();
        for path in self.repo.cached_files(&old).await?.into_iter().take(CARRIED_MAX) {
            match upstream.file(&self.repo.id, &self.described.commit, &path).await {
                Err(error) if error.cause == Cause::NoFile => {}
                file => files.push(file?),
            }
        }
        Ok(files)
    }
}
