//! A real node: its files, its process and its mount.

use crate::lab::Lab;
use crate::wait::HANGS_AFTER;
use crate::{binary, mounts, netns, sys, wait};
use serde_json::Value;
use std::fs::File;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

/// For `config set`.
pub const COPIES_ON_ANY_DISK: &str = "copies.keep_free=0";

#[derive(Debug)]
pub struct Node {
    name: String,
    dir: PathBuf,
    data: PathBuf,
    addr: SocketAddr,
    namespace: Option<String>,
    user: Option<u32>,
    child: Option<Child>,
    /// How often the processes before this one became ready.
    ready_before: usize,
    /// Not the program under test, but an older one.
    older: Option<PathBuf>,
    /// The variable of the environment that asks for it, and its value.
    imitated_kernel: Option<(&'static str, &'static str)>,
    /// Processes that will start the daemon.
    prepared: Vec<Child>,
}

impl Node {
    /// A node that has not been created yet. Without `data`, its data goes to its own directory.
    pub fn new(
        lab: &Lab,
        name: &str,
        addr: SocketAddr,
        namespace: Option<String>,
        data: Option<PathBuf>,
    ) -> Self {
        let dir = lab.dir(name);
        let data = data.unwrap_or_else(|| dir.join("data"));
        std::fs::create_dir_all(dir.join("mnt")).expect("create the mount point");
        Self {
            name: name.into(),
            dir,
            data,
            addr,
            namespace,
            user: None,
            child: None,
            ready_before: 0,
            older: None,
            imitated_kernel: None,
            prepared: Vec::new(),
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Its network namespace, unless it runs in that of the test.
    pub fn namespace(&self) -> Option<&str> {
        self.namespace.as_deref()
    }

    /// Whether an older program is installed instead of the one under test.
    pub fn has_older_program(&self) -> bool {
        self.older.is_some()
    }

    pub fn is_light(&self) -> bool {
        std::fs::read_to_string(self.data.join("hfcache.toml"))
            .is_ok_and(|config| config.contains("light = true"))
    }

    pub fn mount(&self) -> PathBuf {
        self.dir.join("mnt")
    }

    /// A path in its mount.
    pub fn path(&self, relative: &str) -> PathBuf {
        self.mount().join(relative)
    }

    /// The address for `--listen`.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Gives the stopped node another address.
    pub fn move_to(&mut self, addr: SocketAddr) {
        self.addr = addr;
        self.set(&format!("listen={addr}"));
    }

    /// Changes a setting, given as `KEY=VALUE`, for the next start.
    pub fn set(&self, setting: &str) {
        self.call_ok(&["config", "set", setting, "--data", &self.data_arg()]);
    }

    /// Changes existing lines of `hfcache.toml`, as `(KEY, VALUE)` in TOML, for the next start.
    pub fn edit_config(&self, settings: &[(&str, &str)]) {
        let config = self.data.join("hfcache.toml");
        let text = std::fs::read_to_string(&config).expect("read the configuration");
        let changed = text.lines().map(|line| {
            let set = settings.iter().find(|(key, _)| line.starts_with(&format!("{key} = ")));
            set.map_or_else(|| format!("{line}\n"), |(key, value)| format!("{key} = {value}\n"))
        });
        std::fs::write(&config, changed.collect::<String>()).expect("write the configuration");
    }

    /// Lets the wall clock of the running daemon be so far ahead. No other program is affected.
    pub fn shift_clock(&self, seconds: i64) {
        crate::wall_clock::shift(self.pid().expect("the node is running"), seconds);
    }

    /// The address of its Hub endpoint. On loopback, each node has its own.
    pub fn hub(&self) -> SocketAddr {
        let own = Some(self.addr.ip()).filter(IpAddr::is_loopback);
        SocketAddr::new(own.unwrap_or(Ipv4Addr::LOCALHOST.into()), 8_610)
    }

    /// The `HF_ENDPOINT` of a job. At any other address, the endpoint lets root change nothing.
    pub fn endpoint(&self) -> String {
        self.json(&["env"])["HF_ENDPOINT"].as_str().expect("an address").to_owned()
    }

    /// What [`Node::endpoint`] puts before the path of each request.
    pub fn endpoint_prefix(&self) -> String {
        self.endpoint().split_once(&self.hub().to_string()).expect("its own address").1.to_owned()
    }

    pub fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    pub fn log_text(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log()).unwrap_or_default()).into_owned()
    }

