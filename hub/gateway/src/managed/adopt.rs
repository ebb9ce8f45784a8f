//! Takes what a user has imported from their inbox.

use super::guests::Importer;
use super::inbox::Inbox;
use super::{ManagedWriter, rights};
use crate::gateway::message::{HubRequester, WantedFile};
use crate::gateway::{Asker, FileRequest, GatewayClient};
use hfcache_base::access::User;
use hfcache_base::meta::{NewNode, SetAttr, Timestamp, Usage};
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::add::{Addition, ImportOutcome, NewCommit, NotMoved, Unpublished};
use hfcache_cache::cache::io::CacheIo;
use hfcache_cache::cache::repo::Repo;
use hfcache_cache::threads::compute;
use hfcache_layout::in_place::InPlace;
use hfcache_layout::origin::{CommitSource, Origin};
use hfcache_layout::paths::{ADDITION, ADDITION_MAX, BLOBS, INBOXES, RepoLock};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::imported::Author;
use hfcache_layout::tree::{RepoFile, folder_commit};
use std::time::Duration;

/// How long to wait for a list of the upstream Hub. Without it, a gateway compares the commit when it next
/// asks for it.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// Most files to name in an answer.
const UNPUBLISHED_MAX: usize = 100;

fn inbox(user: &User) -> String {
    format!("{INBOXES}/{}", user.uid)
}

/// Makes the commits that the upstream Hub knows match its lists. Returns what was left out.
async fn conform(
    gateways: &GatewayClient,
    user: &User,
    repo: &Repo,
    addition: &mut Addition,
) -> Result<Vec<Unpublished>> {
    let mut unpublished = Vec::new();
    // Root's backup has what a cluster has checked before.
    if addition.claims.records.payers.is_some() {
        return Ok(unpublished);
    }
    for new in &mut addition.commits {
        let is_folder = new.tree.as_ref().is_some_and(|tree| folder_commit(&tree.files) == new.commit);
        if is_folder
            || gateways.upstream_failure().is_some()
            || repo.records().of(&new.commit).await?.has_hub_list()
        {
            continue;
        }
        let asker = Asker { requester: HubRequester::of(Some(user)), token: None };
        match gateways.clock.within(LIST_TIMEOUT, gateways.preview(&asker, &repo.id, &new.commit)).await {
            Some(Ok((commit, list))) if commit == new.commit => unpublished.extend(new.conform(list)),
            Some(Err(error)) if error.cause.is_transient() || error.cause.is_hidden() => break,
            Some(_) => {}
            None => break,
        }
    }
    Ok(unpublished)
}

/// Loaders ask for the card and the licence, also during an outage. A gateway gets those in the background as soon as
/// somebody has asked it for any file of their commit.
async fn ask_for_cards(gateways: &GatewayClient, user: &User, id: &RepoId, addition: &Addition) {
    for new in addition.commits.iter().filter(|new| new.is_from_hub) {
        let Some(list) = new.tree.as_ref().filter(|list| list.files.len() > new.files.len()) else {
            continue;
        };
        let Some(here) = new.files.first().and_then(|(path, _)| list.file(path)) else { continue };
        let file = WantedFile::new(id, &new.commit, here);
        let wanted = FileRequest { requester: HubRequester::of(Some(user)), file, token: None, holder: None };
        let _may_fail = gateways.clock.within(LIST_TIMEOUT, gateways.announce(&wanted)).await;
    }
}

/// The nodes read the directory with their own rights.
pub fn require_root_in_place(user: &User) -> Result<()> {
    if user.uid == 0 { Ok(()) } else { Err(Error::new(Kind::NotPermitted, "only root may import in place")) }
}

/// Takes the files out of an import in place, once they have passed all rules. It has their sizes in `left_out`.
fn leave_in_place(addition: &mut Addition) -> Vec<(String, Vec<RepoFile>)> {
    if addition.origin.in_place.is_none() {
        return Vec::new();
    }
    let take = |new: &mut NewCommit| {
        let sizes = std::mem::take(&mut new.left_out);
        let file = |(path, etag): (String, String)| {
            sizes.get(&path).map(|size| RepoFile::of_blob(path, etag, *size))
        };
        (new.commit.clone(), std::mem::take(&mut new.files).into_iter().filter_map(file).collect())
    };
    addition.commits.iter_mut().map(take).collect()
}

