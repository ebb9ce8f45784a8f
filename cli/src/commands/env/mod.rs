//! `hfcache env`.

pub mod files;
mod jit;
mod lock;
pub mod managed;
mod trust;
mod unasked;

use super::client::require_awake;
use super::prelude::*;
use crate::client::user_dirs;
use crate::parse::inherited_lock;
use anyhow::anyhow;
use clap::ValueEnum;
use files::Variables;
use hfcache_base::seam::views::outside_view;
use hfcache_cache::PlainCache;
use hfcache_fuse::kernel::{mount_point, mountinfo};
use hfcache_gateway::HUB_NAMES;
use hfcache_gateway::locked_url;
use hfcache_layout::LockFile;
use hfcache_layout::{HUB, RepoId};
use hfcache_node::data::DataDir;
use hfcache_node::data::config::{Config, absolute};
use hfcache_node::data::registry::{self, RegisteredNode};
use hfcache_node::handlers::diagnose::status::HasMajority;
use hfcache_node::handlers::space::share::{DERIVED, JIT};
use hfcache_node::intercept::system::TrustStore;
use hfcache_node::mount::loaders::JOB_VARIABLE;
use reqwest::Url;
use std::ffi::OsString;
use std::fs::DirEntry;
use unasked::Inherited;

/// The syntax for setting variables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Shell {
    #[value(aliases = ["sh", "dash", "ksh", "zsh"])]
    Bash,
    Fish,
    #[value(alias = "tcsh")]
    Csh,
    /// For the file from --module
    #[value(hide = true)]
    Tcl,
    /// For the files from --slurm and --python
    #[value(hide = true)]
    Slurm,
}

/// A name and its value; `None` removes the variable.
type Variable = (&'static str, Option<String>);

fn set(name: &'static str, value: impl Into<String>) -> Variable {
    (name, Some(value.into()))
}

#[derive(Debug, Args)]
#[command(
    after_help = "With a managed cache, programs then load by name whatever the cluster has or can download, from the \
    mount. Prepared datasets stay private to you.\n\n\
    HF_HOME is left alone: it holds the user's access token and settings.\n\n\
    If the node is not running, evaluating the output fails, and the variables point to an unusable path so that jobs \
    do not fill the user's home directory.\n\n\
    EXAMPLES:\n  \
    eval \"$(hfcache env)\" || exit 1                in a job\n  \
    eval \"$(hfcache env --lock FILE)\" || exit 1    load the same commits as an earlier job\n  \
    eval \"`hfcache env --shell csh`\"\n  \
    eval \"$(hfcache env --endpoint)\" || exit 1     where the mount is not visible, such as in a container\n  \
    eval \"$(hfcache env --jit)\" || exit 1          also keep compiled kernels, so that they are compiled once\n  \
    eval \"$(hfcache env --apptainer)\" || exit 1    before `apptainer run`\n  \
    hfcache env --mount /hf --shell fish | source\n  \
    hfcache env --module >/usr/share/modules/modulefiles/hfcache\n  \
    hfcache env --slurm >/etc/slurm/hfcache.sh\n  \
    hfcache env --python >>/etc/jupyter/jupyter_config.py"
)]
pub struct Env {
    /// Data directory of the node [default: that of the running node]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Mount point to use [default: that of the running node]
    #[arg(long, value_name = "DIR", conflicts_with = "data")]
    mount: Option<PathBuf>,
    /// Also share what Triton, PyTorch, vLLM and others compile between your jobs on all nodes, or with a
    /// GROUP
    #[arg(long, value_name = "GROUP", num_args = 0..=1, conflicts_with = "endpoint")]
    jit: Option<Option<String>>,
    /// In a managed cache, share prepared datasets and assets with this group
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["endpoint", "module", "slurm", "python"])]
    group: Option<String>,
    /// Load the commits in this lock file, and refuse other models; see `hfcache usage`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["module", "slurm", "python"])]
    lock: Option<PathBuf>,
    /// Does nothing. The output of release 0.4.0 calls it
    #[arg(long, value_name = "MOUNT", hide = true)]
    mark_shell: Option<PathBuf>,
    /// Print HF_ENDPOINT instead: clients then get cached files from the node over HTTP, and keep copies
    #[arg(long)]
    endpoint: bool,
    /// Also show the mount and these variables in Apptainer containers
    #[arg(long, conflicts_with = "endpoint")]
    apptainer: bool,
    /// Print a modulefile for Lmod or Environment Modules instead
    #[arg(long, conflicts_with_all = ["endpoint", "jit", "apptainer", "json", "shell"])]
    module: bool,
    /// Print a script for Prolog, TaskProlog and Epilog of Slurm, and for Enroot, instead
    #[arg(long, conflicts_with_all = ["endpoint", "jit", "apptainer", "json", "shell", "module"])]
    slurm: bool,
    /// Print Python code that sets the variables instead, for the configuration of Jupyter or IPython
    #[arg(long, conflicts_with_all = ["endpoint", "jit", "apptainer", "json", "shell", "module", "slurm"])]
    python: bool,
    /// Shell syntax; bash also suits sh, ksh and zsh, and csh suits tcsh
    #[arg(long, value_enum, default_value_t = Shell::Bash)]
    shell: Shell,
}

