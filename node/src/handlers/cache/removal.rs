//! Plans and carries out `hfcache rm` and `hfcache evict` for a managed cache.

use crate::handlers::prelude::*;
use crate::running::file_use::open_repos;
use futures::{StreamExt, stream};
use hfcache_base::InodeId;
use hfcache_cache::{Decision, DirectoryDecision, EvictionVerdict};
use hfcache_gateway::{ManagedWriter, RemovalPreview, Removed, Remover};
use hfcache_layout::{KeepReason, RepoId};
use std::collections::{BTreeMap, BTreeSet};

/// Each removal waits for the nodes that have one of its files open.
const CONCURRENT_REPOS: usize = 16;

/// Which revisions to remove.
#[derive(Clone, Serialize, Deserialize)]
pub enum Choice {
    /// These revisions of each repository, or with `None` all.
    Named(Vec<(RepoId, Option<Vec<String>>)>),
    /// The least recently used, until so many bytes are free.
    Unused { free: Option<u64> },
    /// What a dry run has shown, and the user has confirmed.
    Confirmed(Vec<RemovalPreview>, Vec<DirectoryDecision>),
}

/// The results arrive as [`RemovalStep`]s, because those of a large cache would not fit into a reply.
#[derive(Serialize, Deserialize)]
pub struct RemoveRevisions {
    pub choice: Choice,
    pub remover: Remover,
    pub dry_run: bool,
    #[serde(skip)]
    pub user: Option<User>,
}

#[derive(Serialize, Deserialize)]
pub enum RemovalStep {
    /// Eviction has decided about a revision.
    Decided(Decision),
    Finished(RemovalOutcome),
    /// Eviction has decided about a directory outside of the cache.
    DecidedDirectory(DirectoryDecision),
    /// What has happened to one that was to go, or after a dry run, the plan again.
    FinishedDirectory(DirectoryDecision, Option<String>),
}

/// What has happened to one repository. After a dry run, it only has the plan.
#[derive(Serialize, Deserialize)]
pub struct RemovalOutcome {
    pub plan: RemovalPreview,
    /// The planned commits that had to stay.
    pub kept: BTreeMap<String, KeepReason>,
    pub freed: u64,
    /// At most so many of those bytes stay on the disks, because the mirror has them, too.
    pub mirrored: u64,
    pub is_in_trash: bool,
    pub error: Option<String>,
}

impl RemovalOutcome {
    pub const fn as_planned(plan: RemovalPreview) -> Self {
        Self { freed: plan.bytes, mirrored: 0, plan, kept: BTreeMap::new(), is_in_trash: false, error: None }
    }
}

/// What these decisions take from each repository.
pub fn removals_of(decisions: &[Decision]) -> Vec<RemovalPreview> {
    let mut repos = BTreeMap::new();
    for Decision { repo, commit, verdict, frees, .. } in decisions {
        let plan = repos.entry(repo).or_insert_with(|| RemovalPreview {
            repo: repo.clone(),
            commits: Default::default(),
            is_all: true,
            is_pinned: false,
            bytes: 0,
        });
        if *verdict == EvictionVerdict::Remove {
            plan.commits.insert(commit.clone());
            plan.bytes += frees;
        } else {
            plan.is_all = false;
        }
    }
    repos.into_values().filter(|plan| !plan.commits.is_empty()).collect()
}

impl AdminRequest for RemoveRevisions {
    const OP: &str = "remove-revisions";
    const TAKES_LONG: bool = true;
    type Reply = ();

    /// The cache decides what they may remove.
    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<()> {
        progress.during(Box::pin(self.run(node, progress))).await
    }
}

impl RemoveRevisions {
    async fn run(self, node: &RunningNode, progress: &Progress) -> Result<()> {
        let user = &self.user.unwrap_or(User::SUPERUSER);
        let removal = Removal { node, writer: &node.authorized_writer()?, user, remover: self.remover };
        // Commits that jobs on this node have only just opened count as used, too.
        if let Err(error) = node.cache_space()?.uses.renew_uses().await {
            tracing::debug!(%error, "renew the records of use before a removal");
        }
        let (plans, directories) = removal.plan(self.choice, self.dry_run, progress).await?;
        // After a real eviction, the mirror itself shows what is left.
        let going: BTreeSet<_> =
            if self.dry_run { directories.iter().map(|it| it.dir).collect() } else { BTreeSet::new() };
        let evictions = stream::iter(directories).map(|it| removal.evict_directory(it, self.dry_run));
        for step in evictions.buffered(CONCURRENT_REPOS).collect::<Vec<_>>().await {
            progress.send(step).await;
        }
        let outcomes = stream::iter(plans).map(|plan| removal.carry_out(plan, &going, self.dry_run));
        // Sent afterwards, so that a command which does not read cannot hold up a removal that has a lock.
        for outcome in outcomes.buffered(CONCURRENT_REPOS).collect::<Vec<_>>().await {
            progress.send(RemovalStep::Finished(outcome)).await;
        }
        Ok(())
    }
}

