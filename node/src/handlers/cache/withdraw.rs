//! Withdraws a repository, undoes that, and lists what is withdrawn.

use crate::accounts::Database;
use crate::handlers::prelude::*;
use crate::mount::programs::Program;
use crate::running::call::Question;
use crate::units::utc;
use hfcache_base::{InodeId, blocking};
use hfcache_cache::{UsageGrouping, UsageQuery, UsageRow};
use hfcache_gateway::{WithdrawOptions, WithdrawalReach};
use hfcache_layout::{RepoId, Withdrawal};
use std::collections::{BTreeMap, BTreeSet};

/// Most users, programs and other repositories in the reply, which is one line.
const LISTED_MAX: usize = 1_000;

/// A withdrawal in the output of `withdraw --json`. Scripts depend on these types: add fields, but never
/// remove any.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListedWithdrawal {
    pub repo: String,
    pub reason: String,
    /// Who has withdrawn it, and when.
    pub user: String,
    pub time: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct OpenProgram {
    pub node: String,
    pub repo: String,
    pub user: String,
    #[serde(flatten)]
    pub program: Program,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct WithdrawOutcome {
    #[serde(flatten)]
    pub withdrawal: ListedWithdrawal,
    pub dry_run: bool,
    pub undone: bool,
    pub cached: bool,
    /// How many files are closed under all names.
    pub closed_files: u64,
    /// The paths of the closed files, up to 1,000.
    pub closed_paths: Vec<String>,
    /// The patterns for the files that stay open in other repositories.
    pub excluded: Vec<String>,
    /// The names that the Hub has or had for it. They are withdrawn, too.
    pub other_names: Vec<String>,
    /// The Hub has not answered, so there may be more names and files.
    pub partial: bool,
    /// The other repositories that have some of them.
    pub same_weights: Vec<String>,
    /// Who has loaded any of these repositories. `null` if the record of use cannot tell.
    pub users: Option<Vec<UsageRow>>,
    pub programs: Vec<OpenProgram>,
    /// The nodes that have not said who uses it there.
    pub silent_nodes: Vec<String>,
    /// Whether the cluster has a mirror. `users` and `programs` may lack those who read the weights there.
    pub has_mirror: bool,
}

async fn listed(node: &RunningNode, all: Vec<Withdrawal>) -> Result<Vec<ListedWithdrawal>> {
    let names = node.user_names(all.iter().map(|withdrawal| withdrawal.uid).collect()).await?;
    let listed = |Withdrawal { repo, reason, uid, time, .. }| ListedWithdrawal {
        repo: repo.to_string(),
        reason,
        user: names.get(&uid).cloned().unwrap_or_default(),
        time: utc(time),
    };
    Ok(all.into_iter().map(listed).collect())
}

#[derive(Serialize, Deserialize)]
pub struct Withdraw {
    pub repo: RepoId,
    /// `None` undoes it.
    pub reason: Option<String>,
    pub exclude: Vec<String>,
    pub dry_run: bool,
    #[serde(skip)]
    pub user: Option<User>,
}

impl AdminRequest for Withdraw {
    const OP: &str = "withdraw";
    const TAKES_LONG: bool = true;
    type Reply = WithdrawOutcome;

    /// The cache decides whether they may.
    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    /// Withdraws in a task of its own, which goes on if the command is interrupted, so that no weights stay
    /// open.
    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<WithdrawOutcome> {
        let node = Arc::clone(node);
        let work = tokio::spawn(async move { self.run(&node).await });
        progress.during(work).await.map_err(|e| Error::new(Kind::Internal, "withdraw").with_source(e))?
    }
}

impl Withdraw {
    async fn run(self, node: &RunningNode) -> Result<WithdrawOutcome> {
        let Self { repo, reason, exclude, dry_run, user } = self;
        let (writer, user) = (node.authorized_writer()?, &user.unwrap_or(User::SUPERUSER));
        let undone = reason.is_none();
        let WithdrawalReach { withdrawal, other_names, is_partial, files, repos } = match reason {
            None => {
                let withdrawal = writer.curator().reinstate(user, &repo, dry_run).await?;
                WithdrawalReach {
                    withdrawal,
                    other_names: Vec::new(),
                    is_partial: false,
                    files: BTreeMap::new(),
                    repos: BTreeMap::new(),
                }
            }
            Some(reason) => {
                let options =
                    WithdrawOptions { reason, contact: node.config.hub.contact.clone(), exclude, dry_run };
                writer
                    .curator()
                    .withdraw(user, &repo, &options, node.gateways().await.map(Arc::as_ref))
                    .await?
            }
        };
        let names: Vec<RepoId> = [withdrawal.repo.clone()].into_iter().chain(other_names.clone()).collect();
        let others: BTreeSet<RepoId> =
            repos.values().filter(|other| !names.contains(other)).take(LISTED_MAX).cloned().collect();
        let paths: BTreeSet<&String> = files.values().collect();
        let mut outcome = WithdrawOutcome {
            excluded: withdrawal.excluded.clone(),
            withdrawal: listed(node, vec![withdrawal]).await?.pop().ok_or(Kind::Internal)?,
            dry_run,
            undone,
            cached: repos.values().any(|other| names.contains(other)),
            closed_files: files.len() as u64,
            closed_paths: paths.into_iter().take(LISTED_MAX).cloned().collect(),
            other_names: other_names.iter().map(RepoId::to_string).collect(),
            partial: is_partial,
            same_weights: others.iter().map(RepoId::to_string).collect(),
            users: None,
            programs: Vec::new(),
            silent_nodes: Vec::new(),
            has_mirror: node.cache_space()?.has_mirror().await?,
        };
        if undone {
            return Ok(outcome);
        }
        let names = names.into_iter().chain(others).collect();
        let query =
            UsageQuery { by: UsageGrouping::User, repos: names, limit: LISTED_MAX, ..UsageQuery::default() };
        let (report, programs) =
            tokio::join!(node.usage_report(query, Some(user)), open_programs(node, &repos));
        // The withdrawal holds, whatever becomes of the report.
        let report = report.ok().filter(|report| report.keep_seconds > 0);
        let (programs, silent) = programs.unwrap_or_else(|_| (Vec::new(), vec![node.config.name.clone()]));
        let silent = report.iter().flat_map(|report| report.silent_nodes.clone()).chain(silent);
        let silent: BTreeSet<_> = silent.collect();
        outcome.silent_nodes = silent.into_iter().collect();
        outcome.users = report.map(|report| report.rows.into_iter().filter(|row| row.jobs > 0).collect());
        outcome.programs = programs;
        Ok(outcome)
    }
}

/// Finds the programs on all nodes that have files of these repositories open. Also returns the names of the
/// nodes that have not answered.
async fn open_programs(
    node: &RunningNode,
    repos: &BTreeMap<InodeId, RepoId>,
) -> Result<(Vec<OpenProgram>, Vec<String>)> {
    let dirs: Vec<_> = repos.keys().copied().collect();
    node.access_control()?.confirm_withdrawals().await?;
    let own = node.programs_in(&dirs).await?;
    let request = Question::ConfirmWithdrawals(dirs);
    let (mut answers, silent) = node.ask_members::<Vec<(InodeId, Program)>>(&request).await?;
    answers.push((node.net.me(), node.config.name.clone(), own));
    let mut programs = Vec::new();
    for (_, name, found) in answers {
        programs.extend(found.into_iter().filter_map(|(dir, program)| {
            Some(OpenProgram {
                node: name.clone(),
                repo: repos.get(&dir)?.to_string(),
                user: String::new(),
                program,
            })
        }));
    }
    programs.truncate(10 * LISTED_MAX);
    let uids: BTreeSet<_> = programs.iter().map(|open| open.program.uid).collect();
    let uids: Vec<_> = uids.into_iter().collect();
    let names = blocking::run(move || Ok(Database::Passwd.names(&uids))).await?;
    for open in &mut programs {
        open.user = names.get(&open.program.uid).cloned().unwrap_or_else(|| open.program.uid.to_string());
    }
    Ok((programs, silent))
}

#[derive(Default, Serialize, Deserialize)]
pub struct ListWithdrawals {
    #[serde(skip)]
    user: Option<User>,
}

impl AdminRequest for ListWithdrawals {
    const OP: &str = "withdrawals";
    type Reply = Vec<ListedWithdrawal>;

    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()) })
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Vec<ListedWithdrawal>> {
        listed(
            node,
            node.managed_writer()?.curator().withdrawals(&self.user.unwrap_or(User::SUPERUSER)).await?,
        )
        .await
    }
}