/// Used as the mount point if no node is running. Clients fail with this path in the error; if the variables
/// were not set, they would write to the user's home.
const NOWHERE: &str = "/dev/null/hfcache-is-not-running";

impl Env {
    pub fn run(self) -> Result<u8> {
        if self.mark_shell.is_some() {
            return Ok(0);
        }
        if self.endpoint && self.lock.is_some() {
            return self
                .refuse_endpoint(lock::refuse_all(&self.find_mount().unwrap_or_else(|_| NOWHERE.into())));
        }
        if self.endpoint {
            return self.print_endpoint();
        }
        if self.module || self.slurm || self.python {
            return self.print_file();
        }
        if self.shell == Shell::Slurm {
            return self.print_unasked();
        }
        let found = self.find_mount();
        let failure = match &found {
            Ok(mount) => require_mounted(mount).err(),
            Err(_) if self.json => return found.map(|_| 1),
            Err(e) => Some(anyhow!("{e:#}")),
        };
        let mount = found.as_deref().unwrap_or(Path::new(NOWHERE));
        let (mut all, failure) = match failure {
            Some(failure) => (fixed(mount), Some(failure)),
            None => match self.variables(mount) {
                Ok(all) => (all, None),
                Err(e) if self.json => return Err(e),
                // The variables for the wrong kind of cache could expose what is private.
                Err(e) => (fixed(Path::new(NOWHERE)), Some(e)),
            },
        };
        if failure.is_some() && self.lock.is_some() {
            let refusal = lock::refuse_all(mount);
            all.retain(|(name, _)| refusal.iter().all(|(other, _)| other != name));
            all.extend(refusal);
        }
        if self.apptainer {
            let before = std::env::var(files::APPTAINER).ok();
            let paths = self.for_containers(mount).into_iter();
            all.push((files::APPTAINER, paths.fold(before, |before, path| Some(bound(path, before)))));
        }
        self.print(all, failure)
    }

    /// If the cache does not work, the program runs as it would without it.
    fn print_unasked(&self) -> Result<u8> {
        let mount = self.find_mount()?;
        let text =
            |(name, value): (OsString, OsString)| Some((name.into_string().ok()?, value.into_string().ok()?));
        let inherited =
            Inherited { variables: std::env::vars_os().filter_map(text).collect(), mount: &mount };
        let usual = if inherited.has_own_cache(|cache| has_models(cache, &mount)) {
            Ok(None)
        } else {
            require_mounted(&mount).and_then(|()| self.variables(&mount)).map(Some)
        };
        let all = match &usual {
            Ok(Some(usual)) => {
                let mut usual = usual.clone();
                if let Some(node) = self.intercepting_node() {
                    add_intercept_variables(&mut usual, &node);
                }
                inherited.complete(usual, &self.for_containers(&mount))
            }
            // Without the cache, it would load other commits.
            _ if inherited_lock().is_some() => Vec::new(),
            _ => inherited.take_back(),
        };
        all.iter().try_for_each(|(name, value)| print(line(self.shell, name, value.as_deref())))?;
        usual.map(|_| 0)
    }

    /// The node, if it answers for huggingface.co.
    fn intercepting_node(&self) -> Option<RegisteredNode> {
        node_at(&self.find_mount().ok()?).filter(|node| node.intercepts)
    }