impl ManagedWriter {
    /// Prepares an import. Returns the path of the user's inbox in the cache. `owner` is who writes there.
    pub async fn open_inbox(
        &self,
        user: &User,
        owner: u32,
        id: &RepoId,
        gateways: Option<&GatewayClient>,
    ) -> Result<String> {
        self.importer(user, id, gateways).await?;
        let top = self.store.dir(INBOXES).await?;
        self.store.make(&top, &user.uid.to_string(), NewNode::Directory, 0o700).await?;
        let set = SetAttr { uid: Some(owner), ..SetAttr::default() };
        self.store.files.set_attr(self.store.dir(&inbox(user)).await?.ino, set).await?;
        Ok(inbox(user))
    }

    /// Fails unless this user may add so many bytes, so that nothing is evicted for an import that cannot
    /// succeed.
    pub async fn admit_import(
        &self,
        user: &User,
        id: &RepoId,
        bytes: u64,
        gateways: Option<&GatewayClient>,
    ) -> Result<()> {
        if self.importer(user, id, gateways).await? == Importer::Guest {
            return Ok(());
        }
        let payer = rights::payer(&self.require_managed().await?, &self.accounts, user, id).await;
        self.store.paid_by(payer).billing().require_quota(id, Usage::of_bytes(bytes)).await
    }

    /// Completes it. If this is interrupted, it can be repeated.
    pub async fn adopt(
        &self,
        user: &User,
        id: &RepoId,
        now: Timestamp,
        gateways: Option<&GatewayClient>,
    ) -> Result<ImportOutcome> {
        match self.adopt_as(user, id, id, now, gateways).await {
            // The gateway that has checked it for a guest may have learnt that the Hub has renamed it.
            Err(error) if error.kind() == Kind::Changed => match self.store.stored_name(id).await? {
                stored if stored == *id => Err(error),
                stored => Box::pin(self.adopt_as(user, id, &stored, now, gateways)).await,
            },
            outcome => outcome,
        }
    }

    /// `sent` is its name in the inbox.
    async fn adopt_as(
        &self,
        user: &User,
        sent: &RepoId,
        id: &RepoId,
        now: Timestamp,
        gateways: Option<&GatewayClient>,
    ) -> Result<ImportOutcome> {
        let importer = self.importer(user, id, gateways).await?;
        let payer = rights::payer(&self.require_managed().await?, &self.accounts, user, id).await;
        // Like a download, what a guest brings counts for nobody.
        let payer = if importer == Importer::Owner { payer } else { None };
        let task = Self { store: self.store.for_one_task().paid_by(payer), ..self.clone() };
        task.take_import(user, importer, sent, id, now, gateways).await
    }

