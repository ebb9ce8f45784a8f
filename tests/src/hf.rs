//! The real clients of the Hugging Face Hub in pinned versions, those in Python in virtual environments, and
//! a small Hub that they download from.

mod hub;
mod hub_user;
mod tls_front;

pub use hub::{Files, Hub};
pub use hub_user::hub_user;
pub use tls_front::TlsFront;

use crate::{Node, binary, eventually, node, sys, wait};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Creating an environment downloads up to several gigabytes.
const INSTALL: Duration = wait::HANGS_AFTER.saturating_mul(3);

/// The directories of the environments that this process has asked for.
static ENVIRONMENTS: Mutex<BTreeMap<Pins, PathBuf>> = Mutex::new(BTreeMap::new());

pub fn sources() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("hf")
}

/// For `PYTHONPATH`. It only makes programs start faster.
pub(crate) fn quick_start() -> PathBuf {
    sources().join("quick_start")
}

/// A Python environment, pinned by a file in `tests/hf/pins`. Tests in CI only use [`Self::Hub2`], [`Self::Hub0`]
/// and [`Self::Ansible`], because each one has to be installed first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pins {
    /// `huggingface_hub` 2.x.
    Hub2,
    /// `huggingface_hub` 1.x.
    Hub1,
    /// `huggingface_hub` 0.x.
    Hub0,
    /// Versions that write to the cache even if it has everything.
    Hub0_20,
    Hub0_26,
    /// The newest `huggingface_hub`, `transformers` and `datasets`.
    Newest,
    /// `datasets`, `safetensors` and `pillow`.
    Data,
    /// `transformers` and `torch`.
    Torch,
    /// Also `sentence-transformers`, `datasets`, `diffusers`, `peft` and `timm`, with `huggingface_hub` 2.x.
    Libraries2,
    Libraries1,
    Libraries0,
    Vllm,
    /// Besides [`Self::Hub2`].
    Ray,
    /// Besides [`Self::Torch`].
    DeepSpeed,
    Lmdb,
    Polars,
    /// Not a client, but `ansible-core`.
    Ansible,
    Triton,
    /// A mirror of the Hub.
    Olah,
    /// Writes models for llama.cpp.
    Gguf,
    /// JupyterHub and a kernel, besides [`Self::Torch`].
    Jupyter,
}

impl Pins {
    fn file(self) -> &'static str {
        match self {
            Self::Hub2 => "hub2.txt",
            Self::Hub1 => "hub1.txt",
            Self::Hub0 => "hub0.txt",
            Self::Hub0_20 => "hub0_20.txt",
            Self::Hub0_26 => "hub0_26.txt",
            Self::Newest => "newest.txt",
            Self::Data => "data.txt",
            Self::Torch => "torch.txt",
            Self::Libraries2 => "libraries2.txt",
            Self::Libraries1 => "libraries1.txt",
            Self::Libraries0 => "libraries0.txt",
            Self::Vllm => "vllm.txt",
            Self::Ray => "ray.txt",
            Self::DeepSpeed => "deepspeed.txt",
            Self::Lmdb => "lmdb.txt",
            Self::Polars => "polars.txt",
            Self::Ansible => "ansible.txt",
            Self::Triton => "triton.txt",
            Self::Olah => "olah.txt",
            Self::Gguf => "gguf.txt",
            Self::Jupyter => "jupyter.txt",
        }
    }

    /// A program of the environment (`python`, `hf`). The environment is created in the target directory if
    /// there is none for these pins yet.
    pub fn program(self, name: &str) -> PathBuf {
        let mut known = ENVIRONMENTS.lock().unwrap_or_else(PoisonError::into_inner);
        known.entry(self).or_insert_with(|| self.install()).join("bin").join(name)
    }

    fn install(self) -> PathBuf {
        let mut create = Command::new(binary::workspace().join("scripts/venv.sh"));
        create.arg(sources().join("pins").join(self.file())).env("CARGO_TARGET_DIR", binary::target_dirs().0);
        let output = node::run(create, INSTALL);
        let output =
            output.unwrap_or_else(|| panic!("install {}: not finished within {INSTALL:?}", self.file()));
        successful_output(&output).trim_end().into()
    }
}

