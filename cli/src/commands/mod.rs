//! The command line. Results go to stdout, messages and logs to stderr. docs/scripts.md lists the exit
//! statuses.

pub mod bundle;
pub mod cache;
pub mod client;
pub mod demo;
pub mod diagnose;
pub mod env;
mod habits;
mod help;
pub mod kubernetes;
pub mod manual;
pub mod node;
mod prelude;
#[cfg(test)]
mod reference;
pub mod space;
pub mod terminal;

use cache::{
    alias, downloads, evict, folder, history, import, ls, managed, pin, pull, rm, verify, wanted, warm,
};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use diagnose::{doctor, fsck, scrub, status, top, why};
use hfcache_node::admin::client::RequestError;
use hfcache_node::log;
use hfcache_node::mount::guard;
use node::{
    allow, config, disk, drain, hold, init, join, leave, maintenance, recover, remove, rotate_key, run, token,
};
use space::{meta, quota, rate, share, trash};
use std::process::ExitCode;

#[derive(Debug, Parser)]
#[command(
    name = "hfcache",
    version = hfcache_node::version::line(),
    about = "A shared Hugging Face cache for isolated clusters",
    arg_required_else_help = true,
    max_term_width = 110,
    after_help = "`hfcache help COMMAND` explains a command.\n\n\
        Exit status: 0 success, 1 failure, 2 wrong usage, 3 the node on this machine cannot be reached.\n\n\
        EXAMPLES:\n  \
        eval \"$(hfcache env)\"      use the cache in this shell or job\n  \
        hfcache pull org/model     download a model before a job needs it\n  \
        hfcache node init --data /var/lib/hfcache --mount /hf\n  \
        \x20                          create a cluster"
)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create, join, run or remove a node
    #[command(subcommand)]
    Node(NodeCommand),
    /// Create, list or revoke join tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// List the models and datasets in the cache
    #[command(visible_alias = "list")]
    Ls(ls::LsCommand),
    /// Download models or datasets from the Hub into the cache
    Pull(pull::PullCommand),
    /// Show the progress of the downloads that your jobs wait for
    Downloads(downloads::DownloadsCommand),
    /// Print the path of a folder that has a model as plain files
    Folder(folder::FolderCommand),
    /// Copy repositories or directories to nodes before a job starts
    Warm(warm::WarmCommand),
    /// List what users asked for and the cluster does not have
    Wanted(wanted::WantedCommand),
    /// Compare the files of repositories with their published hashes
    Verify(verify::VerifyCommand),
    /// Bring existing caches and folders with models into the cache
    Import(import::ImportCommand),
    /// List or change other names of repositories
    Alias(alias::AliasCommand),
    /// Remove the repositories or revisions that you name
    Rm(rm::RmCommand),
    /// List the commits of a repository, newest first
    Log(history::LogCommand),
    /// Remove the old commits of one uploaded repository
    Prune(history::PruneCommand),
    /// Show who has loaded which models, and in which jobs
    Usage(cache::usage::UsageCommand),
    /// Block a harmful repository for everybody, without deleting it
    Withdraw(cache::withdraw::WithdrawCommand),
    /// Protect repositories or revisions from eviction
    Pin(pin::PinCommand),
    /// Undo `hfcache pin`
    Unpin(pin::UnpinCommand),
    /// Show what fills the cache, and what would be evicted next
    Space(space::report::SpaceCommand),
    /// Free space by removing whatever has been unused the longest
    Evict(evict::EvictCommand),
    /// Set the rules of a managed cache, or convert a cache into one
    #[command(subcommand)]
    Managed(managed::ManagedCommand),
    /// Share repositories and directories between users
    #[command(subcommand)]
    Share(share::ShareCommand),
    /// Limit disk usage per directory, user or group
    #[command(subcommand)]
    Quota(quota::QuotaCommand),
    /// Limit bandwidth per user or group
    #[command(subcommand)]
    Rate(rate::RateCommand),
    /// List, restore or purge deleted files
    #[command(subcommand)]
    Trash(trash::TrashCommand),
    #[command(subcommand)]
    Meta(meta::MetaCommand),
    /// Carry repositories to a cluster without internet access
    #[command(subcommand)]
    Bundle(bundle::BundleCommand),
    /// Show the size of a repository or directory
    Du(quota::DuCommand),
    /// Show cluster health
    Status(status::StatusCommand),
    /// Explain why a file or directory is slow or unavailable
    Why(why::WhyCommand),
    /// List the files whose data no node has, without reading them
    Fsck(fsck::FsckCommand),
    /// Add, replace or remove disks of this node while it runs
    #[command(subcommand)]
    Disk(disk::DiskCommand),
    #[command(subcommand)]
    Scrub(scrub::ScrubCommand),
    /// Compress data that was stored without compression
    #[command(subcommand)]
    Compress(space::compress::CompressCommand),
    /// Watch traffic, nodes and repositories live
    Top(top::TopCommand),
    /// Recover a cluster that permanently lost its majority
    Recover(recover::Recover),
    /// Run a three-node demo on this machine
    Demo(demo::Demo),
    /// Print the environment variables that make programs use the cache
    Env(env::Env),
    /// Check this machine and suggest fixes
    Doctor(doctor::Doctor),
    /// Show, change or check the configuration
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Give pods of Kubernetes their volumes
    Csi(crate::kubernetes::csi::CsiCommand),
    /// Run the other containers of the Helm chart
    #[command(subcommand, hide = true)]
    Kubernetes(kubernetes::KubernetesCommand),
    /// Print a completion script for a shell
    Completions(manual::Completions),
    /// Write manual pages
    Man(manual::ManPages),
    /// Unmount when the node dies; started by the node itself
    #[command(hide = true)]
    Guard(guard::Watch),
    /// Keep the sockets of the endpoint during a restart; started by the node itself
    #[command(hide = true)]
    HoldSockets(hfcache_node::socket::holder::HoldSockets),
    /// Stop the programs that use the mount, and print their process IDs; started by systemd before a suspend
    #[command(hide = true)]
    PrepareSuspend(node::suspend::PrepareSuspendCommand),
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// Create a new cluster with this node
    Init(init::Init),
    /// Join a cluster with a token from `hfcache token create`
    Join(join::Join),
    /// Start an existing node
    Run(run::Run),
    /// Show cluster health (same as `hfcache status`)
    Status(status::StatusCommand),
    /// List all members, also the light ones
    #[command(visible_alias = "list")]
    Ls(node::ls::ListNodes),
    /// Announce that a node will be away for a while
    Maintenance(maintenance::MaintenanceCommand),
    /// Keep the cluster version from rising, so that an upgrade can be taken back
    Hold(hold::Hold),
    /// Move a node's data to the others, and keep it as a member
    Drain(drain::DrainCommand),
    /// Store data on a drained node again
    Undrain(drain::UndrainCommand),
    /// Move this node's data away, leave the cluster and stop
    Leave(leave::LeaveCommand),
    /// Remove a node that is gone for good
    Remove(remove::RemoveCommand),
    /// Change what a node may do
    Allow(allow::AllowCommand),
    /// Replace the keys of this node
    RotateKey(rotate_key::RotateKeyCommand),
    /// Bring a node back whose metadata is damaged, or whose cluster was recovered without it
    Rejoin(node::rejoin::Rejoin),
    /// Wait until the node has finished its background work; for tests
    #[command(hide = true)]
    Settle(node::settle::SettleCommand),
}