    /// From now on the node belongs to, and runs as, another user. Needs root.
    pub fn run_as(&mut self, user: u32) {
        for path in [self.dir.clone(), self.mount()] {
            std::os::unix::fs::chown(path, Some(user), Some(user)).expect("give a directory to a user");
        }
        self.user = Some(user);
    }

    /// A program that runs in the same namespace, or as the same user, as this node.
    pub fn program(&self, program: &Path) -> Command {
        let mut command = match (&self.namespace, self.user) {
            (Some(name), _) => netns::command_in(name, program),
            (None, Some(user)) => {
                let mut command = Command::new("setpriv");
                command.arg(format!("--reuid={user}")).arg(format!("--regid={user}")).arg("--clear-groups");
                command.arg(program);
                command
            }
            (None, None) => Command::new(program),
        };
        command.envs(self.imitated_kernel);
        command
    }

    /// Mounts again, without the features that Linux 5.10 lacks.
    pub fn run_as_on_linux_5_10(&mut self) {
        self.imitate_kernel("HFCACHE_AS_ON_LINUX_5_10", "1");
    }

    /// Mounts again, with the features of this version of RHEL.
    pub fn run_as_on_rhel(&mut self, version: &'static str) {
        self.imitate_kernel("HFCACHE_AS_ON_RHEL", version);
    }

    fn imitate_kernel(&mut self, variable: &'static str, value: &'static str) {
        self.stop();
        self.imitated_kernel = Some((variable, value));
        self.start();
    }

    fn hfcache(&self) -> &Path {
        self.older.as_deref().unwrap_or_else(|| binary::hfcache())
    }

    /// Installs an older program on this node, or with `None` the one under test. A running daemon continues.
    pub fn install(&mut self, older: Option<PathBuf>) {
        self.older = older;
    }

    /// Installs a program as [`Node::install`] does, and lets it take over from the running one.
    pub fn switch_to(&mut self, older: Option<PathBuf>) {
        self.install(older);
        self.make_way();
        self.start();
    }

    /// Whether the installed program has settings for local copies.
    fn knows_copies(&self) -> bool {
        let shown = || self.call(&["config", "show", "--data", &self.data_arg()]).stdout;
        self.older.is_none() || String::from_utf8_lossy(&shown()).contains("[copies]")
    }

