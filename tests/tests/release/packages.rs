//! Installs, upgrades and removes each package with the commands of docs/packages.md.

use hfcache_tests::ansible::{find, release};
use hfcache_tests::binary::workspace;
use hfcache_tests::netns::Network;
use hfcache_tests::{Lab, Machine, Page, debian, eventually, node, require, wait};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// How a package is installed and removed.
struct Kind {
    end: &'static str,
    install: &'static str,
    uninstall: &'static str,
}

const DEB: Kind = Kind { end: ".deb", install: "dpkg --install", uninstall: "dpkg --purge" };
const RPM: Kind = Kind { end: ".rpm", install: "rpm --upgrade", uninstall: "rpm --erase" };
const ARCHIVE: Kind = Kind { end: ".tar.gz", install: "tar -xzf", uninstall: "install.sh --uninstall" };

/// Everything of hfcache on a host, except for the packages themselves.
const FILES: &str = "find / -xdev -path /packages -prune -o -name '*hfcache*' -print | sort";

struct World {
    page: Page,
    packages: PathBuf,
}

impl World {
    fn host(&self, lab: &Lab, network: &mut Network, name: &str, kind: &Kind) -> Machine {
        let host = Machine::with_debian(lab, network, name);
        host.ok("mkdir /packages");
        for file in [find(&self.packages, kind.end), self.packages.join("SHA256SUMS")] {
            let name = file.file_name().expect("a file has a name").to_string_lossy().into_owned();
            std::fs::copy(&file, host.path(&format!("/packages/{name}"))).expect("copy a package");
        }
        self.run(&host, "sha256sum --check");
        host
    }

    fn run(&self, host: &Machine, words: &str) {
        // The hosts have Debian, so rpm does not know of /bin/sh and asks to replace the same version.
        let command = self.page.command(words);
        let command = command.replace("rpm --upgrade", "rpm --upgrade --nodeps --replacepkgs");
        host.ok(&format!("cd /packages; {command}"));
    }
}

/// Installs a package, runs a node, upgrades it and removes it.
fn whole_life(world: &World, host: &Machine, kind: &Kind) {
    let before = host.ok(FILES);
    world.run(host, kind.install);
    host.ok("hfcache --version; systemctl cat hfcache hfcache-join");
    world.run(host, "hfcache node init");
    host.ok("echo data >/hf/hub/file; hfcache config check");
    // The running node keeps its program, and says that it is old.
    let pid = host.ok("systemctl show hfcache -P MainPID");
    world.run(host, kind.install);
    assert_eq!(host.ok("cat /hf/hub/file; systemctl show hfcache -P MainPID"), format!("data\n{pid}"));
    assert!(host.fails("hfcache config check").contains("program"));
    world.run(host, "hfcache config check ||");
    assert_ne!(host.ok("systemctl show hfcache -P MainPID"), pid);
    assert_eq!(host.ok("cat /hf/hub/file"), "data");
    // Like systemd before 244.
    host.ok("mkdir /run/systemd/system/hfcache.service.d; cd /run/systemd/system/hfcache.service.d; \
             printf '[Service]\\nRestartKillSignal=SIGTERM\\n' >old.conf; systemctl daemon-reload");
    assert_eq!(
        host.ok("{ systemctl restart hfcache </dev/null; cat; } </hf/hub/file"),
        "data",
        "a file stays open"
    );
    host.ok("cd /; hfcache demo </dev/null");
    world.run(host, kind.uninstall);
    let data = "/var/lib/hfcache\n/var/lib/hfcache/hfcache.toml";
    assert_eq!(host.ok(FILES), [before.as_str(), data].join("\n").trim(), "only data is left");
    host.ok("! pgrep hfcache; ! grep ' /hf ' /proc/mounts");
    world.run(host, "chattr -i /hf");
}

#[test]
#[ignore = "release platforms: boots hosts with their own Debian"]
fn packages_leave_only_data() {
    require!(Debian);
    let lab = Lab::with_timeout("packages", debian::TIMEOUT);
    let mut network = Network::new("p");
    let world = World { packages: release(&lab).0, page: Page::read("docs/packages.md") };
    for (name, kind) in [("deb", &DEB), ("rpm", &RPM), ("archive", &ARCHIVE)] {
        whole_life(&world, &world.host(&lab, &mut network, name, kind), kind);
    }
}