/// Installs the packages that a folder of `tests/hf` pins for npm, and returns their `node_modules`.
pub fn node_modules(folder: &str) -> PathBuf {
    let dir = binary::target_dirs().0.join("hfcache-tests").join(folder.replace('/', "-"));
    std::fs::create_dir_all(&dir).expect("create a directory");
    let guard = File::create(dir.join("lock")).expect("create a lock");
    guard.lock().expect("wait for another installation");
    for name in ["package.json", "package-lock.json"] {
        std::fs::copy(sources().join(folder).join(name), dir.join(name)).expect("copy the pins");
    }
    let mut install = Command::new("npm");
    // The scripts would download libraries for GPUs.
    install.args(["install", "--ignore-scripts", "--no-audit"]).current_dir(&dir);
    successful_output(&install.output().expect("start npm"));
    dir.join("node_modules")
}

/// Checks that the manual's table of tools has a row that a test has just seen to be true.
pub fn check_tool(row: &str) {
    let page = std::fs::read_to_string(binary::workspace().join("docs/tools.md")).expect("read the manual");
    assert!(page.lines().any(|line| line == row), "docs/tools.md lacks: {row}");
}

/// Prefers the system's Python, because other users can run it, too.
pub fn system_python() -> &'static str {
    let own = "/usr/bin/python3";
    if Path::new(own).exists() { own } else { "python3" }
}

/// A script in `tests/hf` that needs no packages, run by the system's Python.
pub fn plain_script(name: &str) -> Command {
    let mut command = Command::new(system_python());
    command.arg(sources().join(name));
    command
}

/// A script in `tests/hf`, run by an environment's Python in offline mode.
pub fn script(pins: Pins, name: &str) -> Command {
    let mut command = Command::new(pins.program("python"));
    command.arg(sources().join(name)).env("HF_HUB_OFFLINE", "1").env("NO_COLOR", "1").env_remove("HF_TOKEN");
    command
}

/// The Hugging Face Hub, or the mirror in `HF_ENDPOINT`.
pub fn real_hub() -> String {
    std::env::var("HF_ENDPOINT").unwrap_or_else(|_| "https://huggingface.co".into())
}