impl Command {
    /// The errors of these commands give advice on several lines. Those of all others can quote the names of
    /// users' files, so they are printed as one line.
    const fn sets_up_machine(&self) -> bool {
        matches!(
            self,
            Self::Node(_) | Self::Config(_) | Self::Disk(_) | Self::Recover(_) | Self::Env(_) | Self::Demo(_)
        )
    }
}

/// Exit status if the node on this machine cannot be reached. 2 means wrong usage.
const UNREACHABLE: u8 = 3;

impl Cli {
    /// Parses the arguments of this process. Exits if they are wrong, or ask for help.
    pub fn from_args() -> Self {
        let mut program = help::with_groups(Self::command());
        let matches = program.try_get_matches_from_mut(std::env::args_os());
        let first = std::env::args_os().nth(1).unwrap_or_default();
        let mut matches = matches.unwrap_or_else(|e| {
            env::misuse::refuse(&e);
            habits::with_tip(e, &first).exit()
        });
        Self::from_arg_matches_mut(&mut matches).unwrap_or_else(|e| e.format(&mut program).exit())
    }

    /// Runs the command and returns its exit status.
    pub fn run(self) -> ExitCode {
        let has_advice_lines = self.command.sets_up_machine();
        let result = match self.command {
            Command::Node(NodeCommand::Init(c)) => c.run(),
            Command::Node(NodeCommand::Join(c)) => c.run(),
            Command::Node(NodeCommand::Run(c)) => c.run(),
            Command::Node(NodeCommand::Maintenance(c)) => c.run(),
            Command::Node(NodeCommand::Ls(c)) => c.run(),
            Command::Node(NodeCommand::Hold(c)) => c.run(),
            Command::Node(NodeCommand::Drain(c)) => c.run(),
            Command::Node(NodeCommand::Undrain(c)) => c.run(),
            Command::Node(NodeCommand::Leave(c)) => c.run(),
            Command::Node(NodeCommand::Remove(c)) => c.run(),
            Command::Node(NodeCommand::Allow(c)) => c.run(),
            Command::Node(NodeCommand::RotateKey(c)) => c.run(),
            Command::Node(NodeCommand::Rejoin(c)) => c.run(),
            Command::Node(NodeCommand::Settle(c)) => c.run(),
            Command::Node(NodeCommand::Status(c)) | Command::Status(c) => c.run(),
            Command::Token(c) => c.run(),
            Command::Ls(c) => c.run(),
            Command::Pull(c) => c.run(),
            Command::Downloads(c) => c.run(),
            Command::Folder(c) => c.run(),
            Command::Csi(c) => c.run(),
            Command::Kubernetes(c) => c.run(),
            Command::Warm(c) => c.run(),
            Command::Wanted(c) => c.run(),
            Command::Verify(c) => c.run(),
            Command::Alias(c) => c.run(),
            Command::Import(c) => c.run(),
            Command::Rm(c) => c.run(),
            Command::Log(c) => c.run(),
            Command::Prune(c) => c.run(),
            Command::Usage(c) => c.run(),
            Command::Withdraw(c) => c.run(),
            Command::Pin(c) => c.run(),
            Command::Unpin(c) => c.run(),
            Command::Space(c) => c.run(),
            Command::Evict(c) => c.run(),
            Command::Managed(c) => c.run(),
            Command::Share(c) => c.run(),
            Command::Quota(c) => c.run(),
            Command::Rate(c) => c.run(),
            Command::Trash(c) => c.run(),
            Command::Meta(c) => c.run(),
            Command::Bundle(c) => c.run(),
            Command::Du(c) => c.run(),
            Command::Why(c) => c.run(),
            Command::Fsck(c) => c.run(),
            Command::Disk(c) => c.run(),
            Command::Compress(c) => c.run(),
            Command::Scrub(c) => c.run(),
            Command::Top(c) => c.run(),
            Command::Recover(c) => c.run(),
            Command::Demo(c) => c.run(),
            Command::Env(c) => c.run(),
            Command::Doctor(c) => c.run(),
            Command::Config(c) => c.run(),
            Command::Completions(c) => c.run(Self::command()),
            Command::Man(c) => c.run(Self::command()),
            Command::Guard(c) => c.run(),
            Command::HoldSockets(c) => c.run(),
            Command::PrepareSuspend(c) => c.run(),
        };
        match result {
            Ok(code) => ExitCode::from(code),
            // The reader closed the pipe, as `head` does.
            Err(e) if is_broken_pipe(&e) => ExitCode::SUCCESS,
            Err(e) => {
                let message = format!("{e:#}");
                log::print_error(&if has_advice_lines { message } else { message.replace('\n', " ") });
                match e.downcast_ref() {
                    Some(RequestError::Unreachable(_)) => ExitCode::from(UNREACHABLE),
                    _ => ExitCode::FAILURE,
                }
            }
        }
    }
}