/// Like a host that boots from an image: the package is there, and everything else on the disk is lost.
fn boot_again(world: &World, host: &mut Machine) {
    host.destroy();
    host.power_on();
    host.ok("mkdir /packages");
    let package = find(&world.packages, DEB.end);
    std::fs::copy(package, host.path("/packages/hfcache_.deb")).expect("copy a package");
    world.run(host, DEB.install);
}

#[test]
#[ignore = "release platforms: boots hosts with their own Debian"]
fn hosts_can_boot_from_an_image() {
    require!(Debian);
    let lab = Lab::with_timeout("image", debian::TIMEOUT);
    let mut network = Network::new("i");
    let world = World { packages: release(&lab).0, page: Page::read("docs/packages.md") };

    // This host keeps its data disk.
    let mut first = world.host(&lab, &mut network, "first", &DEB);
    let mount = "mkdir -p /var/lib/hfcache; mount --bind /data /var/lib/hfcache";
    first.ok(mount);
    world.run(&first, DEB.install);
    world.run(&first, "hfcache node init");
    first.ok("echo data >/hf/hub/file");
    boot_again(&world, &mut first);
    first.ok(mount);
    first.ok("systemctl enable --now hfcache");
    assert_eq!(first.ok("cat /hf/hub/file"), "data");

    // This one has no disk, and joins again at each boot.
    let token = first.ok(&Page::read("docs/ansible.md").command("--ttl 365d"));
    let mut second = world.host(&lab, &mut network, "second", &DEB);
    for _ in 0..3 {
        boot_again(&world, &mut second);
        second.ok(&format!("mkdir /etc/hfcache; (umask 077; echo {token} >/etc/hfcache/token)"));
        second.ok("systemctl enable --now hfcache hfcache-join");
        second.ok("until grep -q ' /hf fuse' /proc/mounts; do sleep 0.1; done");
        assert_eq!(second.ok("cat /hf/hub/file"), "data");
    }
    wait::until("it counts once, as a light member", || {
        let status: Value = serde_json::from_str(&first.ok("hfcache status --json")).expect("JSON");
        let is_so = status["nodes"][1].is_null() && status["light_members"]["running"] == 1;
        is_so.then_some(()).ok_or_else(|| status.to_string())
    });
}

/// systemd restarts a node that hangs, but not one that only has no quorum.
#[test]
#[ignore = "release platforms: boots hosts with their own Debian"]
fn systemd_watches_nodes() {
    require!(Debian);
    let lab = Lab::with_timeout("watchdog", debian::TIMEOUT);
    let mut network = Network::new("w");
    let world = World { packages: release(&lab).0, page: Page::read("docs/packages.md") };
    let [first, second] = ["first", "second"].map(|name| world.host(&lab, &mut network, name, &DEB));
    for host in [&first, &second] {
        world.run(host, DEB.install);
        host.ok("mkdir -p /run/systemd/system/hfcache.service.d");
        host.ok("printf '[Service]\\nWatchdogSec=8s\\n' >/run/systemd/system/hfcache.service.d/test.conf");
        host.ok("systemctl daemon-reload");
    }
    world.run(&first, "hfcache node init");
    let token = first.ok("hfcache token create");
    second.ok(&format!(
        "echo {token} | hfcache node join - --data /var/lib/hfcache --mount /hf --no-run; systemctl start hfcache"
    ));
    let shows = |words: &str| {
        wait::until(&format!("systemd shows {words:?}"), || {
            let status = second.ok("systemctl show hfcache -P StatusText");
            if status.contains(words) { Ok(()) } else { Err(status) }
        });
    };
    shows("healthy: 2 nodes");
    let run = "systemctl show hfcache -P MainPID -P NRestarts";
    let before = second.ok(run);
    first.ok("systemctl stop hfcache");
    shows("no quorum");
    // Long enough for the watchdog, and for the session to end.
    wait::let_pass(Duration::from_secs(25));
    shows("first");
    first.ok("systemctl start hfcache");
    shows("healthy");
    assert_eq!(second.ok(run), before, "the node was not restarted by systemd");
    assert!(second.ok("journalctl --unit=hfcache -p warning --output=cat").contains("lost contact"));

    second.ok("kill -STOP $(systemctl show hfcache -P MainPID)");
    wait::until("systemd restarts the node", || {
        let now = second.ok(run);
        if now != before && second.sh("ls /hf/hub").status.success() { Ok(()) } else { Err(now) }
    });
    shows("healthy");
}

