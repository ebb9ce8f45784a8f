//! `hfcache managed`: a cache that only the cluster writes to.

pub mod changes;
pub mod convert;

use crate::commands::client::Client;
use anyhow::anyhow;
use clap::{Args, Subcommand, ValueEnum, value_parser};
use hfcache_layout::{Evictable, PatternList};
use hfcache_node::accounts::Database;
use hfcache_node::handlers::cache::managed::{GetManaged, SetManaged};
use hfcache_node::units::parse_span;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub enum ManagedCommand {
    /// Verify the cache, and let only the cluster change it from now on
    #[command(
        after_help = "Compares all content with its hash, and moves what is wrong to the directory `.damaged` of its \
        repository. Then everything belongs to root. Jobs that read go on; jobs that download into the cache by themselves fail. \
        Turns on the trash if it is off. You can repeat the command.\n\n\
        EXAMPLES:\n  \
        hfcache managed on --dry-run\n  \
        hfcache managed on"
    )]
    On {
        /// Only list the problems that it would find
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        client: Client,
    },
    /// Make the cache a directory that all users can write to
    #[command(after_help = "Private repositories stay private.\n\nEXAMPLE:\n  hfcache managed off")]
    Off(Client),
    /// Show whether the cache is managed, and how
    #[command(after_help = "EXAMPLE:\n  hfcache managed status --json")]
    Status(Client),
    /// Choose the curators, the rules, and what is evicted when
    #[command(
        override_usage = "hfcache managed set [OPTIONS]",
        arg_required_else_help = true,
        after_help = "Settings apply to the whole cluster at once. The rules hold for downloads, imports, uploads and \
        bundles. Each option for a rule replaces its list: separate its entries with commas, spaces or line breaks, and give \
        `none` to empty it. In patterns, * also matches slashes.\n\n\
        With --evict downloads, the cluster only removes what a gateway can download again. With imports, it removes \
        everything except uploads, even if that cannot be downloaded again. With all, it also removes uploads.\n\n\
        EXAMPLES:\n  \
        hfcache managed set --curators ml-admins\n  \
        hfcache managed set --licenses mit,apache-2.0 --deny-files '*.pkl' --dry-run\n  \
        hfcache managed set --evict imports --evict-above 80 --evict-to 60"
    )]
    Set {
        #[command(flatten)]
        changes: SettingsArgs,
        #[command(flatten)]
        client: Client,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Evict {
    Nothing,
    Downloads,
    Imports,
    All,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct SettingsArgs {
    /// Group (name or ID) whose members may import, upload and remove under all names; or none
    #[arg(long, value_name = "GROUP")]
    curators: Option<String>,
    /// What the cluster may remove when it is getting full
    #[arg(long, value_name = "WHAT", value_enum)]
    evict: Option<Evict>,
    /// Start to evict above this fill level
    #[arg(long, value_name = "PERCENT", value_parser = value_parser!(u8).range(1..100))]
    evict_above: Option<u8>,
    /// Stop at this fill level
    #[arg(long, value_name = "PERCENT", value_parser = value_parser!(u8).range(0..100))]
    evict_to: Option<u8>,
    /// Never evict what was used in this time: 1h, 30d
    #[arg(long, value_name = "DURATION", value_parser = parse_span)]
    unused_for: Option<Duration>,
    /// How long to keep the record of who has loaded what: 90d; `off` also deletes it
    #[arg(long, value_name = "DURATION", value_parser = parse_retention)]
    keep_usage: Option<Duration>,
    /// Only allow these repositories: org/*, datasets/org/name
    #[arg(long, value_name = "PATTERNS")]
    allow: Option<Vec<String>>,
    /// Refuse these repositories
    #[arg(long, value_name = "PATTERNS")]
    deny: Option<Vec<String>>,
    /// Only allow repositories with these licenses; `unknown` allows those without one
    #[arg(long, value_name = "LICENSES")]
    licenses: Option<Vec<String>>,
    /// Refuse these files: *.pkl
    #[arg(long, value_name = "PATTERNS")]
    deny_files: Option<Vec<String>>,
    /// Whom users should ask if something is refused; or none
    #[arg(long, value_name = "TEXT")]
    contact: Option<String>,
    /// Change nothing, and list the cached repositories that break the rules
    #[arg(long)]
    dry_run: bool,
}

fn parse_retention(text: &str) -> Result<Duration, String> {
    if text == "off" { Ok(Duration::ZERO) } else { parse_span(text) }
}

/// An empty value is refused, because it is more likely an unset variable than the end of a rule.
fn entries(
    list: PatternList,
    option: &str,
    typed: Option<Vec<String>>,
) -> anyhow::Result<Option<Vec<String>>> {
    let Some(mut typed) = typed else { return Ok(None) };
    typed.retain(|entry| entry.trim() != "none");
    let entries =
        list.parse(&typed).map_err(|e| anyhow!("{option}: {e}. The value `none` empties the list"))?;
    Ok(Some(entries))
}

impl ManagedCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        match self {
            Self::On { dry_run, client } => convert::turn_on(dry_run, &client),
            Self::Off(client) => convert::turn_off(&client),
            Self::Status(client) => client.show(GetManaged {}, |status| status.describe()),
            Self::Set { changes, client } => client.show(changes.request()?, |status| status.describe()),
        }
    }
}

impl SettingsArgs {
    fn request(self) -> anyhow::Result<SetManaged> {
        let curators = self.curators.as_deref().filter(|group| *group != "none");
        let evict = self.evict.map(|evict| match evict {
            Evict::Nothing => Evictable::Nothing,
            Evict::Downloads => Evictable::Downloads,
            Evict::Imports => Evictable::Imports,
            Evict::All => Evictable::All,
        });
        Ok(SetManaged {
            curators: curators.map(|group| Database::Group.id(group)).transpose()?,
            sets_curators: self.curators.is_some(),
            evict,
            evict_above: self.evict_above,
            evict_to: self.evict_to,
            unused_for_seconds: self.unused_for.map(|span| span.as_secs()),
            keep_usage_seconds: self.keep_usage.map(|span| span.as_secs()),
            allow: entries(PatternList::AllowedRepos, "--allow", self.allow)?,
            deny: entries(PatternList::DeniedRepos, "--deny", self.deny)?,
            licenses: entries(PatternList::Licenses, "--licenses", self.licenses)?,
            deny_files: entries(PatternList::Files, "--deny-files", self.deny_files)?,
            contact: self.contact.map(|contact| if contact == "none" { String::new() } else { contact }),
            dry_run: self.dry_run,
        })
    }
}
