//! `hfcache wanted`.

use super::{CacheOptions, ago, node_with_cache, now};
use crate::commands::prelude::*;
use crate::commands::terminal::confirm;
use hfcache_base::access::NOBODY;
use hfcache_cache::{PlainCache, WantedRepo, clear_wanted, dismiss_wanted, read_wanted};
use hfcache_layout::card::README;
use hfcache_layout::{RepoAt, from_unix_seconds};
use hfcache_node::accounts::Database;
use hfcache_node::handlers::cache::wanted::GetWanted;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

#[derive(Debug, Args)]
#[command(
    after_help = "Requests to the Hub endpoint are recorded here if no node can download the repository. On a machine with \
    internet access, `hfcache bundle create --from FILE` downloads and packs what the exported list names. Requests that the \
    cluster can serve by now are left out. Users see their own requests, and root and curators see all.\n\n\
    EXAMPLES:\n  \
    hfcache wanted\n  \
    hfcache wanted --export wanted.txt\n  \
    xargs hfcache pull < wanted.txt          once a node can reach the Hub\n  \
    hfcache wanted --clear org/mispelt       dismiss the requests for one repository\n  \
    hfcache wanted --clear --yes"
)]
pub struct WantedCommand {
    /// Write the revisions and files to a list for `hfcache bundle create --from`
    #[arg(long, value_name = "FILE")]
    export: Option<PathBuf>,
    /// Empty the list, or dismiss the requests for the named repositories
    #[arg(long)]
    clear: bool,
    /// With --clear: org/name, datasets/org/name
    #[arg(value_name = "REPO", requires = "clear")]
    repos: Vec<RepoAt>,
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
    /// The client may need any file of the revision.
    all: bool,
    /// The client has asked for the list of branches and tags.
    refs: bool,
    uid: u32,
    /// Seconds since 1970.
    time: u64,
}

fn name(request: &WantedRepo) -> String {
    request.wanted.name(&request.repo)
}

/// What the requests of one user for one revision ask for.
fn files(requests: &[&WantedRepo]) -> String {
    let mut paths: BTreeSet<&str> =
        requests.iter().filter_map(|request| request.wanted.deciding_path(&request.repo)).collect();
    // `load_dataset` begins with the card, whatever it is after.
    paths.remove(README);
    let is_all = requests.iter().any(|request| request.wanted.all);
    match paths.first() {
        Some(first) if is_all => format!("{} and all other files", escape(first)),
        None if is_all => "all files".into(),
        Some(first) if paths.len() == 1 => escape(first),
        Some(first) => format!("{} and {} more", escape(first), paths.len() - 1),
        None if requests.iter().all(|request| request.wanted.refs) => "the list of branches and tags".into(),
        None => "the usual files".into(),
    }
}

/// The endpoint cannot identify clients on other machines, nor root, which may be a proxy for them.
fn user_name(uid: u32) -> String {
    if uid == NOBODY { "(root or remote)".into() } else { Database::Passwd.name(uid) }
}

/// A table with one row for each revision and user, the newest first.
fn describe(wanted: &[WantedRepo]) -> String {
    let mut groups: BTreeMap<(String, u32), Vec<&WantedRepo>> = BTreeMap::new();
    for request in wanted {
        groups.entry((name(request), request.uid)).or_default().push(request);
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, requests)| Reverse(requests[0].time));
    let mut users = HashMap::new();
    let rows = groups.into_iter().map(|((name, uid), requests)| {
        let user = users.entry(uid).or_insert_with(|| user_name(uid));
        let asked = from_unix_seconds(requests[0].time);
        [escape(&name), escape(user), ago(now(), asked), files(&requests)]
    });
    table(["REPOSITORY", "USER", "ASKED", "FOR"], rows)
}

/// The node decides what a user may see.
fn read(cache: &PlainCache) -> Result<Vec<WantedRepo>> {
    let node = if rustix::process::geteuid().is_root() { None } else { node_with_cache(cache.path()) };
    let Some(node) = node else { return Ok(read_wanted(cache)?) };
    let mut all = Vec::new();
    // The other lines only say that the node is at work.
    node.client.ask_json(GetWanted::default(), |some| {
        all.extend(parse::<Vec<WantedRepo>>(some).unwrap_or_default())
    })?;
    Ok(all)
}

impl WantedCommand {
    pub fn run(self) -> Result<u8> {
        let cache = self.options.open()?;
        let mut status = 0;
        for RepoAt { id, .. } in &self.repos {
            if !dismiss_wanted(&cache, id).with_context(|| format!("dismiss the requests for {id}"))? {
                note(&format!("nobody has asked for {id}; `hfcache wanted` lists the names"));
                status = 1;
            }
        }
        let wanted = read(&cache).context("read the list of requests")?;
        let names: BTreeSet<String> = wanted.iter().map(name).collect();
        if let Some(file) = &self.export {
            let lines: BTreeSet<_> =
                wanted.iter().map(|request| request.wanted.line(&request.repo)).collect();
            let text: String = lines.into_iter().map(|line| line + "\n").collect();
            std::fs::write(file, text).with_context(|| format!("write {}", file.display()))?;
            if !self.options.json && !self.options.quiet {
                note(&format!("wrote the list to {}", file.display()));
            }
        }
        if self.options.json {
            let report = |wanted: &WantedRepo| Reported {
                repo: wanted.repo.to_string(),
                revision: wanted.wanted.revision.clone(),
                path: wanted.wanted.path.clone(),
                all: wanted.wanted.all,
                refs: wanted.wanted.refs,
                uid: wanted.uid,
                time: wanted.time,
            };
            print_json(&wanted.iter().map(report).collect::<Vec<_>>())?;
        } else if self.options.quiet {
            names.iter().try_for_each(|name| print(escape(name)))?;
        } else if wanted.is_empty() {
            print("Nothing is missing.")?;
        } else {
            print(describe(&wanted))?;
        }
        if self.clear && self.repos.is_empty() && (self.yes || confirm("Empty the list?")?) {
            clear_wanted(&cache).context("empty the list")?;
        }
        Ok(status)
    }
}
