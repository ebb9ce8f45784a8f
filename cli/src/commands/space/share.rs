//! `hfcache share`: shares directories and changes the permissions of existing files in them.

use crate::commands::cache::readers::ShareRepoCommand;
use crate::commands::prelude::*;
use hfcache_node::accounts::Database;
use hfcache_node::handlers::space::share::{Changed, Clear, List, Set};
use hfcache_node::mount::paths::resolve;

#[derive(Debug, Subcommand)]
pub enum ShareCommand {
    /// Share a private repository with a user or a group, or take that back
    Repo(ShareRepoCommand),
    /// Share a directory: all users can read, change and delete everything in it
    #[command(
        after_help = "Everything in a shared directory is readable and writable for all users, or only for members \
        of --group, whatever umask or chmod programs use. Existing files are opened up once. If you move a \
        directory in later, run the command again. Shared directories can be nested; the innermost one \
        applies.\n\n\
        In a managed cache, the command only decides who may read a repository.\n\n\
        EXAMPLES:\n  \
        hfcache share set /hf/hub\n  \
        hfcache share set /hf/hub/models--meta-llama--Llama-3.1-8B --group llama-users\n  \
        hfcache share set /hf/hub --dry-run"
    )]
    Set {
        /// Directory in the mount
        #[arg(value_name = "PATH")]
        path: PathBuf,
        /// Share only with this group (name or ID), which will own everything in the directory
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
        /// Leave existing files unchanged
        #[arg(long)]
        keep: bool,
        /// Only show what would change
        #[arg(long, conflicts_with = "keep")]
        dry_run: bool,
        #[command(flatten)]
        client: Client,
    },
    /// List shared directories
    #[command(after_help = "EXAMPLE:\n  hfcache share ls --json")]
    #[command(visible_alias = "list")]
    Ls(Client),
    /// Stop sharing a directory; existing files keep their permissions
    #[command(after_help = "EXAMPLE:\n  hfcache share clear /hf/hub")]
    Clear {
        /// Directory in the mount
        #[arg(value_name = "PATH")]
        path: PathBuf,
        #[command(flatten)]
        client: Client,
    },
}

impl ShareCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        match self {
            Self::Repo(command) => command.run(),
            Self::Set { path, group, keep, dry_run, client } => {
                let group = group.as_deref().map(|g| Database::Group.id(g)).transpose()?;
                let path = resolve(&path)?;
                let shown = escape(&path.to_string_lossy());
                let with = shared_with(group);
                client.show(Set { path, group, keep, dry_run }, |Changed { seen, opened, is_read_only }| {
                    match (dry_run, keep) {
                        (true, _) if is_read_only => format!("{shown} would be readable for {with}."),
                        _ if is_read_only => format!("{shown} is readable for {with}."),
                        (true, _) => format!(
                            "{shown} would be shared with {with}. Permissions to change: {opened} of {seen}."
                        ),
                        (_, true) => format!("{shown} is shared with {with}."),
                        _ => {
                            format!("{shown} is shared with {with}. Permissions changed: {opened} of {seen}.")
                        }
                    }
                })
            }
            Self::Ls(client) => client.show(List::default(), |shared| {
                if shared.is_empty() {
                    return "no shared directories; add one with `hfcache share set PATH`".into();
                }
                table(
                    ["SHARED WITH", "DIRECTORY"],
                    shared.into_iter().map(|dir| [shared_with(dir.group), dir.path]),
                )
            }),
            Self::Clear { path, client } => {
                let path = resolve(&path)?;
                let shown = escape(&path.to_string_lossy());
                client.show(Clear { path }, |_| {
                    format!("{shown} is no longer shared. Existing files keep their permissions.")
                })
            }
        }
    }
}

fn shared_with(group: Option<u32>) -> String {
    group.map_or_else(|| "all users".into(), |gid| format!("group {}", Database::Group.name(gid)))
}
