//! What `hfcache env` prints for environment modules, Slurm and containers, in the real programs.

use hfcache_tests::netns::Network;
use hfcache_tests::{Checks, Lab, Machine, binary, debian, eventually, record_skip, require, wait};

/// An ordinary user whose name is in every Debian, because Slurm asks for it.
const USER: &str = "setpriv --reuid=games --regid=games --init-groups";
const LMOD: &str = "/usr/share/lmod/lmod/init/sh";
const SLURM_CONF: &str = "/run/slurm/slurm.conf";
/// A Slurm cluster of one machine, whose prolog and epilog are the script from `hfcache env`.
const SLURM: &str = "\
ClusterName=test
SlurmctldHost=node1(127.0.0.1)
AuthType=auth/none
CredType=cred/none
SlurmUser=root
ProctrackType=proctrack/linuxproc
ReturnToService=2
StateSaveLocation=/run/slurm/controller
SlurmdSpoolDir=/run/slurm/node
SlurmctldPidFile=/run/slurm/slurmctld.pid
SlurmdPidFile=/run/slurm/slurmd.pid
Prolog=/run/slurm/hfcache.sh
TaskProlog=/run/slurm/hfcache.sh
Epilog=/run/slurm/hfcache.sh
NodeName=node1 NodeAddr=127.0.0.1
PartitionName=main Nodes=ALL Default=YES
";

/// Whether a program is installed. If not, prints how to install it.
fn has(machine: &Machine, program: &str, packages: &str) -> bool {
    let found = machine.sh(&format!("command -v {program}")).status.success();
    if !found {
        record_skip(format!("{program} is missing (apt-get install {packages})"));
    }
    found
}

fn a_module_sets_the_variables(one: &Machine) {
    if !has(one, LMOD, "lmod") {
        return;
    }
    one.ok("mkdir /run/modules; hfcache env --module >/run/modules/hfcache");
    let load = format!(
        "export APPTAINER_BIND=/data; . {LMOD}; module use /run/modules; module load hfcache; \
         echo \"$HF_HUB_CACHE $APPTAINER_BIND\"; module unload hfcache; echo \"${{HF_HUB_CACHE:-none}} $APPTAINER_BIND\""
    );
    assert_eq!(one.ok(&format!("{USER} bash -c '{load}'")), "/hf/hub /data,/hf\nnone /data");
}

fn containers_see_the_mount(one: &Machine) {
    let script = "export APPTAINER_BIND=/data; eval \"$(hfcache env --apptainer)\"; echo $HF_HUB_CACHE $APPTAINERENV_HF_HUB_CACHE $APPTAINER_BIND";
    assert_eq!(one.ok(&format!("{USER} sh -c '{script}'")), "/hf/hub /hf/hub /data,/hf");
}

/// Runs a job as an ordinary user. Returns its output.
fn job(one: &Machine, script: &str) -> String {
    one.ok(&format!("cd /; export SLURM_CONF={SLURM_CONF}; {USER} srun --quiet sh -c '{script}' || {{ tail -n 20 /var/log/slurmd; exit 1; }}"))
}

fn wait_until_slurm_says(one: &Machine, state: &str) {
    wait::until(&format!("the machine is {state}"), || {
        let said = one.ok(&format!("SLURM_CONF={SLURM_CONF} sinfo --noheader -o '%T %E' 2>&1 || true"));
        if said.starts_with(state) {
            Ok(())
        } else {
            Err(said + &one.ok("tail -n 20 /var/log/slurm* || true"))
        }
    });
}

fn the_variables_depend_on_the_user(one: &Machine) {
    let show = "echo $HF_ENDPOINT $HF_DATASETS_CACHE ${TRANSFORMERS_CACHE:-none} ${no_proxy%%,datasets*}";
    let wanted = "http://0.0.0.0:8610 /hf/datasets/uid-5 none example.org,127.0.0.1";
    let before = "export TRANSFORMERS_CACHE=/old no_proxy=example.org";
    let srun = format!("cd /; {before} SLURM_CONF={SLURM_CONF}; {USER} srun --quiet sh -c '{show}'");
    assert_eq!(one.ok(&srun), wanted);
    let own = one.ok(&format!(
        "cd /; HF_HUB_CACHE=/own SLURM_CONF={SLURM_CONF} {USER} srun --quiet printenv HF_HUB_CACHE"
    ));
    assert_eq!(own, "/own", "a job keeps the cache that it has chosen");
    let apptainer = format!("{before}; eval \"$(hfcache env --apptainer)\"; {show} $APPTAINER_BIND");
    assert_eq!(one.ok(&format!("{USER} sh -c '{apptainer}'")), format!("{wanted} /hf"));
    if has(one, LMOD, "lmod") {
        one.ok("mkdir -p /run/modules; hfcache env --module >/run/modules/hfcache");
        let load = format!(
            "{before}; . {LMOD}; module use /run/modules; module load hfcache; {show}; \
             module unload hfcache; echo ${{HF_ENDPOINT:-none}} ${{no_proxy%%,*}}"
        );
        assert_eq!(one.ok(&format!("{USER} bash -c '{load}'")), format!("{wanted}\nnone example.org"));
    }
    wait_until_slurm_says(one, "idle");
}

