//! Lets any user import what the upstream Hub has published. The Hub says which files a commit has, so such
//! an import is a download whose bytes come from nearby.

use super::ManagedWriter;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::message::{HubRequester, WantedFile};
use crate::gateway::{Asker, FileRequest, GatewayClient, Lookup};
use hfcache_base::access::{NOBODY, User};
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::add::{Addition, NotMoved, Unpublished};
use hfcache_cache::cache::branches::NotMovedReason;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::imported::HubVisibility;
use hfcache_layout::rules::readers::Readers;

/// In which role somebody imports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Importer {
    /// Somebody who may change the repository.
    Owner,
    Guest,
}

fn refused(error: DownloadError) -> Error {
    Error::new(if error.cause.is_transient() { Kind::Unavailable } else { Kind::NotPermitted }, error.message)
}

impl ManagedWriter {
    /// The role in which a user imports into a repository. Fails if they may not import there.
    pub async fn importer(
        &self,
        user: &User,
        id: &RepoId,
        gateways: Option<&GatewayClient>,
    ) -> Result<Importer> {
        let refusal = match self.authorize(user, id).await {
            Err(refusal) if refusal.kind() == Kind::NotPermitted && user.uid != NOBODY => refusal,
            authorized => return authorized.map(|()| Importer::Owner),
        };
        let Some(gateways) = gateways else { return Err(refusal) };
        if !self.is_open_to_guests(id).await? {
            return Err(refusal);
        }
        match Box::pin(gateways.visibility(id)).await {
            HubVisibility::Open => Ok(Importer::Guest),
            HubVisibility::Unanswered(reason) => {
                let what =
                    format!("only the Hub can confirm that {id} is public, but {reason}; try again later");
                Err(Error::new(Kind::Unavailable, what))
            }
            HubVisibility::Gated | HubVisibility::Hidden => Err(refusal),
        }
    }

    pub(super) async fn is_open_to_guests(&self, id: &RepoId) -> Result<bool> {
        let Some(repo) = self.store.existing(id).await? else { return Ok(true) };
        Ok(repo.id == *id && self.store.permissions().readers(repo.dir()).await? == Readers::Everybody)
    }

    /// Lets a gateway store the commits, and leaves in an import only what the Hub confirms. Returns the files
    /// and the branches that it has taken out.
    pub(super) async fn confirm(
        &self,
        gateways: &GatewayClient,
        user: &User,
        id: &RepoId,
        addition: &mut Addition,
    ) -> Result<(Vec<Unpublished>, NotMoved)> {
        let asker = Asker { requester: HubRequester::of(Some(user)), token: None };
        let repo = self.store.repo(id);
        let mut unpublished = Vec::new();
        for mut new in std::mem::take(&mut addition.commits) {
            let lookup = Lookup { is_optional: false, needs_list: true };
            let is_published = match gateways.resolve(&asker, id, &new.commit, lookup).await {
                Err(error) if error.cause == Cause::NoRevision => false,
                resolved => resolved.map(|_| true).map_err(refused)?,
            };
            if !self.is_open_to_guests(id).await? {
                return Err(Error::new(
                    Kind::Changed,
                    format!("{id} has changed on the Hub; repeat the import"),
                ));
            }
            let is_published = is_published && repo.records().of(&new.commit).await?.has_hub_list();
            let (Some(list), true) = (repo.tree(&new.commit).await?, is_published) else {
                let other =
                    |(path, _)| Unpublished { commit: new.commit.clone(), path, differs: true, denial: None };
                unpublished.extend(std::mem::take(&mut new.files).into_iter().map(other));
                continue;
            };
            unpublished.extend(new.conform(list.as_ref().clone()));
            for file in new.files.iter().filter_map(|(path, _)| list.file(path)) {
                let file = WantedFile::new(id, &new.commit, file);
                let wanted = FileRequest { requester: asker.requester, file, token: None, holder: None };
                gateways.range(&wanted, 0, 0).await.map_err(refused)?;
            }
            // The list tells which files do not exist.
            new.absent.retain(|path| list.file(path).is_none());
            addition.commits.push(new);
        }
        let mut stayed = NotMoved::new();
        for (name, commit) in std::mem::take(&mut addition.refs) {
            let is_added = addition.commits.iter().any(|new| new.commit == commit);
            if is_added && gateways.preview(&asker, id, &name).await.is_ok_and(|(meant, _)| meant == commit) {
                addition.refs.push((name, commit));
            } else {
                stayed.insert(name, NotMovedReason::Upstream);
            }
        }
        addition.keeps_refs = true;
        addition.claims = Default::default();
        Ok((unpublished, stayed))
    }
}