    /// Containers inherit the variables, so they need the paths in them.
    fn for_containers<'a>(&self, mount: &'a Path) -> Vec<&'a Path> {
        let store = self.intercepting_node().map(|_| Path::new(TrustStore::of_machine().bundle));
        std::iter::once(mount).chain(store.filter(|store| store.exists())).collect()
    }

    /// For a mount that works.
    fn variables(&self, mount: &Path) -> Result<Vec<Variable>> {
        let is_asked = self.shell != Shell::Slurm;
        let lock = lock::chosen(self.lock.as_deref(), is_asked)?;
        let mut all = self.unlocked_variables(mount)?;
        let Some(lock) = lock else {
            if [JOB_VARIABLE, "SLURM_JOB_ID"].iter().any(|name| std::env::var_os(name).is_some()) {
                // The node then knows the name of this job, also for programs that hide their variables.
                lock::obstacle(mount);
            }
            all.extend(lock::ended());
            return Ok(all);
        };
        if !is_managed(mount)? {
            bail!("a lock file needs a managed cache; see `hfcache managed on`");
        }
        if self.lock.is_some() {
            lock::check_lines(&lock, mount);
        } else if is_asked {
            note(&format!(
                "the lock file in {0} still holds; to end it, run `unset {0}` and then this again",
                LockFile::VARIABLE
            ));
        }
        lock::apply(&lock, mount, &mut all).map(|()| all)
    }

    fn unlocked_variables(&self, mount: &Path) -> Result<Vec<Variable>> {
        let node = node_at(mount);
        if let Some(node) = &node {
            require_awake(&DataDir::new(&node.data))?;
        }
        if !is_managed(mount)? {
            if self.group.is_some() {
                bail!("--group needs a managed cache; in this one, all users share prepared datasets");
            }
            return self.with_jit(mount, fixed(mount));
        }
        let ask = |data| Client { data: Some(data), json: false }.ask(HasMajority {});
        let is_cut_off = || node.as_ref().is_some_and(|node| matches!(ask(node.data.clone()), Ok(false)));
        if !is_cut_off() {
            let all = managed::variables(mount, node.as_ref(), self.group.as_deref(), true);
            let all = all.and_then(|all| self.with_jit(mount, all));
            if all.is_ok() || !is_cut_off() {
                return all;
            }
        }
        note(
            "the cluster has no majority: cached models load, but datasets and kernels are prepared in your home",
        );
        managed::variables(mount, node.as_ref(), None, false)
    }

    fn with_jit(&self, mount: &Path, mut all: Vec<Variable>) -> Result<Vec<Variable>> {
        if let Some(group) = &self.jit {
            all.extend(jit::jit_variables(&user_dirs::directory(mount, JIT, group.as_deref())?));
        }
        Ok(all)
    }

    fn print_file(&self) -> Result<u8> {
        let mount = self.find_mount()?;
        let program = std::env::current_exe().context("find this program")?;
        if !self.module {
            let file = if self.slurm { files::slurm } else { files::python };
            return print(file(&program, &mount)).map(|()| 0);
        }
        let fixed = shared_variables(&mount);
        let depends_on_user = is_managed(&mount)? || self.intercepting_node().is_some();
        let variables = if depends_on_user { Variables::Asked(&program) } else { Variables::Fixed(&fixed) };
        print(files::module(&mount, &variables, &self.for_containers(&mount))).map(|()| 0)
    }

    /// Prints the variables and returns the error, if there is one.
    fn print(&self, mut variables: Vec<Variable>, failure: Option<anyhow::Error>) -> Result<u8> {
        if let Some(node) = self.intercepting_node() {
            add_intercept_variables(&mut variables, &node);
        }
        let mut variables: Vec<_> =
            variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        let cache =
            variables.iter().find(|(name, _)| name == "HF_HUB_CACHE").and_then(|(_, cache)| cache.clone());
        // Containers would otherwise get the variables of an earlier call, or of the site.
        let has_containers = cache.is_some()
            && std::env::var_os(files::for_apptainer("HF_HUB_CACHE")).is_some_and(|theirs| {
                let is_ours = |top: &Path| Path::new(&theirs).starts_with(top);
                is_ours(NOWHERE.as_ref()) || self.find_mount().is_ok_and(|mount| is_ours(&mount))
            });
        if self.apptainer || has_containers || matches!(self.shell, Shell::Tcl) {
            let passed = variables.iter().filter(|(name, _)| name != files::APPTAINER);
            let passed: Vec<_> =
                passed.map(|(name, value)| (files::for_apptainer(name), value.clone())).collect();
            variables.extend(passed);
        }
        if self.json {
            let map: serde_json::Map<String, serde_json::Value> =
                variables.into_iter().map(|(name, value)| (name, value.into())).collect();
            print_json(&map)?;
        } else {
            for (name, value) in &variables {
                print(line(self.shell, name, value.as_deref()))?;
            }
            // A failure must not end the lock of a shell.
            if let Some(cache) = cache
                && (failure.is_none() || self.lock.is_some())
            {
                lock::holding_command(self.shell, cache.as_ref()).map_or(Ok(()), print)?;
            }
            if failure.is_some() && self.shell != Shell::Tcl {
                // `eval` does not see our exit status.
                print("false;")?;
            }
        }
        failure.map_or(Ok(0), Err)
    }

    /// As an error of usage, `eval` would not notice this.
    fn refuse_endpoint(&self, variables: Vec<Variable>) -> Result<u8> {
        let problem = anyhow!("a lock file only holds with the mount as the cache; leave out --endpoint");
        if self.json { Err(problem) } else { self.print(variables, Some(problem)) }
    }

    fn print_endpoint(&self) -> Result<u8> {
        let off = "the Hub endpoint of this node is off; see hub.listen in `hfcache config show`";
        let node = self.find_mount().map(|mount| node_at(&mount));
        // A program cannot download into the mount if that is its cache already.
        let is_cache = |node: &&RegisteredNode| {
            std::env::var_os("HF_HUB_CACHE")
                .is_some_and(|cache| outside_view(cache.as_ref()) == node.mount.join(HUB))
                && is_managed(&node.mount).is_ok_and(|is_managed| is_managed)
        };
        if let Some(node) = node.iter().flatten().find(is_cache)
            && let Some(url) = managed::endpoint(node)
        {
            let url = inherited_lock().map_or_else(|| url.clone(), |lock| locked_url(&url, &lock));
            return self.print(managed::endpoint_variables(url, &node.mount), None);
        }
        if inherited_lock().is_some() {
            return self.refuse_endpoint(Vec::new());
        }
        let url = if let Some(data) = &self.data {
            mount_and_endpoint(data)?.1.ok_or_else(|| anyhow!(off))
        } else {
            node.and_then(|node| node.and_then(|node| node.hub).ok_or_else(|| anyhow!(off)))
        };
        match url {
            Ok(url) => self.print(endpoint_variables(url), None),
            Err(e) if self.json => Err(e),
            Err(e) => self.print(Vec::new(), Some(e)),
        }
    }

    fn find_mount(&self) -> Result<PathBuf> {
        if let Some(mount) = &self.mount {
            return absolute(mount);
        }
        if let Some(data) = &self.data {
            return Ok(mount_and_endpoint(data)?.0);
        }
        // A container may not see the node, and during a restart, only its mount is there.
        if registry::running().is_empty() {
            let is_root = rustix::process::geteuid().is_root();
            let mut mounts = mountinfo::mounts().unwrap_or_default();
            mounts.retain(|mount| mount.kind == mount_point::TYPE && (mount.owner == Some(0) || !is_root));
            mounts.retain(|mount| mount.point.join(HUB).is_dir());
            mounts.dedup_by(|one, other| one.point == other.point);
            if let [only] = mounts.as_slice() {
                return Ok(only.point.clone());
            }
        }
        Ok(registry::only()?.mount)
    }
}

