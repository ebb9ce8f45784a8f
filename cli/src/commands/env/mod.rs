//! `hfcache env`.

pub mod files;
mod git;
mod jit;
mod lock;
pub mod managed;
pub mod misuse;
mod refusal;
mod shell;
mod trust;
mod unasked;

use super::client::require_awake;
use super::prelude::*;
use crate::client::user_dirs;
use crate::parse::inherited_lock;
use hfcache_base::seam::views::outside_view;
use hfcache_cache::PlainCache;
use hfcache_fuse::kernel::mount_point;
use hfcache_fuse::kernel::mountinfo::{self, MountEntry};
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
use lock::LockFailure;
use refusal::NOWHERE;
use reqwest::Url;
use shell::Shell;
use std::fs::DirEntry;
use std::time::Duration;
use unasked::Inherited;

/// A name and its value; `None` removes the variable.
type Variable = (&'static str, Option<String>);
/// The same, with a name that may have been put together.
type Change = (String, Option<String>);

const CACHE: &str = "HF_HUB_CACHE";
/// Older or more specific variables, which would lead clients to another cache or Hub.
const OTHER_CACHES: [&str; 10] = [
    "HUGGINGFACE_HUB_CACHE",
    "HUGGINGFACE_ASSETS_CACHE",
    "TRANSFORMERS_CACHE",
    "PYTORCH_TRANSFORMERS_CACHE",
    "PYTORCH_PRETRAINED_BERT_CACHE",
    "SENTENCE_TRANSFORMERS_HOME",
    "DIFFUSERS_CACHE",
    "LLAMA_CACHE",
    "KERNELS_CACHE",
    "MODEL_ENDPOINT",
];
/// Tools that ignore [`CACHE`] take their cache from these: fastembed in Python and in Rust, and LlamaIndex.
const TOOL_CACHES: [&str; 3] = ["FASTEMBED_CACHE_PATH", "FASTEMBED_CACHE_DIR", "LLAMA_INDEX_CACHE_DIR"];

fn set(name: &'static str, value: impl Into<String>) -> Variable {
    (name, Some(value.into()))
}

/// Apptainer passes such a variable on even with `--cleanenv`.
fn for_apptainer(name: &str) -> String {
    format!("APPTAINERENV_{name}")
}

#[derive(Clone, Debug, Default, Args)]
#[command(
    after_help = "With a managed cache, programs then load by name whatever the cluster has or can download, from the \
    mount. Prepared datasets stay private to you.\n\n\
    HF_HOME is left alone: it holds the user's access token and settings.\n\n\
    If this command fails, so does evaluating its output. Programs can then neither load from the Hub nor upload to \
    it, until you have run it again.\n\n\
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
    /// Whether wrong arguments leave open which shell reads the output.
    #[arg(skip)]
    may_be_any_shell: bool,
}

/// Longer than a restart may take, and shorter than the files from --slurm and --python wait.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(50);
/// How long a failure waits for the mount.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);

impl Env {
    /// Nothing is printed before the outcome is known, so a shell gets either all variables or the refusal.
    pub fn run(self) -> Result<u8> {
        let answer = self.within(ANSWER_TIMEOUT, Self::answer).and_then(|lines| print_lines(&lines));
        if let Err(error) = &answer {
            let lock = self.lock.as_ref().map(|_| LockFailure::Asked);
            let _closed = print_lines(&self.refusal(&format!("{error:#}"), lock));
        }
        answer.map(|()| 0)
    }

