//! Tells commands what they could only find out by walking the mount.

use crate::handlers::prelude::*;
use hfcache_cache::{CatalogueReader, RepoSummary};
use hfcache_layout::RepoId;
use std::collections::BTreeSet;

/// Repositories to look at together.
pub const SUMMARY_BATCH: usize = 64;
/// Most names of repositories, branches and notes in one answer, so that it fits into a line.
const ANSWER_NAMES_MAX: usize = 12_000;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CacheQuestion {
    /// Of the next repositories that the user may read.
    Summaries { after: Option<RepoId> },
    /// The branches and tags that mean these commits.
    Refs { repo: RepoId, commits: BTreeSet<String> },
    /// The name under which a repository is or would be stored.
    StoredName(RepoId),
}

#[derive(Serialize, Deserialize)]
pub struct AskCache {
    pub question: CacheQuestion,
    #[serde(skip)]
    pub user: Option<User>,
}

/// Only has the fields that were asked for.
#[derive(Default, Serialize, Deserialize)]
pub struct CacheAnswer {
    /// Each with its summary, or with why there is none.
    pub summaries: Vec<(RepoId, std::result::Result<RepoSummary, String>)>,
    pub has_more: bool,
    pub refs: Vec<(String, String)>,
    pub stored_name: Option<RepoId>,
}

impl AdminRequest for AskCache {
    const OP: &str = "cache-question";
    const TAKES_LONG: bool = true;
    type Reply = CacheAnswer;

    /// Users only learn what they could read in the mount.
    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<CacheAnswer> {
        let reader = CatalogueReader::new(node.cache()?, Some(&self.user.unwrap_or(User::SUPERUSER)));
        progress.during(self.question.answer(&reader)).await
    }
}

impl CacheQuestion {
    async fn answer(self, reader: &CatalogueReader) -> Result<CacheAnswer> {
        let mut answer = CacheAnswer::default();
        match self {
            Self::Refs { repo, commits } => answer.refs = reader.refs_of(&repo, &commits).await?,
            Self::StoredName(repo) => answer.stored_name = Some(reader.stored_name(&repo).await?),
            Self::Summaries { after } => {
                let mut names = 0;
                for some in reader.repos(after.as_ref()).await?.chunks(SUMMARY_BATCH) {
                    if names > ANSWER_NAMES_MAX {
                        answer.has_more = true;
                        break;
                    }
                    for (repo, summary) in some.iter().zip(reader.summaries(some).await) {
                        names += summary.as_ref().map_or(1, |of| 1 + of.refs.len() + of.behind.len());
                        match summary {
                            // It has just been removed.
                            Err(error) if error.kind() == Kind::NotFound => {}
                            summary => {
                                answer.summaries.push((repo.id.clone(), summary.map_err(|e| e.to_string())))
                            }
                        }
                    }
                }
            }
        }
        Ok(answer)
    }
}
