//! Debian 12 with systemd and an SSH server, for machines that must be like real ones: see
//! [`crate::Machine::with_debian`]. Needs root, `debootstrap`, `systemd-nspawn` and a Debian mirror.

use crate::{binary, netns, node};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const RELEASE: &str = "bookworm";
/// What bare hosts of a cluster have at least, and rpm to test that package, too.
const PACKAGES: &str = "systemd,systemd-sysv,dbus,openssh-server,python3,iproute2,procps,rpm";
/// Downloading and unpacking takes minutes.
const INSTALL: Duration = Duration::from_secs(900);
/// Time limit for a test, which may have to install Debian first.
pub const TIMEOUT: Duration = Duration::from_secs(1_800);
/// Control groups of machines have this prefix, followed by the test's process ID.
const GROUP_PREFIX: &str = "hfcache-tests-";
/// Where control groups are: with version 2, with both versions, with version 1.
const GROUP_TREES: [&str; 3] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"];

/// Why machines with Debian are unavailable; `None` if they are available.
pub(crate) fn missing() -> Option<String> {
    netns::missing().or_else(|| {
        let program = absent(&["debootstrap", "systemd-nspawn", "ssh", "ssh-keygen"])?;
        Some(format!(
            "machines with Debian need {program} (apt-get install debootstrap systemd-container openssh-client)"
        ))
    })
}

/// The first of these programs that is not installed here.
fn absent<'a>(programs: &[&'a str]) -> Option<&'a str> {
    let dirs = [Path::new("/usr/sbin"), Path::new("/usr/bin")];
    programs.iter().copied().find(|program| !dirs.iter().any(|dir| dir.join(program).exists()))
}

/// The root directory that all machines share, and the SSH key of their administrator. Created once.
#[derive(Clone, Debug)]
pub struct Debian {
    pub root: PathBuf,
    pub key: PathBuf,
}

impl Debian {
    pub fn get() -> Self {
        let key = |root: &Path| root.with_file_name("key");
        let root = install(RELEASE, PACKAGES, |root| {
            let mut set_up = Command::new(binary::workspace().join("tests/machine/set-up-debian.sh"));
            set_up.arg(root).arg(key(root));
            must(set_up, "set up Debian");
        });
        Self { key: key(&root), root }
    }
}

/// The root directory of a release with these packages, which is created once.
pub fn install(release: &str, packages: &str, set_up: impl FnOnce(&Path)) -> PathBuf {
    let base = binary::target_dirs().0.join("hfcache-tests").join(format!("debian-{release}"));
    let root = base.join("root");
    fs::create_dir_all(&base).expect("create a directory for Debian");
    let guard = File::create(base.join("lock")).expect("create the lock of Debian");
    guard.lock().expect("wait for Debian");
    // Created again when the packages change.
    let complete = base.join("complete");
    if fs::read_to_string(&complete).ok().as_deref() != Some(packages) {
        let _ = fs::remove_dir_all(&root);
        let mut install = Command::new("debootstrap");
        install.args(["--variant=minbase", &format!("--include={packages}"), release]).arg(&root);
        must(install, "install Debian");
        set_up(&root);
        fs::write(complete, packages).expect("mark Debian as complete");
    }
    root
}

fn must(command: Command, what: &str) {
    let output =
        node::run(command, INSTALL).unwrap_or_else(|| panic!("{what}: not finished within {INSTALL:?}"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{what}: {}{}", text(&output.stdout), text(&output.stderr));
}

/// Commands for a shell that put it into a control group of its own. Without them, all machines would share
/// the groups of their services.
pub fn enter_group(machine: &str) -> String {
    let group = format!("{GROUP_PREFIX}{}-{machine}", std::process::id());
    let trees = GROUP_TREES.join(" ");
    format!(
        "for tree in {trees}; do if [ -e $tree/cgroup.procs ]; then mkdir -p $tree/{group}; echo 0 >$tree/{group}/cgroup.procs; fi; done"
    )
}

/// Removes the control groups of test processes that no longer exist.
pub fn sweep() {
    for entry in GROUP_TREES.iter().flat_map(fs::read_dir).flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let Some(owner) = name.strip_prefix(GROUP_PREFIX).and_then(|n| n.split('-').next()) else { continue };
        if !Path::new("/proc").join(owner).exists() {
            remove_group(&entry.path());
        }
    }
}

/// Fails for groups that still have processes.
fn remove_group(group: &Path) {
    for entry in fs::read_dir(group).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|t| t.is_dir()) {
            remove_group(&entry.path());
        }
    }
    let _ = fs::remove_dir(group);
}
