//! Simulated machines, each with its own name, network address, disk, `/var/lib/hfcache` and `/hf`, so that
//! commands can be run exactly as documented. They are made of namespaces, which needs root. Most have the
//! host's programs; some have their own Debian with systemd and an SSH server.

use crate::debian::{self, Debian};
use crate::lab::Lab;
use crate::netns::{self, Network};
use crate::wait::HANGS_AFTER;
use crate::{binary, mounts, node, sys, wait};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

/// Dropping it is like a power cut.
#[derive(Debug)]
pub struct Machine {
    name: String,
    dir: PathBuf,
    address: IpAddr,
    namespace: String,
    /// `None` for the host's programs.
    system: Option<Debian>,
    /// The process that runs the machine, and the PID of the first process inside.
    power: Option<(Child, u32)>,
}

impl Machine {
    /// Starts a machine with its own network connection.
    pub fn new(lab: &Lab, network: &mut Network, name: &str) -> Self {
        Self::with_system(lab, network, name, None)
    }

    /// A bare host with Debian, systemd and an SSH server. Check [`debian::missing`] first.
    pub fn with_debian(lab: &Lab, network: &mut Network, name: &str) -> Self {
        Self::with_system(lab, network, name, Some(Debian::get()))
    }

    fn with_system(lab: &Lab, network: &mut Network, name: &str, system: Option<Debian>) -> Self {
        let address = network.add();
        let namespace = network.namespace(network.len() - 1);
        let mut machine =
            Self { name: name.into(), dir: lab.dir(name), address, namespace, system, power: None };
        machine.power_on();
        machine
    }

    /// Also its host name.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Its network namespace.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The machine's `/var`, as a path on the host.
    pub fn var(&self) -> PathBuf {
        self.dir.join("var")
    }

    /// A path on this machine, for use by this process.
    pub fn path(&self, path: &str) -> PathBuf {
        let (_, init) = self.power.as_ref().expect("the machine is running");
        PathBuf::from(format!("/proc/{init}/root{path}"))
    }