/// Whether a directory is a cache with repositories of its own, and no link into the mount.
fn has_models(cache: &Path, mount: &Path) -> bool {
    let is_repo = |entry: DirEntry| RepoId::from_directory(entry.file_name().as_encoded_bytes()).is_some();
    !cache.read_link().is_ok_and(|target| target.starts_with(mount))
        && std::fs::read_dir(cache).into_iter().flatten().flatten().any(is_repo)
}

fn require_mounted(mount: &Path) -> Result<()> {
    match mountinfo::top(mount)? {
        Some(_) => Ok(()),
        None => bail!("nothing is mounted at {}; run `hfcache status` to find out why", mount.display()),
    }
}

fn is_managed(mount: &Path) -> Result<bool> {
    let managed = PlainCache::new(mount.join(HUB)).managed();
    Ok(managed
        .with_context(|| format!("read {}; `hfcache status` tells why that fails", mount.display()))?
        .is_some())
}

/// Those of the node with this data directory. Users may not read its configuration, but they can see running nodes.
fn mount_and_endpoint(data: &Path) -> Result<(PathBuf, Option<String>)> {
    let data = absolute(data)?;
    match Config::load(&DataDir::new(&data)) {
        Ok(config) => Ok((config.mount.point, config.hub.url())),
        Err(error) => {
            let node = registry::all_running().into_iter().find(|node| node.data == data).ok_or(error)?;
            Ok((node.mount, node.hub))
        }
    }
}