fn is_broken_pipe(e: &anyhow::Error) -> bool {
    e.downcast_ref::<std::io::Error>().is_some_and(|e| e.kind() == std::io::ErrorKind::BrokenPipe)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn each(command: &clap::Command, path: &str, visit: &mut dyn FnMut(&clap::Command, &str)) {
        let path = format!("{path} {}", command.get_name());
        visit(command, &path);
        for sub in command.get_subcommands().filter(|c| c.get_name() != "help" && !c.is_hide_set()) {
            each(sub, &path, visit);
        }
    }

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_has_an_example_and_every_argument_a_word_of_help() {
        each(&Cli::command(), "", &mut |command, path| {
            assert!(command.get_about().is_some(), "{path}");
            if !command.has_subcommands() || path == " hfcache" {
                let after = command.get_after_help().map(ToString::to_string).unwrap_or_default();
                assert!(after.contains("EXAMPLE") && after.contains("hfcache "), "{path}: {after:?}");
            }
            for arg in command.get_arguments().filter(|a| !a.is_hide_set()) {
                assert!(arg.get_help().is_some(), "{path} {}", arg.get_id());
            }
        });
    }

    /// clap spreads out the whole help of a command if anything in it has a longer text.
    #[test]
    fn every_help_has_the_compact_layout() {
        each(&Cli::command(), "", &mut |command, path| {
            let help = command.clone().term_width(usize::MAX).render_help().to_string();
            assert!(!help.contains("see more with"), "{path}");
        });
    }

    /// clap drops the last dot of a help text, also if it was meant as a word.
    #[test]
    fn no_help_breaks_off() {
        each(&Cli::command(), "", &mut |command, path| {
            for help in command.get_arguments().filter_map(clap::Arg::get_help).map(ToString::to_string) {
                assert!(
                    ![" or", " and", " with"].iter().any(|end| help.trim_end().ends_with(end)),
                    "{path}: {help}"
                );
            }
        });
    }

    #[test]
    fn the_cause_of_an_error_is_printed_once() {
        let cause = std::io::Error::other("the cause");
        let error = anyhow::Error::from(hfcache_base::Error::io(cause).context("open")).context("mount");
        assert_eq!(format!("{error:#}"), "mount: open: the cause");
    }

    #[test]
    fn ls_and_list_both_work_wherever_one_does() {
        each(&Cli::command(), "", &mut |command, path| {
            let found = |name| command.find_subcommand(name).map(clap::Command::get_name);
            assert_eq!(found("ls"), found("list"), "{path}");
        });
    }

    #[test]
    fn commands_that_print_facts_have_json() {
        each(&Cli::command(), "", &mut |command, path| {
            let no_info = ["run", "demo", "completions", "man", "csi"].contains(&command.get_name());
            if !command.has_subcommands() && !no_info {
                assert!(command.get_arguments().any(|a| a.get_id() == "json"), "{path}");
            }
        });
    }
}
