//! `hfcache why`: explains why a file or directory is slow or unavailable right now.

use crate::commands::prelude::*;
use crate::parse::inherited_lock;
use hfcache_base::seam::views::{BY_NAME, outside_view};
use hfcache_layout::HUB;
use hfcache_node::describe::describe_origin;
use hfcache_node::handlers::diagnose::why::explain::State;
use hfcache_node::handlers::diagnose::why::{LockReport, Report, Why};
use std::fmt::Write;
use std::io::ErrorKind;

fn describe(report: &Report) -> String {
    let mut text = format!(
        "{}\n{}: {}, {} in {}",
        escape(&report.why),
        escape(&report.path),
        count(report.files, "file", "files"),
        bytes(report.bytes),
        count(report.chunks, "chunk", "chunks")
    );
    let rows = report.nodes.iter().map(|node| {
        let hot = if node.hot_bytes == 0 { "-".into() } else { bytes(node.hot_bytes) };
        let checked = node.scrubbed.clone().unwrap_or_else(|| "-".into());
        [node.name.clone(), node.shards.to_string(), node.missing.to_string(), hot, checked, node.users()]
    });
    let _ = write!(
        text,
        "\n{}",
        table(["NODE", ">SHARDS", ">MISSING", ">LOCAL COPY", "LAST CHECKED", "OPEN"], rows)
    );
    for (commit, origin) in &report.origins {
        let _ =
            write!(text, "\ncommit {} was {}", commit.get(..8).unwrap_or(commit), describe_origin(origin));
    }
    for lock in &report.locks {
        let LockReport { kind, exclusive, pid, .. } = lock;
        let node = lock.holder();
        let how = if *exclusive { "exclusively" } else { "for reading" };
        let _ = write!(text, "\nlocked {how} ({kind}) by process {pid} on {node}");
    }
    text
}

/// Whether a path leads through `.by-name`, directly or by a link, such as one that has replaced a site's
/// tree of models. Looks at nothing below a cache.
fn leads_through_by_name(path: &Path) -> bool {
    let has_it = |path: &Path| path.iter().any(|name| name == BY_NAME);
    let mut outside = path.ancestors().filter(|dir| !dir.iter().any(|name| name == HUB));
    has_it(path) || outside.any(|dir| dir.read_link().is_ok_and(|target| has_it(&target)))
}

fn is_in_snapshot(path: &Path) -> bool {
    path.iter().any(|name| name == "snapshots")
}

#[derive(Debug, Args)]
#[command(
    after_help = "Shows which nodes have the data of PATH, what is missing, and for a file also who has it open or locked. The exit \
    status is 1 if it cannot be read, or if the cluster stores none of it. In large directories, only the first 10,000 files are considered.\n\n\
    EXAMPLES:\n  \
    hfcache why org/name\n  \
    hfcache why /hf/datasets/train.arrow --json"
)]
pub struct WhyCommand {
    /// A repository such as org/name, or a file or directory in the mount
    #[arg(value_name = "PATH")]
    path: PathBuf,
    #[command(flatten)]
    client: Client,
}

impl WhyCommand {
    pub fn run(mut self) -> anyhow::Result<u8> {
        // Without looking at the mount, which may not respond.
        let mut path = std::path::absolute(self.client.path_or_repo(&self.path))?;
        // But only the mount knows where these paths lead.
        if leads_through_by_name(&path) {
            // The mount does not find an absent file that nothing can bring.
            let in_parent = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
            let found = path
                .canonicalize()
                .or_else(|error| in_parent().filter(|found| is_in_snapshot(found)).ok_or(error));
            if found.as_ref().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
                bail!(
                    "you do not have permission to read {}; its repository is private or gated",
                    path.display()
                );
            }
            path = found.with_context(|| format!("open {}", path.display()))?;
        }
        let path = outside_view(&path);
        self.client.choose_by_path(&path);
        let lock = inherited_lock().map(|lock| lock.to_variable());
        let reply = self.client.ask_json(Why { path, lock, user: None }, |_| ())?;
        let report: Report = parse(reply.clone())?;
        if self.client.json { print_json(&reply) } else { print(describe(&report)) }?;
        Ok(u8::from(report.state == State::Unavailable))
    }
}