    /// Like [`Node::program`], for `hfcache`.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = self.program(self.hfcache());
        command.args(args).stdin(Stdio::null()).current_dir(&self.dir);
        if args.starts_with(&["bundle", "create"]) {
            // Otherwise, the command would ask the real Hub who may read its repositories.
            command.env("HF_HUB_OFFLINE", "1");
        }
        command
    }

    /// Runs an `hfcache` command.
    pub fn call(&self, args: &[&str]) -> Output {
        let command = self.command(args);
        let what = format!("hfcache {}", args.join(" "));
        run(command, HANGS_AFTER)
            .unwrap_or_else(|| panic!("{}: {what}: not finished within {HANGS_AFTER:?}", self.name))
    }

    /// Runs an `hfcache` command that must succeed. Returns its output without the last newline.
    pub fn call_ok(&self, args: &[&str]) -> String {
        let output = self.call(args);
        assert!(
            output.status.success(),
            "{}: hfcache {}: {}\n{}{}",
            self.name,
            args.join(" "),
            output.status,
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).expect("the program prints UTF-8").trim_end().to_owned()
    }

    /// Runs an `hfcache` command with this node's `--data`. Returns exit status, stdout and stderr.
    pub fn tell(&self, args: &[&str]) -> (Option<i32>, String, String) {
        let data = self.data_arg();
        let output = self.call(&[args, &["--data", &data]].concat());
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    }

    /// Like [`Node::tell`], for a command that must succeed and print JSON.
    #[track_caller]
    pub fn json(&self, args: &[&str]) -> Value {
        let (code, out, err) = self.tell(&[args, &["--json"]].concat());
        assert_eq!(code, Some(0), "{}: hfcache {args:?}: {err}", self.name);
        serde_json::from_str(&out).expect("the output is JSON")
    }

    /// Creates a cluster with this node, without starting it.
    pub fn init(&self, extra: &[&str]) {
        let listen = self.addr.to_string();
        let hub = self.hub().to_string();
        let data = self.data_arg();
        let mount = self.mount();
        let mount = mount.to_str().expect("a UTF-8 path");
        let mut args =
            vec!["node", "init", "--data", &data, "--mount", mount, "--listen", &listen, "--no-run"];
        args.extend(["--http", &hub]);
        args.extend(extra);
        self.call_ok(&args);
        self.allow_copies();
    }

    /// Copies leave a tenth of a disk free, and the disk of the tests may have less than that.
    fn allow_copies(&self) {
        if self.data.starts_with(&self.dir) && self.knows_copies() {
            self.call_ok(&["config", "set", COPIES_ON_ANY_DISK, "--data", &self.data_arg()]);
        }
    }

    /// Joins a cluster without starting the node.
    pub fn join(&self, token: &str, extra: &[&str]) -> Output {
        let listen = self.addr.to_string();
        let hub = self.hub().to_string();
        let data = self.data_arg();
        let mount = self.mount();
        let mount = mount.to_str().expect("a UTF-8 path");
        let mut args =
            vec!["node", "join", token, "--data", &data, "--mount", mount, "--listen", &listen, "--no-run"];
        args.extend(["--http", &hub]);
        args.extend(extra);
        let joined = self.call(&args);
        if joined.status.success() {
            self.allow_copies();
        }
        joined
    }

    /// Joins a cluster, continues as the node in the same process, and waits until it is ready. `with` can
    /// pass the token other than as an argument.
    pub fn join_and_run(&mut self, token: &[&str], with: impl FnOnce(&mut Command)) {
        let data = self.data_arg();
        let mount = self.mount();
        let listen = self.addr.to_string();
        let mount = mount.to_str().expect("a UTF-8 path");
        let join =
            [&["node", "join"], token, &["--data", &data, "--mount", mount, "--listen", &listen]].concat();
        let mut command = self.command(&join);
        with(&mut command);
        self.launch(command);
        self.wait_up();
    }

    /// Creates a join token.
    pub fn token(&self, extra: &[&str]) -> String {
        let data = self.data_arg();
        let mut args = vec!["token", "create", "--data", &data];
        args.extend(extra);
        self.call_ok(&args)
    }

    /// The value for `--data`.
    pub fn data_arg(&self) -> String {
        self.data.to_str().expect("a UTF-8 path").to_owned()
    }

    /// Starts the daemon without waiting for it.
    pub fn spawn(&mut self) {
        if let Some(mut prepared) = self.prepared.pop() {
            self.ready_before = self.times_ready();
            prepared.stdin.take().expect("a pipe").write_all(b"go\n").expect("start hfcache");
            self.child = Some(prepared);
            return;
        }
        self.launch(self.command(&["node", "run", "--data", &self.data_arg()]));
    }

    /// Prepares processes for the next starts. This process cannot start the daemon while it has files open
    /// in a mount that nobody serves: its child closes them first, and waits for an answer.
    pub fn prepare_starts(&mut self, count: usize) {
        for _ in 0..count {
            let mut command = self.program(Path::new("sh"));
            command.args(["-c", "read -r _ && exec \"$0\" \"$@\" </dev/null"]).arg(self.hfcache());
            command.args(["node", "run", "--data", &self.data_arg()]).current_dir(&self.dir);
            let log =
                File::options().create(true).append(true).open(self.log()).expect("open the log of a node");
            command.stdin(Stdio::piped()).stdout(log.try_clone().expect("share the log")).stderr(log);
            self.prepared.push(command.spawn().expect("prepare a start"));
        }
    }

    fn launch(&mut self, mut command: Command) {
        assert!(self.pid().is_none(), "{} is already running", self.name);
        self.ready_before = self.times_ready();
        let log = File::options().create(true).append(true).open(self.log()).expect("open the log of a node");
        command.stdout(log.try_clone().expect("share the log")).stderr(log);
        self.child = Some(command.spawn().expect("start hfcache"));
    }

    fn times_ready(&self) -> usize {
        self.log_text().matches(": ready mount=").count()
    }

    /// Whether the process that was started last has mounted, and has then started its endpoint.
    pub fn is_ready(&self) -> bool {
        self.times_ready() > self.ready_before
    }

    /// Starts the daemon and waits until it is ready.
    pub fn start(&mut self) {
        self.spawn();
        self.wait_up();
    }

    /// Waits until its mount responds and its endpoint listens, which it does later.
    pub fn wait_up(&mut self) {
        let start = Instant::now();
        loop {
            let ended = self.child.as_mut().and_then(|c| c.try_wait().expect("check the process"));
            assert!(ended.is_none(), "{} exited while starting: {ended:?}\n{}", self.name, tail(&self.log()));
            if self.is_ready() && mounts::is_fuse(&self.mount()) {
                // Not even root may look into another user's mount.
                let mut look = self.program(Path::new("ls"));
                look.arg(self.mount());
                let seen = run(look, HANGS_AFTER).is_some_and(|o| o.status.success());
                // An earlier run's dead mount may have vanished just before `ls`, which then saw the
                // directory below.
                if seen && mounts::is_fuse(&self.mount()) {
                    return;
                }
            }
            assert!(
                start.elapsed() < HANGS_AFTER,
                "{} is not up after {HANGS_AFTER:?}\n{}",
                self.name,
                tail(&self.log())
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// The daemon's PID, if it is running.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    fn signal(&self, signal: i32) {
        let pid = self.pid().expect("the node is running");
        sys::kill(pid, signal).expect("signal a node");
    }

    /// Sends SIGKILL and waits for the exit, but not forever: the process may be stuck in the kernel.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let start = Instant::now();
            while matches!(child.try_wait(), Ok(None)) {
                if start.elapsed() > HANGS_AFTER {
                    eprintln!("{} (process {}) can't be killed", self.name, child.id());
                    return;
                }
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }

    /// Kills the node and deletes its data. Nothing is left on this machine that could continue with the
    /// mount.
    pub fn lose(&mut self) {
        self.kill();
        std::fs::remove_dir_all(&self.data).expect("delete the data");
        wait::eventually("the mount is gone", || mounts::at(&self.mount()).is_none());
    }

    /// The value of a metric. 0 if it has none yet.
    pub fn metric(&self, name: &str) -> f64 {
        let (_, all, _) = self.tell(&["status", "--metrics"]);
        assert!(all.contains("hfcache_"), "no metrics: {all}");
        all.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap_or_default()
    }

    /// Reads a file in the mount. Returns the local file with the copy that this leaves, and where the copy
    /// begins in it.
    pub fn copy_of(&self, path: &Path) -> (File, u64) {
        let content = std::fs::read(path).expect("read a file");
        wait::until("the copy is written", || {
            let copies = std::fs::read_dir(self.data.join("hot")).expect("list the local copies");
            let found = copies.flatten().find_map(|copy| {
                let all = std::fs::read(copy.path()).ok()?;
                let start = match copy.path().extension() {
                    Some(kind) if kind == "pack" => {
                        all.windows(content.len()).rposition(|part| part == content)?
                    }
                    _ => (all == content).then_some(0)?,
                };
                Some((File::options().read(true).write(true).open(copy.path()).ok()?, start as u64))
            });
            found.ok_or_else(|| format!("no copy of {}", path.display()))
        })
    }

    /// The process that keeps the mount for the next one.
    pub fn guard(&self) -> u32 {
        let guard = format!("guard --point {}", self.mount().display());
        let found = Command::new("pgrep").args(["-f", &guard]).output().expect("run pgrep").stdout;
        let found = String::from_utf8_lossy(&found);
        found.trim().parse().unwrap_or_else(|_| panic!("{} should have one guard: {found:?}", self.name))
    }

    pub fn kill_guard(&self) {
        sys::kill(self.guard(), libc::SIGKILL).expect("kill the guard");
    }

    /// Sends SIGKILL without waiting.
    pub fn kill_at_once(&self) {
        self.signal(libc::SIGKILL);
    }

    /// Sends SIGSTOP: the node is alive but does not respond.
    pub fn pause(&self) {
        self.signal(libc::SIGSTOP);
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.signal(libc::SIGCONT);
    }

    /// Sends SIGTERM without waiting.
    pub fn ask_to_stop(&self) {
        self.signal(libc::SIGTERM);
    }

    /// Waits for the daemon to exit.
    pub fn wait_end(&mut self) -> ExitStatus {
        let mut child = self.child.take().expect("the node is running");
        let start = Instant::now();
        loop {
            if let Some(status) = child.try_wait().expect("check the process") {
                return status;
            }
            if start.elapsed() > HANGS_AFTER {
                let _ = child.kill();
                let _ = child.wait();
                panic!("{} did not exit within {HANGS_AFTER:?}\n{}", self.name, tail(&self.log()));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Sends SIGUSR1 and waits for the exit: the next process continues with the mount.
    pub fn make_way(&mut self) {
        self.signal(libc::SIGUSR1);
        let status = self.wait_end();
        assert!(status.success(), "{} exited with {status}\n{}", self.name, tail(&self.log()));
    }

    /// Sends SIGTERM and waits for a clean exit, with status 0 and without a mount left behind.
    pub fn stop(&mut self) {
        self.ask_to_stop();
        let status = self.wait_end();
        assert!(status.success(), "{} exited with {status}\n{}", self.name, tail(&self.log()));
        assert!(mounts::at(&self.mount()).is_none(), "{} left its mount behind", self.name);
    }

    /// The output and exit status of `status --json`; `None` if there is no valid output.
    pub fn status(&self) -> Option<(Value, i32)> {
        let output = run(self.command(&["status", "--data", &self.data_arg(), "--json"]), HANGS_AFTER)?;
        let status = serde_json::from_slice(&output.stdout).ok()?;
        Some((status, output.status.code()?))
    }

    /// Peak resident memory of the daemon, in bytes.
    pub fn peak_rss(&self) -> u64 {
        let text = self.proc("status");
        let line = text.lines().find_map(|l| l.strip_prefix("VmHWM:")).unwrap_or("0 kB");
        line.trim().trim_end_matches("kB").trim().parse::<u64>().unwrap_or(0) * 1024
    }

    /// CPU time the daemon has used.
    pub fn cpu_seconds(&self) -> f64 {
        let text = self.proc("stat");
        let fields: Vec<&str> = text.rsplit(')').next().unwrap_or("").split_whitespace().collect();
        let ticks = |i: usize| fields.get(i).and_then(|f| f.parse::<f64>().ok()).unwrap_or(0.0);
        (ticks(11) + ticks(12)) / sys::ticks_per_second()
    }

    /// A file in `/proc/PID` of the daemon; empty if it is not running.
    pub fn proc(&self, file: &str) -> String {
        let pid = self.pid().unwrap_or(0);
        let bytes = std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs a command. If it takes longer than `limit`, kills it and returns `None`.
pub fn run(mut command: Command, limit: Duration) -> Option<Output> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().expect("start a process");
    let pid = child.id();
    let output = wait::try_within(limit, move || child.wait_with_output().expect("wait for a process"));
    if output.is_none() {
        let _ = sys::kill(pid, libc::SIGKILL);
    }
    output
}

/// The last lines of a file.
pub fn tail(path: &Path) -> String {
    const LINES: usize = 40;
    let text = String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
    let lines: Vec<&str> = text.lines().collect();
    let from = lines.len().saturating_sub(LINES);
    format!("--- last lines of {}\n{}\n", path.display(), lines[from..].join("\n"))
}

/// Prints the ends of all node logs below a failed test's directory, and copies the full logs to
/// `target/hfcache-tests/failed/NAME`.
pub fn print_logs(name: &str, root: &Path) {
    let kept = binary::target_dirs().0.join("hfcache-tests/failed").join(name);
    let _ = std::fs::create_dir_all(&kept);
    for entry in std::fs::read_dir(root).into_iter().flatten().flatten() {
        let log = entry.path().join("log");
        if log.is_file() {
            eprintln!("{}", tail(&log));
            let _ = std::fs::copy(&log, kept.join(entry.file_name()).with_extension("log"));
        }
    }
    eprintln!("the full logs are in {}", kept.display());
}
