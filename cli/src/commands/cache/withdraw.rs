//! `hfcache withdraw`.

use super::usage::users_table;
use crate::commands::prelude::*;
use hfcache_layout::RepoAt;
use hfcache_node::handlers::cache::withdraw::{
    ListWithdrawals, ListedWithdrawal, OpenProgram, Withdraw, WithdrawOutcome,
};
use hfcache_node::units::list;

/// Most files that the text names.
const PATHS_SHOWN: usize = 20;

#[derive(Debug, Args)]
#[command(
    after_help = "Within seconds, nobody can open the repository on any node, whatever pins or local copies it has. \
    Its weights are blocked under all other names, too. Nothing is deleted, and programs that have it open go on. Users see the \
    reason. Only root and curators may withdraw. Without REPO, the command lists what is withdrawn.\n\n\
    The exit status is 1 if the Hub or a node has not answered. The withdrawal then holds as far as it has reached; repeat it later.\n\n\
    EXAMPLES:\n  \
    hfcache withdraw org/model --reason 'runs malicious code' --dry-run\n  \
    hfcache withdraw org/model --reason 'runs malicious code'\n  \
    hfcache withdraw org/model --undo"
)]
pub struct WithdrawCommand {
    /// The repository, which need not be in the cache: org/name, datasets/org/name
    #[arg(value_name = "REPO", requires = "action")]
    repo: Option<RepoAt>,
    /// What users are told when they ask for it
    #[arg(long, value_name = "TEXT", group = "action", requires = "repo")]
    reason: Option<String>,
    /// Make it available again
    #[arg(long, group = "action", requires = "repo")]
    undo: bool,
    /// Do not block these files in other repositories, such as a copy of its base model; can be repeated
    #[arg(long, value_name = "PATTERN", requires = "reason")]
    exclude: Vec<String>,
    /// Only show what would be withdrawn, and who has used it
    #[arg(long, requires = "repo")]
    dry_run: bool,
    #[command(flatten)]
    client: Client,
}

impl WithdrawCommand {
    pub fn run(self) -> Result<u8> {
        let Self { repo, reason, exclude, dry_run, client, .. } = self;
        match repo {
            None => client.show(ListWithdrawals::default(), |all| describe_all(&all)),
            Some(RepoAt { id, revision: Some(_) }) => {
                bail!("only a whole repository can be withdrawn; name it as {id}")
            }
            Some(RepoAt { id, .. }) => {
                let reply =
                    client.ask_json(Withdraw { repo: id, reason, exclude, dry_run, user: None }, |_| ())?;
                let WithdrawOutcome { partial, silent_nodes, .. } = parse(reply.clone())?;
                client.print(reply, |outcome| describe(&outcome))?;
                Ok(u8::from(partial || !silent_nodes.is_empty()))
            }
        }
    }
}

fn describe_all(all: &[ListedWithdrawal]) -> String {
    if all.is_empty() {
        return "Nothing is withdrawn.".into();
    }
    let row = |of: &ListedWithdrawal| [&of.repo, &of.time, &of.user, &of.reason].map(|text| escape(text));
    table(["REPOSITORY", "WITHDRAWN", "BY", "REASON"], all.iter().map(row))
}

fn describe(outcome: &WithdrawOutcome) -> String {
    let WithdrawOutcome {
        withdrawal: ListedWithdrawal { repo, .. },
        same_weights,
        programs,
        silent_nodes,
        ..
    } = outcome;
    let is = if outcome.dry_run { "would be" } else { "is" };
    if outcome.undone {
        return format!(
            "{repo} {is} available again. Weights that also belong to another withdrawn repository stay blocked."
        );
    }
    let mut lines = vec![format!("{repo} {is} withdrawn.")];
    if !outcome.other_names.is_empty() {
        lines.push(format!("The Hub has renamed it, so that includes {}.", list(&outcome.other_names)));
    }
    if outcome.partial {
        lines.push("The Hub does not answer, so its other names and weights may stay available. Repeat this when it is back.".into());
    }
    if !outcome.cached {
        lines.push("It is not in the cache; check its name, unless you only want to keep it out.".into());
    }
    let paths = outcome.closed_paths.len();
    lines.push(match outcome.closed_files {
        0 => "Only its name is blocked, because no weights of it are known, or all are excluded.".into(),
        // A path can have other content in each commit.
        versions if (1..=PATHS_SHOWN).contains(&paths) && versions > paths as u64 => format!(
            "The content of {}, in {versions} versions, {is} blocked in all other repositories, too:",
            count(paths as u64, "file", "files")
        ),
        files => format!(
            "The content of {} {is} blocked in all other repositories, too:",
            count(files, "file", "files")
        ),
    });
    lines.extend(outcome.closed_paths.iter().take(PATHS_SHOWN).map(|path| format!("  {}", escape(path))));
    if paths > PATHS_SHOWN {
        lines.push("  and more, which --json lists".into());
    }
    if !outcome.excluded.is_empty() {
        lines.push(format!(
            "These files stay available in other repositories: {}.",
            escape(&list(&outcome.excluded))
        ));
    }
    if !same_weights.is_empty() {
        lines.push(format!(
            "That also affects {}. With --exclude, a file stays available there.",
            list(same_weights)
        ));
    }
    lines.push(match &outcome.users {
        None => "\nThe record of use cannot tell who has loaded it; see `hfcache usage`.".into(),
        Some(users) if users.is_empty() => "\nAccording to the record of use, nobody has loaded it.".into(),
        Some(users) => {
            let repos = [repo]
                .into_iter()
                .chain(&outcome.other_names)
                .chain(same_weights)
                .map(String::as_str)
                .collect::<Vec<_>>()
                .join(" ");
            format!(
                "\nThese users have loaded it; `hfcache usage {repos} --by job` lists their jobs:\n{}",
                users_table(users)
            )
        }
    });
    let row = |OpenProgram { node, repo, user, program }: &OpenProgram| {
        [escape(node), program.pid.to_string(), escape(user), escape(&program.name), repo.clone()]
    };
    lines.push(match programs.as_slice() {
        [] if silent_nodes.is_empty() => "\nNo program has it open.".into(),
        [] => "\nNo program has it open on the nodes that have answered.".into(),
        _ => format!(
            "\nThese programs still have it open, and can read it until they end:\n{}",
            table(["NODE", ">PID", "USER", "PROGRAM", "REPOSITORY"], programs.iter().map(row))
        ),
    });
    if outcome.has_mirror {
        lines.push(
            "In the mirror, these lists only cover the directories that have also become one of these cached repositories."
                .into(),
        );
    }
    if !silent_nodes.is_empty() {
        let nodes = escape(&list(silent_nodes));
        lines.push(format!("There was no answer from {nodes}. A node only learns of a withdrawal once it reaches the cluster."));
    }
    if outcome.dry_run {
        lines.push("Nothing was changed.".into());
    }
    lines.join("\n")
}