/// Slurm looks at what is mounted there, but needs no more.
const BARE_CGROUPS: &str = "mount -t tmpfs cgroup /sys/fs/cgroup; mkdir /sys/fs/cgroup/systemd; \
                            mount -t cgroup -o none,name=systemd cgroup /sys/fs/cgroup/systemd";

/// `wrapper` is the beginning of the command line of the daemons. `prepare` is a script that runs before them.
fn start_slurm(one: &Machine, wrapper: &str, prepare: &str) {
    one.ok(&format!("mkdir -p /run/slurm/controller /run/slurm/node; cat >{SLURM_CONF} <<'END'\n{SLURM}END"));
    one.ok("hfcache env --slurm >/run/slurm/hfcache.sh; chmod +x /run/slurm/hfcache.sh");
    one.ok(prepare);
    for daemon in ["slurmctld", "slurmd"] {
        one.ok(&format!(
            "export SLURM_CONF={SLURM_CONF}; setsid {wrapper} {daemon} -D >/var/log/{daemon} 2>&1 </dev/null &"
        ));
    }
    wait_until_slurm_says(one, "idle");
}

/// A job never fails because of the cache. Without a node of the cache, the machine gets no more jobs.
fn jobs_have_the_variables(one: &Machine) {
    if !has(one, "slurmctld", "slurmctld slurmd slurm-client") {
        return;
    }
    start_slurm(one, "", BARE_CGROUPS);
    the_variables_depend_on_the_user(one);
    programs_find_their_node_in_any_namespace(one);
    containers_of_pyxis_start(one);
    one.ok("systemctl stop hfcache; (sleep 1; systemctl start hfcache) >/dev/null 2>&1 &");
    assert_eq!(job(one, "ls -d $HF_HUB_CACHE"), "/hf/hub/.uid-5", "the prolog waits for the mount");
    wait_until_slurm_says(one, "idle");
    one.ok(
        "mkdir -m 777 /run/job; (until [ -e /run/job/runs ]; do sleep 0.1; done; systemctl stop hfcache; \
            touch /run/job/stopped) >/dev/null 2>&1 &",
    );
    let script = "touch /run/job/runs; until [ -e /run/job/stopped ]; do sleep 0.1; done; echo done";
    assert_eq!(job(one, script), "done", "the job is not affected");
    wait_until_slurm_says(one, "drain");
    let next_step = "export HFCACHE_VARIABLES=HF_HUB_CACHE HF_HUB_CACHE=/hf/hub; \
                     SLURM_SCRIPT_CONTEXT=prolog_task /run/slurm/hfcache.sh";
    let orders = one.ok(next_step);
    assert!(orders.contains("export HF_ENDPOINT=hfcache-env-failed.nothing-is-mounted-at-hf"), "{orders}");
    let in_container = "unshare --mount --propagation unchanged sh -eu /run/pyxis LANG=C";
    assert!(one.fails(in_container).contains("/dev/null/hfcache-is-not-running/hub"));
    assert_eq!(one.ok(&in_container.replace("LANG=C", "HF_HOME=/opt/models")), "/usr");
}

fn the_prolog_outlasts_the_conversion(one: &Machine) {
    if !has(one, "slurmctld", "slurmctld slurmd slurm-client") {
        return;
    }
    start_slurm(one, "", BARE_CGROUPS);
    assert_eq!(job(one, "echo $HF_HUB_CACHE $HF_HUB_DISABLE_XET"), "/hf/hub 1");
    wait_until_slurm_says(one, "idle");
    one.ok("hfcache managed on");
    the_variables_depend_on_the_user(one);
}

