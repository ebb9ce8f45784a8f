//! `hfcache wanted`.

use super::{CacheOptions, ago, now};
use crate::accounts::Database;
use crate::cli::prelude::*;
use crate::cli::terminal::confirm;
use hfcache_base::meta::Timestamp;
use hfcache_hub::{RepoAt, WantedRepo, clear_wanted, read_wanted};
use std::collections::BTreeSet;
use std::time::SystemTime;

#[derive(Debug, Args)]
#[command(
    after_help = "Requests to the Hub endpoint are recorded here if no node can download the repository. On a machine with \
    internet access, `hfcache bundle create --from FILE` downloads and packs what the exported list names. Requests that the \
    cluster can serve by now are left out.\n\n\
    EXAMPLES:\n  \
    hfcache wanted\n  \
    hfcache wanted --export wanted.txt\n  \
    xargs hfcache pull < wanted.txt          once a node can reach the Hub\n  \
    hfcache wanted --clear --yes"
)]
pub struct WantedCommand {
    /// Write the names of the repositories to a file, one per line
    #[arg(long, value_name = "FILE")]
    export: Option<PathBuf>,
    /// Empty the list
    #[arg(long)]
    clear: bool,
    /// Don't ask before emptying the list
    #[arg(long, requires = "clear")]
    yes: bool,
    #[command(flatten)]
    options: CacheOptions,
}

/// What `wanted --json` prints.
#[derive(Serialize)]
struct Reported {
    repo: String,
    revision: String,
    path: Option<String>,
    uid: u32,
    /// Seconds since 1970.
    time: u64,
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// As other commands accept it. `main` is what everybody means without a revision.
fn name(wanted: &WantedRepo) -> String {
    let revision = Some(wanted.wanted.revision.clone()).filter(|revision| revision != "main");
    RepoAt { id: wanted.repo.clone(), revision }.to_string()
}

impl WantedCommand {
    pub fn run(self) -> Result<u8> {
        let cache = self.options.open()?;
        let wanted = read_wanted(&cache).context("read the list of requests")?;
        let names: BTreeSet<String> = wanted.iter().map(name).collect();
        if let Some(file) = &self.export {
            let text: String = names.iter().map(|name| format!("{name}\n")).collect();
            std::fs::write(file, text).with_context(|| format!("write {}", file.display()))?;
        }
        if self.options.json {
            let report = |wanted: &WantedRepo| Reported {
                repo: wanted.repo.to_string(),
                revision: wanted.wanted.revision.clone(),
                path: wanted.wanted.path.clone(),
                uid: wanted.uid,
                time: seconds(wanted.time),
            };
            print_json(&wanted.iter().map(report).collect::<Vec<_>>())?;
        } else if self.options.quiet {
            names.iter().try_for_each(|name| print(escape(name)))?;
        } else if wanted.is_empty() {
            print("Nothing is missing.")?;
        } else {
            for request in &wanted {
                let asked = Timestamp(
                    i64::try_from(seconds(request.time)).unwrap_or(0).saturating_mul(1_000_000_000),
                );
                let path = request.wanted.path.as_ref().map(|path| format!("  {path}")).unwrap_or_default();
                let user = Database::Passwd.name(request.uid);
                print(escape(&format!("{}{path}  by {user}, {}", name(request), ago(now(), asked))))?;
            }
        }
        if self.clear && (self.yes || confirm("Empty the list?")?) {
            clear_wanted(&cache).context("empty the list")?;
        }
        Ok(0)
    }
}