/// The running node that has mounted this directory.
fn node_at(mount: &Path) -> Option<RegisteredNode> {
    let nodes = registry::all_running();
    let is_same = |node: &&RegisteredNode| node.mount.canonicalize().ok() == mount.canonicalize().ok();
    nodes.iter().find(|node| node.mount == mount).or_else(|| nodes.iter().find(is_same)).cloned()
}

fn fixed(mount: &Path) -> Vec<Variable> {
    shared_variables(mount).into_iter().map(|(name, value)| set(name, value)).collect()
}

/// For a shared directory. Xet is disabled because it bypasses the shared files and needs the internet.
/// Cached files do not need it.
fn shared_variables(mount: &Path) -> Vec<(&'static str, String)> {
    let [hub, datasets, assets] =
        [HUB, DERIVED[0], DERIVED[1]].map(|name| mount.join(name).to_string_lossy().into_owned());
    vec![
        ("HF_HUB_CACHE", hub),
        ("HF_DATASETS_CACHE", datasets),
        ("HF_ASSETS_CACHE", assets),
        ("HF_HUB_DISABLE_XET", "1".into()),
        ("HF_HUB_DISABLE_TELEMETRY", "1".into()),
        ("HF_HUB_DISABLE_UPDATE_CHECK", "1".into()),
    ]
}

/// Adds the mount to the directories that are already shown in containers.
fn bound(mount: &Path, before: Option<String>) -> String {
    let mount = mount.to_string_lossy().into_owned();
    match before.filter(|dirs| !dirs.is_empty()) {
        Some(dirs) if dirs.split(',').any(|dir| dir == mount) => dirs,
        Some(dirs) => format!("{dirs},{mount}"),
        None => mount,
    }
}

/// Xet stays on, because Python clients cannot load files above 50 GB otherwise.
fn endpoint_variables(url: String) -> Vec<Variable> {
    let exempt = without_proxy(&[&url], |name| std::env::var(name).ok());
    let all = [
        set("HF_ENDPOINT", url),
        set("HF_HUB_DISABLE_TELEMETRY", "1"),
        set("HF_HUB_DISABLE_UPDATE_CHECK", "1"),
    ];
    all.into_iter().chain(exempt).collect()
}

/// Lets programs reach the node under the names of the Hub, and trust it.
fn add_intercept_variables(all: &mut Vec<Variable>, node: &RegisteredNode) {
    let exempt = exempt_from_proxy(&HUB_NAMES.map(String::from), |name| {
        let printed = all.iter().find(|(other, _)| *other == name);
        printed.map_or_else(|| std::env::var(name).ok(), |(_, value)| value.clone())
    });
    all.retain(|(name, _)| !NO_PROXY.contains(name));
    all.extend(exempt);
    all.extend(trust::variables(node.authority.as_deref()).into_iter().map(|(name, path)| set(name, path)));
}

const NO_PROXY: [&str; 2] = ["no_proxy", "NO_PROXY"];

/// Adds the endpoint to the hosts that clients reach without a proxy. Some read one of the variables, and
/// some the other.
fn without_proxy(urls: &[&str], variable: impl Fn(&str) -> Option<String>) -> Vec<Variable> {
    let hosts = urls.iter().filter_map(|url| Some(Url::parse(url).ok()?.host_str()?.to_owned()));
    // `datasets` asks such a host about each dataset.
    let own: Vec<String> = hosts
        .flat_map(|host| [host.trim_matches(['[', ']']).to_owned(), format!("datasets-server.{host}")])
        .collect();
    exempt_from_proxy(&own, variable)
}