struct Removal<'a> {
    node: &'a RunningNode,
    writer: &'a ManagedWriter,
    user: &'a User,
    remover: Remover,
}

impl Removal<'_> {
    /// Fails if the user may not carry out all of the plan, except that everybody may see what eviction would take.
    async fn plan(
        &self,
        choice: Choice,
        dry_run: bool,
        progress: &Progress,
    ) -> Result<(Vec<RemovalPreview>, Vec<DirectoryDecision>)> {
        let Self { node, writer, user, remover } = *self;
        let (plans, directories) = match choice {
            Choice::Named(repos) => {
                let mut plans = Vec::new();
                for (repo, revisions) in repos {
                    plans.push(writer.preview_removal(user, &repo, revisions.as_deref()).await?);
                }
                return Ok((plans, Vec::new()));
            }
            Choice::Unused { free } => {
                let (rules, open) = (writer.rules_of(remover).await?, open_repos(node).await?);
                let (decisions, mut directories) =
                    node.cache_space()?.plan_eviction(user.clone(), rules, free, open).await?;
                let plans = removals_of(&decisions);
                for decision in decisions {
                    progress.send(RemovalStep::Decided(decision)).await;
                }
                for decision in &directories {
                    progress.send(RemovalStep::DecidedDirectory(decision.clone())).await;
                }
                directories.retain(|decision| decision.verdict == EvictionVerdict::Remove);
                (plans, directories)
            }
            Choice::Confirmed(plans, directories) => (plans, directories),
        };
        if !directories.is_empty() && user.uid != 0 {
            return Err(Error::new(Kind::NotPermitted, "only root may evict the copies in the mirror"));
        }
        for plan in plans.iter().filter(|_| !dry_run) {
            writer.authorize_removal(user, &plan.repo, &plan.commits).await?;
        }
        Ok((plans, directories))
    }

    async fn evict_directory(&self, planned: DirectoryDecision, dry_run: bool) -> RemovalStep {
        if dry_run {
            return RemovalStep::FinishedDirectory(planned, None);
        }
        let evicted = async {
            let rules = self.writer.rules_of(self.remover).await?;
            self.node.cache_space()?.evict_directory(planned.clone(), rules).await
        };
        match evicted.await {
            Ok(decision) => RemovalStep::FinishedDirectory(decision, None),
            Err(error) => RemovalStep::FinishedDirectory(
                DirectoryDecision { frees: 0, ..planned },
                Some(error.to_string()),
            ),
        }
    }

    /// The directories of the mirror that are `going` keep nothing.
    async fn carry_out(
        &self,
        plan: RemovalPreview,
        going: &BTreeSet<InodeId>,
        dry_run: bool,
    ) -> RemovalOutcome {
        let mut outcome = RemovalOutcome::as_planned(plan);
        let mirrored = async { self.node.cache_space()?.kept_by_mirror(&outcome.plan.repo, going).await };
        // It is only a hint, which must not keep a damaged repository from going.
        let mirrored = mirrored.await.unwrap_or(0);
        if !dry_run {
            outcome.error = self.remove(&mut outcome).await.err().map(|error| error.to_string());
        }
        RemovalOutcome { mirrored: mirrored.min(outcome.freed), ..outcome }
    }

    async fn remove(&self, outcome: &mut RemovalOutcome) -> Result<()> {
        let Self { node, writer, user, remover } = *self;
        let RemovalPreview { repo, commits, .. } = &outcome.plan;
        let gateways = node.gateway_client().await.map(Arc::as_ref);
        let Removed { kept, is_in_trash } = writer.remove(user, repo, commits, remover, gateways).await?;
        let staying = kept.keys().cloned().collect();
        tracing::info!(target: "hfcache_audit", uid = user.uid, %repo, commits = ?(commits - &staying), "removed");
        if !kept.is_empty() {
            outcome.freed = outcome.freed.saturating_sub(writer.frees(repo, &staying).await?);
        }
        (outcome.kept, outcome.is_in_trash) = (kept, is_in_trash);
        Ok(())
    }
}
