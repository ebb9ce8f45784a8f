//! Runs Ansible like the administrator of a cluster, on a machine with the unpacked release and SSH access to
//! the hosts.

use crate::debian::Debian;
use crate::hf::Pins;
use crate::lab::Lab;
use crate::machine::Machine;
use crate::netns::{self, Network};
use crate::wait::HANGS_AFTER;
use crate::{binary, node};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Keeps the role from removing a real installation on this machine.
pub const HIDE_INSTALLATION: &str = "for dir in bin share/man share/bash-completion; do
    [ ! -d /usr/local/$dir ] || mount -t tmpfs hidden /usr/local/$dir; done";

/// What a playbook has done on each host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Done {
    pub changed: u32,
    pub failed: u32,
    pub unreachable: u32,
}

#[derive(Debug)]
pub struct Admin {
    namespace: String,
    /// The unpacked release.
    dir: PathBuf,
    home: PathBuf,
}

impl Admin {
    /// `release` is the directory of [`release`].
    pub fn new(lab: &Lab, network: &mut Network, release: &Path, hosts: &[&Machine]) -> Self {
        network.add();
        let namespace = network.namespace(network.len() - 1);
        let key = Debian::get().key;
        let mut config =
            String::from("Host *\n  User root\n  StrictHostKeyChecking no\n  UserKnownHostsFile /dev/null\n");
        let _ = writeln!(config, "  LogLevel ERROR\n  IdentityFile {}", key.display());
        // Connections are reused, and hosts can disappear.
        config.push_str("  ServerAliveInterval 1\n  ServerAliveCountMax 3\n");
        for host in hosts {
            let _ = writeln!(config, "Host {}\n  HostName {}", host.name(), host.address());
        }
        let home = lab.dir("admin");
        fs::write(home.join("ssh"), config).expect("configure ssh");
        Self { namespace, dir: release.to_owned(), home }
    }

    /// Writes the inventory next to the release.
    pub fn inventory(&self, text: &str) {
        fs::write(self.dir.join("hosts"), text).expect("write the inventory");
    }

    /// Runs commands in the directory of the release.
    fn command(&self, script: &str) -> Command {
        let programs = Pins::Ansible.program("ansible-playbook");
        let path =
            format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", programs.parent().expect("a directory").display());
        let mut command = netns::command_in(&self.namespace, Path::new("sh"));
        command.args(["-euc", script]).current_dir(&self.dir).env("PATH", path);
        configure(&mut command, &self.home);
        command.env(
            "ANSIBLE_SSH_ARGS",
            format!("-F {} -o ControlMaster=auto -o ControlPersist=10s", self.home.join("ssh").display()),
        );
        command
    }

    /// Runs a playbook. Returns what it has printed, and the totals of each host.
    pub fn play(&self, script: &str) -> (String, BTreeMap<String, Done>) {
        println!("  # {script}");
        play(self.command(script), script)
    }

    /// Runs a playbook that must succeed. Returns the number of changes on all hosts.
    #[track_caller]
    pub fn must_play(&self, script: &str) -> u32 {
        let (output, done) = self.play(script);
        let fine = done.values().all(|host| host.failed + host.unreachable == 0);
        assert!(fine, "{script}:\n{output}");
        done.values().map(|host| host.changed).sum()
    }
}

/// Runs a playbook of the role on this machine, with these variables, as on a host without the service. A
/// mount namespace hides the directories in which the role installs files; `prepare` is a script that runs in
/// it first. Needs root. Returns what Ansible has printed, and the totals.
pub fn play_here(lab: &Lab, playbook: &str, variables: &Value, prepare: &str) -> (String, Done) {
    let home = lab.dir("admin");
    let systemctl = home.join("systemctl");
    fs::write(&systemctl, "#!/bin/sh\n[ \"$1\" = show ] && echo LoadState=not-found\n")
        .expect("write systemctl");
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).expect("chmod");
    fs::write(home.join("hosts"), "[hfcache]\nhere ansible_connection=local\n").expect("write the inventory");
    let own_etc = binary::workspace().join("tests/machine/own-etc.sh");
    let script = format!(
        "mkdir -p etc; {own_etc:?} \"$PWD/etc\"
         {HIDE_INSTALLATION}
         [ ! -d /etc/systemd ] || mount -t tmpfs hidden /etc/systemd\n{prepare}\nexec \"$@\""
    );
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "--propagation", "private", "sh", "-euc", &script, "sh"]);
    command.arg(Pins::Ansible.program("ansible-playbook"));
    command.arg(binary::workspace().join("deploy/ansible/playbooks").join(playbook));
    command.args(["-i", "hosts", "--limit", "here", "-e", &variables.to_string()]).current_dir(&home);
    command.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", home.display()));
    configure(&mut command, &home);
    let (output, done) = play(command, playbook);
    (output, done["here"])
}