fn exempt_from_proxy(own: &[String], variable: impl Fn(&str) -> Option<String>) -> Vec<Variable> {
    let before = NO_PROXY.map(|name| variable(name).unwrap_or_default()).join(",");
    let mut hosts: Vec<&str> = Vec::new();
    for one in before
        .split(',')
        .chain(own.iter().map(String::as_str).filter(|own| !own.contains('[')))
        .map(str::trim)
    {
        hosts.extend((!one.is_empty() && !hosts.contains(&one)).then_some(one));
    }
    // It only means all hosts if it stands alone.
    let value = if hosts.contains(&"*") { "*".to_owned() } else { hosts.join(",") };
    NO_PROXY.map(|name| set(name, value.clone())).into()
}

impl Shell {
    /// One word for bash, fish or csh.
    fn quote(self, text: &str) -> String {
        let escaped = match self {
            Self::Fish => text.replace('\\', "\\\\").replace('\'', "\\'"),
            Self::Csh => text.replace('\'', "'\\''").replace('!', "\\!"),
            _ => text.replace('\'', "'\\''"),
        };
        format!("'{escaped}'")
    }
}

fn line(shell: Shell, name: &str, value: Option<&str>) -> String {
    value.map_or_else(|| unset(shell, name), |value| export(shell, name, value))
}

fn unset(shell: Shell, name: &str) -> String {
    match shell {
        Shell::Bash => format!("unset {name};"),
        Shell::Fish => format!("set -e {name}; true;"),
        Shell::Csh => format!("unsetenv {name};"),
        Shell::Tcl => format!("unsetenv {name}"),
        Shell::Slurm => format!("unset {name}"),
    }
}

/// With a semicolon, because an unquoted `eval $(hfcache env)` joins all lines.
fn export(shell: Shell, name: &str, value: &str) -> String {
    match shell {
        Shell::Bash => format!("export {name}={};", shell.quote(value)),
        Shell::Fish => format!("set -gx {name} {};", shell.quote(value)),
        Shell::Csh => format!("setenv {name} {};", shell.quote(value)),
        // Unloading the module would remove the user's own hosts and authorities, too.
        Shell::Tcl if NO_PROXY.contains(&name) || trust::VARIABLES.contains(&name) => {
            format!("if {{[module-info mode load]}} {{setenv {name} {}}}", files::word(value))
        }
        Shell::Tcl => format!("setenv {name} {}", files::word(value)),
        // Slurm takes the rest of the line as it is.
        Shell::Slurm => format!("export {name}={}", value.replace('\n', " ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_survive_a_shell() {
        let mount = "/tmp/it's \"$HOME\" `x`";
        let script = format!("{} printf %s \"$V\"", export(Shell::Bash, "V", mount));
        let out = std::process::Command::new("sh").arg("-c").arg(script).output().unwrap();
        assert_eq!(String::from_utf8(out.stdout).unwrap(), mount);
    }

    #[test]
    fn containers_keep_their_other_directories() {
        let bound = |before: &str| bound("/hf".as_ref(), Some(before.into()));
        assert_eq!((bound(""), bound("/data,/x:/y")), ("/hf".into(), "/data,/x:/y,/hf".into()));
        assert_eq!(bound("/hf,/data"), "/hf,/data");
    }

    #[test]
    fn the_endpoint_is_added_to_the_hosts_without_a_proxy() {
        let hosts = |url: &str, lower: &'static str, upper: &'static str| {
            let found =
                without_proxy(&[url], |name| Some(if name == "no_proxy" { lower } else { upper }.to_owned()));
            assert_eq!(found[0].1, found[1].1);
            found[0].1.clone().unwrap()
        };
        assert_eq!(hosts("http://127.0.0.1:8610/x", "", "a, b"), "a,b,127.0.0.1,datasets-server.127.0.0.1");
        assert_eq!(hosts("https://n1", "n1,a", "a"), "n1,a,datasets-server.n1");
        assert_eq!(
            (hosts("http://[::1]:80", "", ""), hosts("http://n1", "*", "")),
            ("::1".into(), "*".into())
        );
    }

    #[test]
    fn home_stays_private() {
        let names: Vec<_> = shared_variables(Path::new("/hf")).into_iter().map(|(k, _)| k).collect();
        assert!(names.contains(&"HF_HUB_CACHE") && !names.contains(&"HF_HOME"));
    }
}