    async fn take_import(
        &self,
        user: &User,
        importer: Importer,
        sent: &RepoId,
        id: &RepoId,
        now: Timestamp,
        gateways: Option<&GatewayClient>,
    ) -> Result<ImportOutcome> {
        // With their permissions, because a name in the inbox may belong to a file of somebody else.
        let theirs = self.store.as_user(Some(user));
        let staged = |path: String| format!("{}/{path}", inbox(user));
        let json = theirs.read(&staged(sent.path(ADDITION)), ADDITION_MAX).await?.unwrap_or_default();
        let addition = compute(move || serde_json::from_slice::<Addition>(&json)).await?;
        let mut addition =
            addition.map_err(|e| Error::new(Kind::Invalid, "parse the import").with_source(e))?;
        addition.check()?;
        let in_place = addition.origin.in_place.take();
        if in_place.is_some() {
            require_root_in_place(user)?;
        }
        let source = match addition.origin.source {
            source @ (CommitSource::Import { .. } | CommitSource::Bundle { .. }) => source,
            _ => return Err(Error::new(Kind::Invalid, "an import must come from a cache or a bundle")),
        };
        let mut import = addition.origin.import.take();
        if let Some(facts) = &mut import
            && user.uid != 0
        {
            facts.owner = facts.owner.filter(|owner| *owner == user.uid && importer == Importer::Owner);
        }
        addition.origin = Origin { in_place, import, ..Origin::new(source, Some(user.uid), now) };
        if user.uid != 0 {
            addition.claims.records.limit_to(Author::Anybody);
            addition.commits.iter_mut().for_each(|new| new.left_out.clear());
        }
        for alias in std::mem::take(&mut addition.aliases) {
            // With a name, a user could plant their files under it.
            if self.authorize(user, &alias).await.is_ok() {
                addition.aliases.push(alias);
            }
        }
        let denied = match Box::pin(self.entry_check().admit_addition(
            id,
            &mut addition,
            &theirs,
            &staged(sent.directory()),
        ))
        .await
        {
            Err(error) if error.kind() == Kind::NotPermitted => {
                // Otherwise it would count for the user for days.
                let inodes = theirs.trash().inodes_below(&staged(sent.directory())).await?;
                theirs.remove_all(&staged(sent.directory())).await?;
                self.store.trash().purge_removed(inodes, self.store.dir(&inbox(user)).await?.uid).await?;
                return Err(error);
            }
            denied => denied?,
        };
        let repo = self.store.repo(id);
        let (mut unpublished, unconfirmed) = match gateways {
            Some(gateways) if importer == Importer::Guest => {
                Box::pin(self.confirm(gateways, user, id, &mut addition)).await?
            }
            Some(gateways) => (conform(gateways, user, &repo, &mut addition).await?, NotMoved::new()),
            None => Default::default(),
        };
        unpublished.extend(denied);
        unpublished.sort_by_key(|file| !file.differs);
        unpublished.truncate(UNPUBLISHED_MAX);
        if addition.commits.is_empty() && importer == Importer::Guest {
            theirs.remove_all(&staged(sent.directory())).await?;
            return Err(Error::new(
                Kind::NotPermitted,
                format!("the Hub has not published these files as {id}; --as gives them a name of yours"),
            ));
        }
        // Before any content is stored for it.
        for new in addition.commits.iter().filter(|new| !new.is_from_hub) {
            repo.writer().admit(new).await?;
        }
        if let Some(restriction) = &addition.claims.restriction {
            self.restrict_import(user, id, restriction).await?;
        }
        // A move has this lock while the old name is neither a directory nor a link.
        let lock = repo.lock(RepoLock::Commit).await?;
        let dir = self.store.ensure_repo(id).await?;
        drop(lock);
        if let Some(restriction) = &addition.claims.restriction {
            // From here on, this task only writes to that very directory.
            self.require_within(user, id, &dir, restriction).await?;
        }
        let absent = leave_in_place(&mut addition);
        let owner = self.store.dir(&inbox(user)).await?.uid;
        let staged_inodes = theirs.trash().inodes_below(&staged(sent.directory())).await?;
        let blobs: Vec<String> = addition.blobs().into_iter().map(str::to_owned).collect();
        let access_policy = self.store.access_policy().await?;
        let access_policy = addition.claims.records.payers.is_none().then_some(&access_policy);
        let dir = staged(sent.path(BLOBS));
        let brought = Inbox { store: &self.store, id, theirs: &theirs, dir, access_policy };
        Box::pin(brought.take_all(blobs, addition.shares_data)).await?;
        let unpaid = self.charge_others(id, &addition).await?;
        let mut known = Vec::new();
        for new in &addition.commits {
            known.extend(repo.commit(&new.commit).await?);
        }
        let lock = repo.lock(RepoLock::Commit).await?;
        // First, so that no branch leads to a commit without its files.
        for (commit, files) in &absent {
            let is_folder = folder_commit(files) == *commit;
            let new = if is_folder {
                Box::pin(self.store.absence().share_links(id, commit, files)).await?
            } else {
                files.iter().collect()
            };
            self.store.absence().add(id, commit, &new).await?;
        }
        let mut stayed = repo.writer().add(&lock, &addition).await?;
        for (commit, _) in &absent {
            self.store.absence().settle_commit(id, commit).await?;
        }
        drop(lock);
        if let CommitSource::Import { path } = &addition.origin.source
            && user.uid == 0
            && !addition.stamps.is_empty()
        {
            let dir = addition.origin.in_place.as_ref().map_or_else(|| path.clone(), InPlace::dir);
            self.store.sources().put_stamps(&dir, &addition.stamps).await?;
        }
        stayed.extend(unconfirmed);
        if addition.claims.records.payers.is_some() {
            Box::pin(self.backups().finish_restore(id, &addition)).await?;
        }
        if !addition.claims.records.pins.is_empty() {
            self.note_ends(id).await?;
        }
        for new in &addition.commits {
            if matches!(addition.origin.source, CommitSource::Import { .. }) && !known.contains(&new.commit) {
                self.store.forget_use(id, &new.commit).await?;
            }
        }
        if let Some(gateways) = gateways {
            Box::pin(ask_for_cards(gateways, user, id, &addition)).await;
        }
        if addition.continues {
            theirs.remove(&staged(sent.path(ADDITION))).await?;
        } else {
            theirs.remove_all(&staged(sent.directory())).await?;
        }
        if let Err(error) = self.store.trash().purge_removed(staged_inodes, owner).await {
            tracing::debug!(repo = %id, %error, "take the inbox out of the trash");
        }
        tracing::info!(target: "hfcache_audit", uid = user.uid, repo = %id, "imported");
        Ok(ImportOutcome { stayed, unpublished, unpaid })
    }
}
