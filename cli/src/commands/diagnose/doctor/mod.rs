//! `hfcache doctor`: checks this machine and suggests fixes.

pub mod disk;
mod intercept;
pub mod machine;
pub mod mtu;
pub mod node;
mod private;
mod upstream;

use crate::commands::prelude::*;
use hfcache_node::data::config::Config;
use hfcache_node::data::{DEFAULT_DIR, DataDir};

const PASSTHROUGH: &str = "passthrough";

#[derive(Debug, Args)]
#[command(after_help = "Exit status: 1 if any check fails; warnings do not count.\n\n\
    EXAMPLES:\n  \
    hfcache doctor                                 before you create a node\n  \
    hfcache doctor --data /var/lib/hfcache --json  check an existing node, too")]
pub struct Doctor {
    #[command(flatten)]
    client: Client,
}

impl Doctor {
    pub fn run(self) -> anyhow::Result<u8> {
        // Without a node, only the machine is checked.
        let data = match self.client.data {
            Some(_) => Some(self.client.data_dir()?),
            None => self.client.data_dir().ok(),
        };
        let findings = examine(data.as_ref());
        let failed = findings.iter().any(|f| f.level == Level::Fail);
        if self.client.json {
            print_json(&serde_json::json!({ "ok": !failed, "checks": findings }))?;
            return Ok(u8::from(failed));
        }
        for finding in &findings {
            print(format!("{:<4}  {:<12} {}", finding.level.word(), finding.check, finding.found))?;
            if let Some(fix) = &finding.fix {
                print(format!("{:<18} -> {fix}", ""))?;
            }
        }
        Ok(u8::from(failed))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    Ok,
    /// Works, but slower or less conveniently.
    Warn,
    Fail,
}

impl Level {
    fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Fail => "FAIL",
        }
    }
}

#[derive(Clone, Debug, Serialize)]
struct Finding {
    check: String,
    level: Level,
    found: String,
    /// `None` if there is nothing to fix.
    fix: Option<String>,
}

impl Finding {
    fn ok(check: &str, found: impl Into<String>) -> Self {
        Self { check: check.into(), level: Level::Ok, found: found.into(), fix: None }
    }

    fn warn(check: &str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { check: check.into(), level: Level::Warn, found: found.into(), fix: Some(fix.into()) }
    }

    fn fail(check: &str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { check: check.into(), level: Level::Fail, found: found.into(), fix: Some(fix.into()) }
    }

    /// Takes the first line of the error as the problem and the others as the fix.
    fn from_error(check: &str, e: impl Into<anyhow::Error>) -> Self {
        let text = format!("{:#}", e.into());
        let (found, fix) = text.split_once('\n').unwrap_or((&text, ""));
        let fix = (!fix.is_empty()).then(|| fix.split_whitespace().collect::<Vec<_>>().join(" "));
        Self { check: check.into(), level: Level::Fail, found: found.into(), fix }
    }
}

/// Fails if a node that is about to be created could not work here. An image that is only being prepared needs no
/// FUSE, and a node that stores no data risks none, so these only get warnings.
pub fn require_fit(data: &DataDir, config: &Config, runs_now: bool) -> anyhow::Result<()> {
    let machine = machine::examine().into_iter().map(|finding| (finding, runs_now));
    let disks = disk::examine(&disks(data, config)).into_iter().map(|finding| {
        // Space can be made later.
        let is_fatal = config.storage && finding.fix.as_deref() != Some(disk::FULL);
        (finding, is_fatal)
    });
    let mut fatal = Vec::new();
    for (finding, is_fatal) in machine.chain(disks).filter(|(finding, _)| finding.level == Level::Fail) {
        let problem = format!("{}; {}", finding.found, finding.fix.unwrap_or_default());
        if is_fatal {
            fatal.push(problem);
        } else {
            note(&format!("warning: {problem}"));
        }
    }
    if fatal.is_empty() {
        return Ok(());
    }
    anyhow::bail!("{}\nNothing was created. `hfcache doctor` shows all checks.", fatal.join("\n"))
}

fn disks(data: &DataDir, config: &Config) -> Vec<(String, PathBuf)> {
    let shards = config.shard_dirs(data).into_iter().map(|dir| ("shards".to_owned(), dir));
    [("data".to_owned(), data.path().to_path_buf())].into_iter().chain(shards).collect()
}

/// Runs all checks. Without a node, checks only the machine.
fn examine(data: Option<&DataDir>) -> Vec<Finding> {
    let mut found = machine::examine();
    let Some(data) = data else {
        // The documented default for root. Other users probably use a directory below the current one.
        let place = if rustix::process::geteuid().is_root() {
            DEFAULT_DIR.into()
        } else {
            std::env::current_dir().unwrap_or_else(|_| "/".into())
        };
        found.extend(disk::examine(&[("disk".into(), place)]));
        found.push(node::default_ports());
        return found;
    };
    if std::fs::read_dir(data.path()).is_err_and(|e| e.kind() == std::io::ErrorKind::PermissionDenied) {
        // The node has other rights and limits than this user.
        for finding in found.iter_mut().filter(|finding| finding.level == Level::Fail) {
            finding.level = Level::Warn;
            finding.fix = Some("this only matters if you want to run a node yourself".into());
        }
        let fix = "run `hfcache doctor` as the user of the node, usually root; `hfcache status` works for everybody";
        found.push(Finding::warn("node", "not checked, because you may not read its data directory", fix));
        return found;
    }
    if let Err(e) = data.check().and_then(|()| data.check_state()) {
        found.push(Finding::from_error("data", e));
        return found;
    }
    let config = match Config::load(data) {
        Ok(config) => config,
        Err(e) => {
            found.push(Finding::from_error("config", e));
            return found;
        }
    };
    found.push(Finding::ok("config", data.config().display().to_string()));
    if data.holds_version() {
        let fix = "when you are content with the upgrade, run `hfcache node hold --release`";
        found.push(Finding::warn("version", "this node holds the cluster version", fix));
    }
    found.extend(disk::examine(&disks(data, &config)));
    found.push(node::endpoint(&config.hub));
    found.extend(intercept::examine(data, &config.hub));
    found.extend(upstream::examine(data, &config.hub));
    for finding in node::examine(data, &config) {
        // What the kernel offers is only good news if the node uses it. Otherwise that is the cause.
        match found.iter_mut().find(|kernel| kernel.check == PASSTHROUGH && finding.check == PASSTHROUGH) {
            Some(kernel) if kernel.level == Level::Ok => *kernel = finding,
            Some(_) => {}
            None => found.push(finding),
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_without_a_node_is_examined() {
        let found = examine(None);
        for check in ["kernel", "fuse", "memory", "open files", "disk", "ports"] {
            assert!(found.iter().any(|f| f.check == check), "{check}: {found:?}");
        }
        for f in &found {
            assert_eq!(f.level == Level::Ok, f.fix.is_none(), "{f:?}");
        }
    }

    #[test]
    fn a_damaged_node_is_a_finding_and_no_error() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        data.finish().unwrap();
        std::fs::write(data.config(), "colour = 1\n").unwrap();
        let found = examine(Some(&data));
        assert!(found.iter().any(|f| f.check == "config" && f.level == Level::Fail), "{found:?}");
    }
}
