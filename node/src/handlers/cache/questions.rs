//! Tells commands what they could only find out by walking the mount, or not at all.

use super::on_repo::{RepoRequest, Target};
use crate::handlers::prelude::*;
use hfcache_cache::{CatalogueReader, RepoSummary};
use hfcache_layout::{HubVisibility, PublishedFiles, RepoId, Stamps};
use std::collections::BTreeSet;

/// Repositories to look at together.
pub const SUMMARY_BATCH: usize = 64;
/// Most names of repositories, branches and notes in one answer, so that it fits into a line.
const ANSWER_NAMES_MAX: usize = 12_000;
/// Most stamps in one reply, so that it fits into a line.
const STAMPS_MAX: usize = 5_000;

/// Asks about the next repositories that the user may read.
#[derive(Serialize, Deserialize)]
pub struct GetSummaries {
    pub after: Option<RepoId>,
    #[serde(skip)]
    pub user: Option<User>,
}

#[derive(Default, Serialize, Deserialize)]
pub struct Summaries {
    /// Each with its summary, or with why there is none.
    pub repos: Vec<(RepoId, std::result::Result<RepoSummary, String>)>,
    pub has_more: bool,
}

impl AdminRequest for GetSummaries {
    const OP: &str = "summaries";
    const TAKES_LONG: bool = true;
    type Reply = Summaries;

    /// Users only learn what they could read in the mount.
    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Summaries> {
        let reader = CatalogueReader::new(node.cache()?, Some(&self.user.unwrap_or(User::SUPERUSER)));
        progress.during(summaries(&reader, self.after.as_ref())).await
    }
}

async fn summaries(reader: &CatalogueReader, after: Option<&RepoId>) -> Result<Summaries> {
    let mut answer = Summaries::default();
    let mut names = 0;
    for some in reader.repos(after).await?.chunks(SUMMARY_BATCH) {
        if names > ANSWER_NAMES_MAX {
            answer.has_more = true;
            break;
        }
        for (repo, summary) in some.iter().zip(reader.summaries(some).await) {
            names += summary.as_ref().map_or(1, |of| 1 + of.refs.len() + of.behind.len());
            match summary {
                // It has just been removed.
                Err(error) if error.kind() == Kind::NotFound => {}
                summary => answer.repos.push((repo.id.clone(), summary.map_err(|e| e.to_string()))),
            }
        }
    }
    Ok(answer)
}

/// Asks for the branches and tags that mean these commits.
#[derive(Serialize, Deserialize)]
pub struct GetRefs(pub BTreeSet<String>);

impl RepoRequest for GetRefs {
    const OP: &str = "repo-refs";
    type Reply = Vec<(String, String)>;

    async fn handle(self, Target { node, user, repo, .. }: Target<'_>) -> Result<Self::Reply> {
        CatalogueReader::new(node.cache()?, Some(user)).refs_of(repo, &self.0).await
    }
}

/// Asks for the name under which a repository is or would be stored.
#[derive(Serialize, Deserialize)]
pub struct GetStoredName;

impl RepoRequest for GetStoredName {
    const OP: &str = "repo-stored-name";
    type Reply = RepoId;

    async fn handle(self, Target { node, user, repo, .. }: Target<'_>) -> Result<RepoId> {
        CatalogueReader::new(node.cache()?, Some(user)).stored_name(repo).await
    }
}

/// Asks what the upstream Hub has under the name of a repository. This also works in a shared directory.
#[derive(Serialize, Deserialize)]
pub struct GetHubVisibility;

impl RepoRequest for GetHubVisibility {
    const OP: &str = "repo-ask-hub";
    /// `None` without a gateway.
    type Reply = Option<HubVisibility>;

    async fn handle(self, Target { node, repo, .. }: Target<'_>) -> Result<Self::Reply> {
        node.authorized_writer()?;
        Ok(match node.gateway_client().await {
            Some(gateways) if gateways.exist().await => Some(gateways.visibility(repo).await),
            _ => None,
        })
    }
}

/// Asks which files the upstream Hub shows to everybody for this commit.
#[derive(Serialize, Deserialize)]
pub struct GetPublishedFiles(pub String);

impl RepoRequest for GetPublishedFiles {
    const OP: &str = "repo-published-files";
    type Reply = Option<PublishedFiles>;

    async fn handle(self, Target { node, repo, .. }: Target<'_>) -> Result<Self::Reply> {
        node.authorized_writer()?;
        let gateways = node.gateway_client().await.ok_or(Kind::Unavailable)?;
        let files = Box::pin(gateways.published_files(repo, &self.0)).await;
        files.map_err(|error| Error::new(Kind::Unavailable, error.message))
    }
}

/// Asks what the last import has seen in a directory, and skips the first `skip` files.
#[derive(Serialize, Deserialize)]
pub struct GetStamps {
    pub dir: String,
    pub skip: usize,
}

impl AdminRequest for GetStamps {
    const OP: &str = "import-stamps";
    /// Empty after the last ones.
    type Reply = Stamps;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Stamps> {
        let all = progress.during(node.cache()?.requests.sources().stamps(&self.dir)).await?;
        Ok(all.into_iter().skip(self.skip).take(STAMPS_MAX).collect())
    }
}