/// Runs a playbook with its options on a machine that has run `own-etc.sh`. Returns the number of changes.
#[track_caller]
pub fn play_on(machine: &Machine, playbook: &str, variables: &Value) -> u32 {
    let program = Pins::Ansible.program("ansible-playbook");
    let playbooks = binary::workspace().join("deploy/ansible/playbooks");
    let mut command = machine.command(&format!(
        "cd; printf '[hfcache]\\nhere ansible_connection=local\\n' >hosts
         {program:?} {playbooks:?}/{playbook} -i hosts --limit here -e '{variables}'"
    ));
    configure(&mut command, Path::new("/var/home/root"));
    let (output, done) = play(command, playbook);
    assert_eq!(done["here"].failed + done["here"].unreachable, 0, "{output}");
    done["here"].changed
}

fn configure(command: &mut Command, home: &Path) {
    command.env("HOME", home).env("ANSIBLE_HOME", home.join("ansible")).env("LC_ALL", "C.UTF-8");
    command.env("ANSIBLE_PIPELINING", "1").env("ANSIBLE_NOCOLOR", "1").env("ANSIBLE_TIMEOUT", "5");
    command.env("ANSIBLE_PYTHON_INTERPRETER", "/usr/bin/python3");
}

fn play(command: Command, what: &str) -> (String, BTreeMap<String, Done>) {
    let output = node::run(command, HANGS_AFTER).unwrap_or_else(|| panic!("{what}: takes too long"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let printed = text(&output.stdout) + &text(&output.stderr);
    let done = recap(&printed);
    assert!(!done.is_empty(), "{what}: {}\n{printed}", output.status);
    (printed, done)
}

/// Parses the lines below `PLAY RECAP`: `node1 : ok=9 changed=2 unreachable=0 failed=0 …`.
fn recap(output: &str) -> BTreeMap<String, Done> {
    let lines = output.lines().skip_while(|line| !line.starts_with("PLAY RECAP")).skip(1);
    let host = |line: &str| {
        let (host, counts) = line.split_once(" : ")?;
        let count = |name: &str| {
            counts
                .split_whitespace()
                .find_map(|word| word.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
        };
        let done =
            Done { changed: count("changed")?, failed: count("failed")?, unreachable: count("unreachable")? };
        Some((host.trim().to_owned(), done))
    };
    lines.filter_map(host).collect()
}

/// Builds all packages from the program under test, and unpacks the archive. Returns the directories of the
/// packages and of the unpacked release.
pub fn release(lab: &Lab) -> (PathBuf, PathBuf) {
    let packages = lab.dir("packages");
    let mut build = Command::new(binary::workspace().join("deploy/packages/build.sh"));
    // Strong compression takes most of the time.
    build.arg(binary::hfcache()).arg(&packages).env("DPKG_DEB_COMPRESSOR_LEVEL", "0");
    let built = node::run(build, HANGS_AFTER).expect("packages are built in time");
    assert!(built.status.success(), "build packages: {}", String::from_utf8_lossy(&built.stderr));
    let archive = find(&packages, ".tar.gz");
    let unpacked = Command::new("tar").arg("-xzf").arg(&archive).arg("-C").arg(lab.root()).status();
    assert!(unpacked.is_ok_and(|status| status.success()), "unpack {}", archive.display());
    let name = archive.file_name().and_then(|name| name.to_str()).expect("a file name");
    let release = lab.root().join(name.trim_end_matches(".tar.gz"));
    (packages, release)
}

/// The only file in a directory whose name ends like this.
#[track_caller]
pub fn find(dir: &Path, end: &str) -> PathBuf {
    let files = fs::read_dir(dir).expect("list a directory").flatten().map(|file| file.path());
    let mut found = files.filter(|path| path.to_string_lossy().ends_with(end));
    found.next().unwrap_or_else(|| panic!("no file {end} in {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recap_is_understood() {
        let output = "TASK [x]\nnode1 : no\n\nPLAY RECAP ***\nnode1   : ok=9    changed=2    unreachable=0    failed=1    skipped=3\n";
        let done = Done { changed: 2, failed: 1, unreachable: 0 };
        assert_eq!(recap(output), BTreeMap::from([("node1".to_owned(), done)]));
    }
}