fn programs_find_their_node_in_any_namespace(one: &Machine) {
    let endpoint = |namespaces: &str, prepare: &str| {
        let show = "eval \"$(hfcache env)\"; echo $HF_ENDPOINT ${HF_HUB_OFFLINE:+offline=$HF_HUB_OFFLINE}";
        one.ok(&format!("unshare {namespaces} sh -euc '{prepare} exec {USER} sh -c \"$0\"' '{show}'"))
    };
    let wanted = "http://0.0.0.0:8610";
    assert_eq!(endpoint("--pid --fork --mount-proc --propagation unchanged", ""), wanted);
    let hide = "mount -t tmpfs empty /run;";
    assert_eq!(endpoint("--mount --propagation unchanged", hide), wanted);
    let nowhere = "http://127.0.0.1:0/hfcache-has-no-endpoint-here offline=1";
    assert_eq!(endpoint("--mount --propagation unchanged --net", hide), nowhere);

    one.ok("rm -r /run/hfcache");
    let is_found = || one.sh(&format!("{USER} hfcache status")).status.success();
    // Without `settle`, to see that the worker `stay-listed` runs by itself.
    eventually("the node is listed again", is_found);
}

/// Starts a task as Enroot (src/runtime.sh), Pyxis (pyxis_slurmstepd.c) and Slurm (slurmstepd/task.c) do: the hooks
/// add mounts and variables, and TaskProlog runs inside. `$1` is what the image sets.
const AS_WITH_PYXIS: &str = r#"
export ENROOT_ROOTFS=$(mktemp -d -p /run) ENROOT_MOUNTS=/run/enroot.fstab ENROOT_ENVIRON=/run/enroot.env
cd $ENROOT_ROOTFS; chmod 755 .; mkdir usr; for dir in bin lib lib64; do ln -s usr/$dir $dir; done; mount --rbind /usr usr
: >$ENROOT_MOUNTS; echo "$1" >$ENROOT_ENVIRON; chmod 666 $ENROOT_MOUNTS $ENROOT_ENVIRON
ln -sf /run/slurm/hfcache.sh /run/60-hfcache.sh
apply() { while read -r verb rest; do $verb "$rest"; done </run/task.out; }
export SLURM_SCRIPT_CONTEXT=prolog_task
as_user='setpriv --reuid=games --regid=games --init-groups'
# The batch script has had its prolog on the machine.
env -u ENROOT_MOUNTS $as_user /run/slurm/hfcache.sh >/run/task.out; apply
$as_user /run/60-hfcache.sh
while read -r from to _ options; do
  mkdir -p .${to%/*}; case $options in x-create=dir*) mkdir .$to ;; *) touch .$to ;; esac; mount --rbind $from .$to
done <$ENROOT_MOUNTS
sed 's/^/export /' $ENROOT_ENVIRON >/run/task.out; unset ENROOT_MOUNTS; apply
chroot --userspec=5:60 . /run/slurm/hfcache.sh >/run/task.out; apply
chroot --userspec=5:60 . sh -c 'ls -d ${HF_HUB_CACHE:-/usr}'"#;

fn containers_of_pyxis_start(one: &Machine) {
    one.ok(&format!("cat >/run/pyxis <<'END'\n{AS_WITH_PYXIS}\nEND"));
    let cache =
        |image: &str| one.ok(&format!("unshare --mount --propagation unchanged sh -eu /run/pyxis {image}"));
    assert_eq!(cache("LANG=C"), "/hf/hub/.uid-5");
    assert_eq!(cache("HF_HOME=/opt/models"), "/usr", "an image keeps its own cache");
    let page = std::fs::read_to_string(binary::workspace().join("docs/slurm.md")).expect("read the manual");
    assert!(!page.contains("\nTaskProlog="), "without the hook, that ends every task in a container");
}

#[test]
fn jobs_find_the_cache() {
    require!(Namespaces);
    let lab = Lab::new("jobs");
    let mut network = Network::new("j");
    let one = Machine::new(&lab, &mut network, "node1");
    one.ok("hfcache node init --data /var/lib/hfcache --mount /hf --no-run; systemctl start hfcache");
    jobs_have_the_variables(&one);
}

#[test]
fn jobs_find_a_shared_directory() {
    require!(Namespaces);
    let lab = Lab::new("jobs-shared");
    let mut network = Network::new("j");
    let one = Machine::new(&lab, &mut network, "node1");
    one.ok(
        "hfcache node init --unmanaged --data /var/lib/hfcache --mount /hf --no-run; systemctl start hfcache",
    );
    Checks::run_all(
        &one,
        &[
            ("a_module_sets_the_variables", a_module_sets_the_variables),
            ("containers_see_the_mount", containers_see_the_mount),
            ("the_prolog_outlasts_the_conversion", the_prolog_outlasts_the_conversion),
        ],
    );
}

/// A machine of the tests is a chroot, in which nobody may create a user namespace. This makes it a real root.
const UNCHROOTED: &str = "nsenter --mount=/proc/1/ns/mnt unshare --mount sh -euc \
    'mount --rbind /run/root /run/root; cd /run/root; mkdir -p old; pivot_root . old; exec \"$@\"' -";
/// An image that borrows the programs of the machine, a model, and what a job does with it.
const CONTAINER_JOB: &str = r#"
mkdir -p /var/image /var/model /var/games; chown games /var/games; install -d -m 1777 /var/tmp; cd /var/image
mkdir -p usr etc proc sys dev tmp var/tmp home root; touch etc/passwd etc/group etc/hosts etc/resolv.conf
for dir in bin sbin lib lib64; do ln -s usr/$dir $dir; done
echo published >/var/model/config.json; hfcache import /var/model --as org/model
cat >/var/load <<'END'
set -eu
echo $HF_HUB_CACHE
cat $HF_HUB_CACHE/models--org--model/snapshots/*/config.json /hf/hub/.by-name/org/model/config.json
touch $HF_DATASETS_CACHE/prepared
if (echo changed >/hf/hub/.by-name/org/model/config.json) 2>/dev/null; then exit 1; fi
END"#;

#[test]
#[ignore = "release clients: installs Apptainer"]
fn jobs_load_in_apptainer() {
    require!(Namespaces, UserNamespaces);
    let apptainer = std::env::var("HFCACHE_APPTAINER").expect("HFCACHE_APPTAINER names the program");
    let lab = Lab::new("apptainer");
    let mut network = Network::new("a");
    let one = Machine::new(&lab, &mut network, "node1");
    one.ok("hfcache node init --data /var/lib/hfcache --mount /hf --no-run; systemctl start hfcache");
    one.ok(CONTAINER_JOB);
    start_slurm(&one, UNCHROOTED, BARE_CGROUPS);
    load_in_apptainer(&one, &apptainer);
}

#[test]
#[ignore = "release platforms: installs Debian unstable"]
fn jobs_load_under_the_newest_slurm() {
    require!(Debian);
    let packages = "slurmctld,slurmd,slurm-client,apptainer,podman,procps,iproute2";
    let newest = debian::install("sid", packages, |_| ());
    let lab = Lab::new("newest-slurm");
    let mut network = Network::new("n");
    let one = Machine::new(&lab, &mut network, "node1");
    one.ok("hfcache node init --data /var/lib/hfcache --mount /hf --no-run; systemctl start hfcache");
    one.ok(&format!("cd {}; mount --bind etc /etc; mount --bind usr /usr", newest.display()));
    println!("{}", one.ok("slurmd -V; apptainer --version; podman --version"));
    one.ok(CONTAINER_JOB);
    one.ok("mkdir -p /var/lib/apptainer/mnt/session");
    // Podman wants to see cgroup v2. Slurm only uses that on machines without a hierarchy of version 1.
    one.ok("mount -t cgroup2 cgroup /sys/fs/cgroup; mount -o remount,bind,ro /sys/fs/cgroup");
    start_slurm(&one, UNCHROOTED, "echo CgroupPlugin=disabled >/run/slurm/cgroup.conf");
    load_in_apptainer(&one, "apptainer");

    let podman = "HOME=/var/games podman --log-level error --storage-driver vfs run --rm --cgroups disabled \
                  --network host -v /usr:/usr -v /var/load:/load";
    one.ok("chown -R games /var/image");
    let unchanged = format!("{podman} --rootfs /var/image sh -c \"printenv HF_HUB_CACHE || echo none\"");
    assert_eq!(job(&one, &unchanged), "none");
    let with_cache = format!("{podman} --env-host -v /hf:/hf --rootfs /var/image sh /load");
    assert_eq!(job(&one, &with_cache), "/hf/hub/.uid-5\npublished\npublished");
}

fn load_in_apptainer(one: &Machine, apptainer: &str) {
    let exec =
        format!("HOME=/var/games {apptainer} -s exec --userns --no-home --bind /usr,/programs,/var/load");
    let one_line = "eval \"$(/programs/hfcache env --apptainer)\"";
    for option in ["", "--fakeroot", "--cleanenv", "--containall"] {
        let outside = format!("{one_line}; {exec} {option} /var/image sh /var/load");
        let inside = format!(
            "{exec} {option} --bind /hf /var/image sh -c \"/programs/hfcache env --mount /hf | cat - /var/load | sh\""
        );
        let unchanged = format!("APPTAINER_BIND=/var/games {exec} {option} /var/image sh /var/load");
        for script in [unchanged, outside, inside] {
            assert_eq!(job(one, &script), "/hf/hub/.uid-5\npublished\npublished", "{script}");
        }
    }
    let only_the_model =
        "--containall --bind /hf/hub/.by-name/org/model:/home /var/image cat /home/config.json";
    assert_eq!(job(one, &format!("{exec} {only_the_model}")), "published");
}