/// The address of InfiniBand or of a bond can come long after `network-online.target`.
#[test]
#[ignore = "release platforms: boots a host with its own Debian"]
fn the_service_outlasts_a_late_address() {
    require!(Debian);
    let lab = Lab::with_timeout("late-address", debian::TIMEOUT);
    let mut network = Network::new("l");
    let world = World { packages: release(&lab).0, page: Page::read("docs/packages.md") };
    let host = world.host(&lab, &mut network, "first", &DEB);
    world.run(&host, DEB.install);
    world.run(&host, "hfcache node init");
    let address = format!("{}/24 dev eth0", host.address());
    host.ok(&format!("echo data >/hf/hub/file; systemctl stop hfcache; ip address del {address}"));
    host.ok("systemctl start --no-block hfcache");
    wait::until("there were more starts than systemd allows by default", || {
        let restarts = host.ok("systemctl show hfcache -P NRestarts");
        if restarts.parse::<u32>().is_ok_and(|restarts| restarts > 6) { Ok(()) } else { Err(restarts) }
    });
    host.ok(&format!("ip address add {address}"));
    eventually("the cache is back", || host.sh("cat /hf/hub/file").stdout == b"data\n");
}

/// Runs a script among the packages, with `root` in `$ROOT`, and returns its output. It must succeed.
fn shell(packages: &Path, root: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-euc", script]).current_dir(packages).env("ROOT", root);
    let output = node::run(command, wait::HANGS_AFTER).expect("a command ends in time");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Each package has the licences of what is linked into the program, and not those of other crates.
fn licences_are_included(packages: &Path, root: &Path) {
    let run = |script: &str| shell(packages, root, script);
    let extract = "tar -xO --wildcards '*/share/doc/hfcache/THIRD_PARTY_LICENSES'";
    let licences = run(&format!("gzip -dc hfcache-*.tar.gz | {extract}"));
    let of_deb = run(&format!("dpkg-deb --fsys-tarfile hfcache_*.deb | {extract}"));
    assert!(of_deb == licences, "the .deb has other licences than the archive");
    let manifest = run("tar -xOf hfcache-*-image.tar ./manifest.json");
    let manifest: Value = serde_json::from_str(&manifest).expect("JSON");
    let layer = manifest[0]["Layers"][0].as_str().expect("the image has a layer");
    let of_image = run(&format!("tar -xOf hfcache-*-image.tar ./{layer} | gzip -d | {extract}"));
    assert!(of_image == licences, "the image has other licences than the archive");

    let lists = |name: &str| licences.contains(&format!("\n{name} v"));
    // openraft is published without a licence file.
    for name in ["tokio", "aws-lc-sys", "zstd-sys", "libmimalloc-sys", "openraft"] {
        assert!(lists(name), "{name} is missing");
    }
    // Crates for tests, for builds, for macros and for another platform, and one of our own.
    for name in ["proptest", "cc", "serde_derive", "windows-sys", "hfcache-base"] {
        assert!(!lists(name), "{name} is listed");
    }
    for (component, words) in [
        ("glibc", "GNU LESSER GENERAL PUBLIC LICENSE"),
        ("libgcc", "GCC RUNTIME LIBRARY EXCEPTION"),
        ("the standard library", "Copyright notices for The Rust Standard Library"),
        ("the C code of zstd", "For Zstandard software"),
        ("the C code of mimalloc", "Microsoft Corporation, Daan Leijen"),
        ("the C code of AWS-LC", "BoringSSL"),
        ("the certificate authorities", "Mozilla Public License Version 2.0"),
    ] {
        assert!(licences.contains(words), "the licence of {component} is missing");
    }
}

/// Signs the checksums as a release does, and verifies them as the manual says.
fn checksums_can_be_signed(packages: &Path, root: &Path) {
    let run = |script: &str| shell(packages, root, script);
    let sign = format!("{}/scripts/release.sh sign .", workspace().display());
    let verify = Page::read("docs/packages.md").command("minisign -V");
    run(&format!("MINISIGN_KEY= {sign}; test ! -e SHA256SUMS.minisig"));
    run("minisign -G -W -p hfcache.pub -s $ROOT/key");
    run(&format!("MINISIGN_KEY=$(cat $ROOT/key) {sign}"));
    run(&verify);
    run("cp hfcache.pub SHA256SUMS.minisig $ROOT; sed 1d SHA256SUMS >$ROOT/SHA256SUMS");
    let refusal = run(&format!("cd $ROOT; exec 2>&1; ! {verify}"));
    assert!(refusal.contains("Signature verification failed"), "{refusal}");
}

fn the_wheel_gives_a_user_the_program(packages: &Path, root: &Path, release: &Path) {
    let run = |script: &str| shell(packages, root, script);
    let install = Page::read("docs/packages.md").command("pip install");
    run(&format!("/usr/bin/python3 -m venv $ROOT; PATH=$ROOT/bin:$PATH; {install}"));
    run(&format!("$ROOT/bin/hfcache --version; cmp $ROOT/bin/hfcache {}/bin/hfcache", release.display()));
    run("grep -q BoringSSL $ROOT/lib/*/site-packages/hfcache-*.dist-info/licenses/THIRD_PARTY_LICENSES");
    run("$ROOT/bin/pip uninstall --yes hfcache; test -z \"$(find $ROOT -name 'hfcache*')\"");
}

/// Builds all packages, and installs one into an empty directory.
#[test]
fn all_packages_can_be_built() {
    require!(Program("dpkg-deb"), Program("rpmbuild"), Program("minisign"));
    let lab = Lab::new("build-packages");
    let (packages, release) = release(&lab);
    let root = lab.dir("root");
    let run = |script: &str| shell(&packages, &root, script);
    run("sha256sum --check SHA256SUMS");
    licences_are_included(&packages, &root);
    checksums_can_be_signed(&packages, &lab.dir("signing"));
    the_wheel_gives_a_user_the_program(&packages, &lab.dir("python"), &release);
    run("rpm --root $ROOT --initdb; rpm --root $ROOT --nodeps --noscripts --install hfcache-*.rpm");
    run(
        "$ROOT/usr/bin/hfcache --version; grep /usr/bin/hfcache $ROOT/usr/lib/systemd/system/hfcache.service",
    );
    let files = |command: &str| {
        run(&format!("{command} | grep -v '/$' | sed 's,vendor-completions,site-functions,' | sort"))
    };
    let rpm = files(
        r"rpm -qp --queryformat '[%{FILEMODES:perms} %{FILENAMES}\n]' hfcache-*.rpm | sed -n 's/^-[^ ]* //p'",
    );
    assert_eq!(rpm, files("dpkg-deb --fsys-tarfile hfcache_*.deb | tar -t | sed 's/^.//'"));
    assert!(rpm.lines().count() > 50 && rpm.contains("hfcache-node-join.1.gz"), "{rpm}");
    run("rpm --root $ROOT --nodeps --noscripts --erase hfcache; test -z \"$(find $ROOT/usr -type f)\"");
    run(&format!("cd $ROOT; {}/install.sh --prefix own; own/bin/hfcache --version", release.display()));
    run("grep -F \"=$ROOT/own/bin/hfcache \" $ROOT/own/lib/systemd/system/hfcache.service");
    run(&format!(
        "{}/install.sh --uninstall --prefix=$ROOT/own; test -z \"$(find $ROOT/own -type f)\"",
        release.display()
    ));
    // On a machine without the tools for packages.
    run(&format!(
        "mkdir $ROOT/tools; ln -s /usr/bin/* $ROOT/tools; rm $ROOT/tools/rpmbuild $ROOT/tools/dpkg-deb; \
         ln -sf $(command -v cargo) $(command -v rustc) $ROOT/tools; \
         PATH=$ROOT/tools {}/deploy/packages/build.sh {}/bin/hfcache $ROOT/fewer; \
         cd $ROOT/fewer; sha256sum --check SHA256SUMS; test $(wc -l <SHA256SUMS) = 4",
        workspace().display(),
        release.display()
    ));
    assert!(release.join("ansible/playbooks/site.yml").is_file());
    run(&format!(
        "cd {}; pages=$(grep -o '[^ ]*[.]md' README.txt); cd share/doc/hfcache/docs; ls $pages",
        release.display()
    ));
}