    /// Boots the machine. With the host's programs, nothing is running on it yet.
    pub fn power_on(&mut self) {
        assert!(self.power.is_none(), "{} is already running", self.name);
        let up = self.var().join("up");
        let _ = std::fs::remove_file(&up);
        let mut command = match &self.system {
            None => self.boot(),
            Some(debian) => self.boot_debian(&debian.root),
        };
        let log = std::fs::File::create(self.dir.join("log")).expect("create the log of a machine");
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("share the log")).stderr(log);
        let mut child = command.spawn().expect("start a machine");
        let init = wait::until(&format!("{} is up", self.name), || {
            if let Some(end) = child.try_wait().expect("check the machine") {
                panic!("{} exited with {end}\n{}", self.name, node::tail(&self.dir.join("log")));
            }
            let first = first_child(child.id());
            match self.system {
                None => first.filter(|_| up.exists()),
                // The first process is systemd-nspawn.
                Some(_) => first.and_then(first_child).filter(|pid| name_of(*pid) == "systemd"),
            }
            .ok_or_else(|| "still booting".into())
        });
        self.power = Some((child, init));
        if self.system.is_some() {
            wait::until(&format!("{} has booted", self.name), || {
                let state = self.sh("systemctl is-system-running || true").stdout;
                let state = String::from_utf8_lossy(&state).trim().to_owned();
                if ["running", "degraded"].contains(&state.as_str()) { Ok(()) } else { Err(state) }
            });
        }
    }

    /// A command in namespaces of its own, which ends with everything that it has started.
    fn in_namespaces(&self, more: &[&str]) -> Command {
        let mut command = netns::command_in(&self.namespace, Path::new("unshare"));
        command.args(["--mount", "--propagation", "private", "--pid", "--fork", "--kill-child"]).args(more);
        command
    }

    fn boot(&self) -> Command {
        let mut command = self.in_namespaces(&["--uts"]);
        command.arg(script("boot.sh")).arg(&self.dir).arg(&self.name);
        command.arg(binary::hfcache()).arg(script("systemctl"));
        command
    }

    fn boot_debian(&self, base: &Path) -> Command {
        let disk = self.dir.join("disk");
        if mounts::at(&disk).is_none() {
            std::fs::create_dir_all(&disk).expect("create a directory for a disk");
            // In memory: files there can be immutable, but the disk can always be removed.
            let mounted =
                Command::new("mount").args(["-t", "tmpfs", "-o", "mode=755", "disk"]).arg(&disk).status();
            assert!(mounted.is_ok_and(|status| status.success()), "mount the disk of {}", self.name);
        }
        let mut command = self.in_namespaces(&["--mount-proc", "sh", "-euc"]);
        command.arg(format!("{}; exec \"$@\"", debian::enter_group(&self.name))).arg("boot");
        command.arg(script("boot-debian.sh")).arg(base).arg(disk).arg(&self.name);
        command.arg(Path::new("/run/netns").join(&self.namespace));
        command
    }

    /// Kills everything on it at once.
    pub fn power_off(&mut self) {
        if let Some((mut child, init)) = self.power.take() {
            let _ = sys::kill(init, libc::SIGKILL);
            let _ = child.wait();
        }
    }

    /// A script to run on this machine as root.
    pub fn command(&self, script: &str) -> Command {
        let (_, init) = self.power.as_ref().expect("the machine is running");
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--target={init}"))
            .args(["--mount", "--uts", "--ipc", "--net", "--pid", "--root", "--wd"]);
        command
            .args(["sh", "-euc", script])
            .env("PATH", "/programs:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        command.env_remove("HFCACHE_LOG").stdin(Stdio::null());
        command
    }

    /// Runs a script and waits for it.
    #[track_caller]
    pub fn sh(&self, script: &str) -> Output {
        let output = node::run(self.command(script), HANGS_AFTER);
        output.unwrap_or_else(|| panic!("{}: not finished within {HANGS_AFTER:?}: {script}", self.name))
    }

    /// Runs a script that must succeed. Returns its output without the last newline.
    #[track_caller]
    pub fn ok(&self, script: &str) -> String {
        let output = self.sh(script);
        let out = String::from_utf8_lossy(&output.stdout);
        let err = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success(),
            "{}: {script}: {}\n{out}{err}\n{}",
            self.name,
            output.status,
            self.log()
        );
        out.trim_end().to_owned()
    }

    /// Runs a script that must fail. Returns its output.
    #[track_caller]
    pub fn fails(&self, script: &str) -> String {
        let output = self.sh(script);
        let out = String::from_utf8_lossy(&output.stdout);
        let err = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{}: {script} succeeded: {out}{err}", self.name);
        format!("{out}{err}")
    }

    /// The last lines of its node's log.
    pub fn log(&self) -> String {
        if self.system.is_none() || self.power.is_none() {
            return node::tail(&self.var().join("log/hfcache.log"));
        }
        let journal = self.sh("journalctl --unit=hfcache --lines=40 --no-pager --output=cat").stdout;
        format!("--- journal of {}\n{}", self.name, String::from_utf8_lossy(&journal))
    }

    /// Stops the machine and deletes its disk. With Debian, `/data` remains.
    pub fn destroy(&mut self) {
        self.power_off();
        let disk = match self.system {
            None => self.var(),
            Some(_) => self.dir.join("disk/changes"),
        };
        // The mount point is immutable.
        let mut destroy = Command::new("sh");
        destroy.args(["-euc", r#"chattr -R -f -i "$1" || true; rm -r "$1""#, "destroy"]).arg(disk);
        assert!(destroy.status().is_ok_and(|status| status.success()), "destroy the disk of {}", self.name);
    }
}

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("machine").join(name)
}

fn first_child(pid: u32) -> Option<u32> {
    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?;
    children.split_whitespace().next()?.parse().ok()
}

fn name_of(pid: u32) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default().trim().to_owned()
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
        self.power_off();
    }
}