    /// Gives up on work that hangs in the mount, or in the file system of a lock file.
    fn within<T: Send + 'static>(&self, timeout: Duration, work: fn(&Self) -> Result<T>) -> Result<T> {
        let (env, (send, result)) = (self.clone(), std::sync::mpsc::channel());
        std::thread::Builder::new().spawn(move || drop(send.send(work(&env)))).context("start a thread")?;
        result.recv_timeout(timeout).context("the mount or the lock file does not respond")?
    }

    fn answer(&self) -> Result<Vec<String>> {
        if self.is_file() {
            return Ok(vec![self.file(&self.find_mount()?)?]);
        }
        if self.endpoint {
            return Ok(self.lines(self.for_endpoint()?));
        }
        if self.shell == Shell::Slurm {
            let mut changes = self.unasked()?;
            git::follow_endpoint(&mut changes);
            return Ok(shell::lines(self.shell, &changes));
        }
        let mount = self.working_mount()?;
        let mut all = self.variables(&mount)?;
        if self.apptainer {
            let before = std::env::var(files::APPTAINER).ok();
            let paths = self.for_containers(&mount).into_iter();
            all.push((files::APPTAINER, paths.fold(before, |before, path| Some(bound(path, before)))));
        }
        Ok(self.lines(all))
    }

    /// What to print after a failure.
    fn refusal(&self, reason: &str, lock: Option<LockFailure>) -> Vec<String> {
        if self.is_file() {
            // The output replaces a file of the site, and an empty one would leave all jobs to the Hub.
            return self.file(NOWHERE.as_ref()).into_iter().collect();
        }
        let mut changes = refusal::changes(reason, lock.map(LockFailure::variables).unwrap_or_default());
        if self.shell == Shell::Slurm && !self.json {
            changes =
                Inherited::of_process(self.mount.as_deref().unwrap_or(NOWHERE.as_ref())).refuse(changes);
        }
        git::follow_endpoint(&mut changes);
        if self.json {
            return vec![json(changes)];
        }
        let mut lines = shell::lines(self.shell, &changes);
        if self.may_be_any_shell {
            // Each shell skips the lines of the other kind, and fish understands both.
            lines.extend(shell::lines(Shell::Csh, &changes));
        } else if lock.is_some() && self.shell == Shell::Bash {
            let empty = |env: &Self| lock::view_of(&LockFile::default(), &env.working_mount()?);
            let view = self.within(REFUSAL_TIMEOUT, empty).unwrap_or_else(|_| NOWHERE.into());
            lines.extend(lock::holding_command(self.shell, &view));
        }
        if !matches!(self.shell, Shell::Tcl | Shell::Slurm) {
            // `eval` does not see our exit status.
            lines.push("false;".into());
        }
        lines
    }

    /// For a program that has not asked for the cache, and may have chosen another one.
    fn unasked(&self) -> Result<Vec<Change>> {
        let mount = self.find_mount()?;
        let inherited = Inherited::of_process(&mount);
        // In another cache, a locked job would load other commits.
        if inherited.has_own_cache(|cache| has_models(cache, &mount)) && inherited_lock().is_none() {
            return Ok(inherited.take_back());
        }
        let mut usual = self.variables(&self.working_mount()?)?;
        if let Some(node) = self.intercepting_node() {
            add_intercept_variables(&mut usual, &node);
        }
        let mut changes = inherited.complete(usual, &self.for_containers(&mount));
        // A shared directory has no endpoint to offer to a job that has failed to get one.
        if !inherited.has_failed_itself() || changes.iter().any(|(name, _)| name == "HF_ENDPOINT") {
            refusal::undo(&mut changes);
        }
        Ok(changes)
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
        let mut all = self.hub_variables(mount)?;
        let cache = all.iter().find(|(name, _)| *name == CACHE).and_then(|(_, cache)| cache.clone());
        all.extend(TOOL_CACHES.map(|name| (name, cache.clone())));
        Ok(all)
    }

    /// Their cache follows the lock file of this job, if it has one.
    fn hub_variables(&self, mount: &Path) -> Result<Vec<Variable>> {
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
        if !is_managed(mount)? {
            if self.group.is_some() {
                bail!("--group needs a managed cache; in this one, all users share prepared datasets");
            }
            return self.with_jit(mount, shared_variables(mount));
        }
        let ask = |data| Client { data: Some(data), json: false }.ask(HasMajority {});
        let is_cut_off = || node.as_ref().is_some_and(|node| matches!(ask(node.data.clone()), Ok(false)));
        if !is_cut_off() {
            let all = managed::derived_in_mount(mount, self.group.as_deref(), is_cut_off)
                .and_then(|derived| managed::variables(mount, node.as_ref(), derived))
                .and_then(|all| self.with_jit(mount, all));
            if all.is_ok() || !is_cut_off() {
                return all;
            }
        }
        note(
            "the cluster has no majority: only models that this machine can still reach load, and datasets and kernels are \
             prepared in your home",
        );
        managed::variables(mount, node.as_ref(), managed::derived_at_home())
    }

    fn with_jit(&self, mount: &Path, mut all: Vec<Variable>) -> Result<Vec<Variable>> {
        if let Some(group) = &self.jit {
            all.extend(jit::jit_variables(&user_dirs::directory(mount, JIT, group.as_deref())?));
        }
        Ok(all)
    }

    const fn is_file(&self) -> bool {
        self.module || self.slurm || self.python
    }

    fn file(&self, mount: &Path) -> Result<String> {
        let program = std::env::current_exe().context("find this program")?;
        Ok(if self.module {
            files::module(&program, mount, &self.for_containers(mount))
        } else if self.slurm {
            files::slurm(&program, mount)
        } else {
            files::python(&program, mount)
        })
    }

    /// What to print after a success.
    fn lines(&self, mut variables: Vec<Variable>) -> Vec<String> {
        if let Some(node) = self.intercepting_node() {
            add_intercept_variables(&mut variables, &node);
        }
        let mut changes: Vec<Change> =
            variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        // Containers would otherwise get the variables of an earlier call, or of the site.
        let has_containers = !self.endpoint
            && refusal::before(&for_apptainer(CACHE)).is_some_and(|theirs| {
                self.find_mount().is_ok_and(|mount| Path::new(&theirs).starts_with(mount))
            });
        if self.apptainer || has_containers || matches!(self.shell, Shell::Tcl) {
            let passed = changes.iter().filter(|(name, _)| name != files::APPTAINER);
            let passed: Vec<_> = passed.map(|(name, value)| (for_apptainer(name), value.clone())).collect();
            changes.extend(passed);
        }
        refusal::undo(&mut changes);
        git::follow_endpoint(&mut changes);
        if self.json {
            return vec![json(changes)];
        }
        let mut lines = shell::lines(self.shell, &changes);
        if let Some((_, cache)) = changes.iter().find(|(name, _)| name == CACHE) {
            lines.extend(lock::holding_command(self.shell, cache.as_deref().unwrap_or_default().as_ref()));
        }
        lines
    }

    fn for_endpoint(&self) -> Result<Vec<Variable>> {
        let without_lock = "a lock file only holds with the mount as the cache; leave out --endpoint";
        if self.lock.is_some() {
            bail!(without_lock);
        }
        let mount = self.find_mount()?;
        let node =
            node_at(&mount).with_context(|| format!("no running node has mounted {}", mount.display()))?;
        require_awake(&DataDir::new(&node.data))?;
        let lock = lock::inherited(true)?;
        // A program cannot download into the mount if that is its cache already.
        let is_cache =
            refusal::before(CACHE).is_some_and(|cache| outside_view(cache.as_ref()) == node.mount.join(HUB));
        if is_cache
            && is_managed(&node.mount)?
            && let Some(url) = managed::endpoint(&node)?
        {
            return Ok(managed::endpoint_variables(
                lock.map_or_else(|| url.clone(), |lock| locked_url(&url, &lock)),
            ));
        }
        if lock.is_some() {
            bail!(without_lock);
        }
        Ok(endpoint_variables(node.endpoint_url()?))
    }

    fn working_mount(&self) -> Result<PathBuf> {
        let mount = self.find_mount()?;
        // While a node is down, a container may have the empty mount point bound in its place.
        let has_cache = |top: MountEntry| top.kind == mount_point::TYPE || mount.join(HUB).is_dir();
        if !mountinfo::top(&mount)?.is_some_and(has_cache) {
            bail!("nothing is mounted at {}; run `hfcache status` to find out why", mount.display());
        }
        if let Some(node) = node_at(&mount) {
            require_awake(&DataDir::new(&node.data))?;
        }
        Ok(mount)
    }

    fn find_mount(&self) -> Result<PathBuf> {
        if let Some(mount) = &self.mount {
            return absolute(mount);
        }
        if let Some(data) = &self.data {
            return mount_of(data);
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

fn json(changes: Vec<Change>) -> String {
    let map: serde_json::Value = changes.into_iter().collect();
    format!("{map:#}")
}

fn print_lines(lines: &[String]) -> Result<()> {
    if lines.is_empty() { Ok(()) } else { print(lines.join("\n")) }
}

fn is_managed(mount: &Path) -> Result<bool> {
    let managed = PlainCache::new(mount.join(HUB)).managed();
    Ok(managed
        .with_context(|| format!("read {}; `hfcache status` tells why that fails", mount.display()))?
        .is_some())
}

/// The mount point of the node with this data directory. Users may not read its configuration, but they can see
/// running nodes.
fn mount_of(data: &Path) -> Result<PathBuf> {
    let data = absolute(data)?;
    match Config::load(&DataDir::new(&data)) {
        Ok(config) => Ok(config.mount.point),
        Err(error) => {
            Ok(registry::all_running().into_iter().find(|node| node.data == data).ok_or(error)?.mount)
        }
    }
}

/// The running node that has mounted this directory.
fn node_at(mount: &Path) -> Option<RegisteredNode> {
    let nodes = registry::all_running();
    let is_same = |node: &&RegisteredNode| node.mount.canonicalize().ok() == mount.canonicalize().ok();
    nodes.iter().find(|node| node.mount == mount).or_else(|| nodes.iter().find(is_same)).cloned()
}

/// For a shared directory. Xet is disabled because it bypasses the shared files and needs the internet.
/// Cached files do not need it.
fn shared_variables(mount: &Path) -> Vec<Variable> {
    let [hub, datasets, assets] =
        [HUB, DERIVED[0], DERIVED[1]].map(|name| mount.join(name).to_string_lossy().into_owned());
    vec![
        set(CACHE, hub),
        set("HF_DATASETS_CACHE", datasets),
        set("HF_ASSETS_CACHE", assets),
        set("HF_HUB_DISABLE_XET", "1"),
        set("HF_HUB_DISABLE_TELEMETRY", "1"),
        set("HF_HUB_DISABLE_UPDATE_CHECK", "1"),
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

#[cfg(test)]
mod tests {
    use super::*;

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