/// A script in `tests/hf`, run by an ordinary user with nothing but the variables of `hfcache env`. Needs
/// root.
pub fn job(node: &Node, home: &Path, pins: Pins, name: &str, args: &[&str]) -> Command {
    std::os::unix::fs::chown(home, Some(1001), None).expect("give the home to its user");
    let mut command = Command::new("setpriv");
    command.args(["--reuid=1001", "--regid=1001", "--clear-groups", "sh", "-euc"]);
    command
        .arg(r#"eval "$("$0" env --mount "$1")"; shift; exec "$@""#)
        .arg(binary::hfcache())
        .arg(node.mount());
    command.arg(pins.program("python")).arg(sources().join(name)).args(args).current_dir(home);
    command.env_clear().env("HOME", home).env("USER", "alice").env("PATH", "/usr/bin:/bin");
    command.env("PYTHONPATH", quick_start());
    command
}

/// A user of the Hub, with a cache and a home directory for everything else.
#[derive(Clone, Debug)]
pub struct Client {
    pins: Pins,
    endpoint: String,
    cache: PathBuf,
    home: PathBuf,
    offline: bool,
    token: Option<String>,
    prefix: Vec<String>,
    more: Vec<(String, OsString)>,
}

impl Client {
    pub fn new(pins: Pins, hub: &Hub, cache: &Path, home: &Path) -> Self {
        Self::at(pins, &hub.endpoint(), cache, home)
    }

    /// A user of any Hub, by its URL.
    pub fn at(pins: Pins, endpoint: &str, cache: &Path, home: &Path) -> Self {
        Self {
            pins,
            endpoint: endpoint.to_owned(),
            cache: cache.to_owned(),
            home: home.to_owned(),
            offline: false,
            token: None,
            prefix: Vec::new(),
            more: Vec::new(),
        }
    }

    /// This client in offline mode.
    pub fn offline(&self) -> Self {
        Self { offline: true, ..self.clone() }
    }

    pub fn with_token(&self, token: &str) -> Self {
        Self { token: Some(token.into()), ..self.clone() }
    }

    /// This client, started by a command like `setpriv` or `unshare`.
    pub fn run_by(&self, prefix: &[&str]) -> Self {
        Self { prefix: prefix.iter().map(|&p| p.to_owned()).collect(), ..self.clone() }
    }

    pub fn with_env(&self, name: &str, value: impl Into<OsString>) -> Self {
        let mut more = self.more.clone();
        more.push((name.to_owned(), value.into()));
        Self { more, ..self.clone() }
    }

    pub fn cache(&self) -> &Path {
        &self.cache
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = match self.prefix.split_first() {
            Some((first, rest)) => {
                let mut command = Command::new(first);
                command.args(rest).arg(program);
                command
            }
            None => Command::new(program),
        };
        command
            .env("HF_ENDPOINT", &self.endpoint)
            .env("HF_HUB_CACHE", &self.cache)
            .env("HF_HOME", &self.home)
            .env("PYTHONPATH", quick_start())
            .env("HF_HUB_DISABLE_TELEMETRY", "1")
            .env("HF_HUB_DISABLE_PROGRESS_BARS", "1")
            .env("HF_HUB_DISABLE_UPDATE_CHECK", "1")
            .env("HF_HUB_OFFLINE", if self.offline { "1" } else { "0" })
            .env("NO_COLOR", "1")
            .env_remove("HF_TOKEN")
            .stdin(Stdio::null());
        command.envs(self.more.iter().map(|(name, value)| (name, value)));
        if let Some(token) = &self.token {
            command.env("HF_TOKEN", token);
        }
        command
    }

    /// A script in `tests/hf`.
    pub fn script(&self, name: &str, args: &[&str]) -> Command {
        let mut command = self.command(&self.pins.program("python"));
        command.arg(sources().join(name)).args(args);
        command
    }

    /// The `hf` command line.
    pub fn hf(&self, args: &[&str]) -> Command {
        let mut command = self.command(&self.pins.program("hf"));
        command.args(args);
        command
    }

    /// The program in `tests/hf/rust`, which uses the crate `hf-hub` instead of Python.
    pub fn hub_user(&self, args: &[&str]) -> Command {
        let mut command = self.command(hub_user());
        command.args(args);
        command
    }

    /// Runs `fetch.py` and returns its output.
    pub fn fetch(&self, args: &[&str]) -> Value {
        json(self.script("fetch.py", args))
    }

    pub fn start_fetch(&self, args: &[&str]) -> Child {
        start(self.script("fetch.py", args))
    }
}

/// Starts a program and captures its output.
pub fn start(mut command: Command) -> Child {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().expect("start a client")
}

/// Waits for a program to exit.
pub fn end(child: Child) -> Output {
    let pid = child.id();
    let output = wait::try_within(wait::HANGS_AFTER, move || child.wait_with_output());
    let Some(output) = output else {
        let _ = sys::kill(pid, libc::SIGKILL);
        panic!("a client did not finish within {:?}", wait::HANGS_AFTER);
    };
    output.expect("wait for a client")
}

/// The output of a program, which must have succeeded.
pub fn successful_output(output: &Output) -> String {
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "a client failed: {}\n{out}{err}", output.status);
    out.into_owned()
}

/// The output of a program, which must be JSON.
pub fn json_of(child: Child) -> Value {
    let output = successful_output(&end(child));
    serde_json::from_str(&output).unwrap_or_else(|error| panic!("invalid JSON ({error}): {output}"))
}

/// Runs a program that prints JSON.
pub fn json(command: Command) -> Value {
    json_of(start(command))
}

/// Lets programs with `--start FILE` begin at the same time, once all have imported their modules.
pub fn start_together(start: &Path, children: &[Child]) {
    wait_ready(start, children);
    File::create(start).expect("create the start file");
}

pub fn wait_ready(start: &Path, children: &[Child]) {
    eventually("all clients are ready", || {
        children.iter().all(|c| {
            let mut ready = start.as_os_str().to_owned();
            ready.push(format!(".{}", c.id()));
            Path::new(&ready).exists()
        })
    });
}

/// Compares the output of `fetch.py` with the expected files.
#[track_caller]
pub fn check_snapshot(seen: &Value, files: &Files<'_>) {
    for (path, content) in files {
        assert_eq!(seen["files"][path], content.sha256(), "content of {path}");
        let target = seen["links"][path].as_str().unwrap_or_else(|| panic!("{path} is not a link: {seen}"));
        assert!(target.starts_with("../") && target.contains("/blobs/"), "{path} -> {target}");
    }
    assert_eq!(seen["files"].as_object().map(|f| f.len()), Some(files.len()), "no other files");
}
