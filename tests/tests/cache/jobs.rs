//! What `hfcache env` prints for environment modules, Slurm and containers, in the real programs.

use hfcache_tests::netns::Network;
use hfcache_tests::{Checks, Lab, Machine, record_skip, require};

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
    one.ok(&format!("cd /; export SLURM_CONF={SLURM_CONF}; {USER} srun --quiet sh -c '{script}'"))
}

fn wait_until_slurm_says(one: &Machine, state: &str) {
    one.ok(&format!(
        "export SLURM_CONF={SLURM_CONF}; for i in $(seq 100); do \
         if sinfo --noheader -o %T | grep -q {state}; then exit 0; fi; sleep 0.1; done; \
         sinfo -R; tail -n 20 /var/log/slurm*; exit 1"
    ));
}

/// The variables then depend on the user.
fn in_a_managed_cache(one: &Machine) {
    one.ok("hfcache managed on; hfcache env --slurm >/run/slurm/hfcache.sh");
    let show = "echo $HF_ENDPOINT $HF_DATASETS_CACHE ${TRANSFORMERS_CACHE:-none} ${no_proxy%,*}";
    let wanted = "http://127.0.0.1:8610/-/mounted /hf/datasets/uid-5 none example.org,127.0.0.1";
    let before = "export TRANSFORMERS_CACHE=/old no_proxy=example.org";
    let srun = format!("cd /; {before} SLURM_CONF={SLURM_CONF}; {USER} srun --quiet sh -c '{show}'");
    assert_eq!(one.ok(&srun), wanted);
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

/// `wrapper` is the beginning of the command line of the daemons.
fn start_slurm(one: &Machine, wrapper: &str) {
    one.ok(&format!("mkdir -p /run/slurm/controller /run/slurm/node; cat >{SLURM_CONF} <<'END'\n{SLURM}END"));
    one.ok("hfcache env --slurm >/run/slurm/hfcache.sh; chmod +x /run/slurm/hfcache.sh");
    // It looks at what is mounted there, but needs no more.
    one.ok("mount -t tmpfs cgroup /sys/fs/cgroup; mkdir /sys/fs/cgroup/systemd; \
            mount -t cgroup -o none,name=systemd cgroup /sys/fs/cgroup/systemd");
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
    start_slurm(one, "");
    assert_eq!(job(one, "echo $HF_HUB_CACHE $HF_HUB_DISABLE_XET"), "/hf/hub 1");
    wait_until_slurm_says(one, "idle");
    in_a_managed_cache(one);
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
}

#[test]
fn jobs_find_the_cache() {
    require!(Namespaces);
    let lab = Lab::new("jobs");
    let mut network = Network::new("j");
    let one = Machine::new(&lab, &mut network, "node1");
    one.ok("hfcache node init --data /var/lib/hfcache --mount /hf --no-run; systemctl start hfcache");
    Checks::run_all(
        &one,
        &[
            ("a_module_sets_the_variables", a_module_sets_the_variables),
            ("containers_see_the_mount", containers_see_the_mount),
            ("jobs_have_the_variables", jobs_have_the_variables),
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
    require!(Namespaces);
    let apptainer = std::env::var("HFCACHE_APPTAINER").expect("HFCACHE_APPTAINER names the program");
    let lab = Lab::new("apptainer");
    let mut network = Network::new("a");
    let one = Machine::new(&lab, &mut network, "node1");
    one.ok(
        "hfcache node init --managed --data /var/lib/hfcache --mount /hf --no-run; systemctl start hfcache",
    );
    one.ok(CONTAINER_JOB);
    start_slurm(&one, UNCHROOTED);
    let exec =
        format!("HOME=/var/games {apptainer} -s exec --userns --no-home --bind /usr,/programs,/var/load");
    let one_line = "eval \"$(/programs/hfcache env --apptainer)\"";
    for option in ["", "--fakeroot", "--cleanenv", "--containall"] {
        let outside = format!("{one_line}; {exec} {option} /var/image sh /var/load");
        let inside = format!(
            "{exec} {option} --bind /hf /var/image sh -c \"/programs/hfcache env --mount /hf | cat - /var/load | sh\""
        );
        for script in [outside, inside] {
            assert_eq!(job(&one, &script), "/hf/hub/.uid-5\npublished\npublished", "{script}");
        }
    }
    let only_the_model =
        "--containall --bind /hf/hub/.by-name/org/model:/home /var/image cat /home/config.json";
    assert_eq!(job(&one, &format!("{exec} {only_the_model}")), "published");
}
