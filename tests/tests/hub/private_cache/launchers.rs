//! The recipes of `docs/launchers.md`, with the real launchers. The job has a lock file, so a rank only gets the right
//! weights if it has all variables.

use super::{WEIGHTS, model};
use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, Page, require};

/// Each rank leaves the hash of the weights in the home of its machine.
const TRAIN: &str = r#"import hashlib, os
from huggingface_hub import hf_hub_download
weights = open(hf_hub_download("acme/model", "model.safetensors"), "rb").read()
open(os.path.expanduser("~/loaded"), "w").write(hashlib.sha256(weights).hexdigest())"#;
const ON_EACH_MACHINE: &str = r#"
@ray.remote(num_cpus=0)
def train(code): exec(code)
for node in ray.nodes():
    ray.get(train.options(resources={"node:" + node["NodeManagerAddress"]: 0.01}).remote(open("train.py").read()))"#;

fn recipe(words: &str) -> String {
    Page::read("docs/launchers.md").command(words).replace("hfcache env", "hfcache env --lock models.lock")
}

fn alice(site: &Site, machine: usize, pins: Pins) -> Login<'_> {
    site.login("alice", machine).using(pins).after("export DS_ACCELERATOR=cpu; exec </dev/null")
}

fn both_ranks_have_loaded(site: &Site) {
    for machine in 0..2 {
        let alice = site.login("alice", machine);
        assert_eq!(
            alice.ok("cat loaded; rm loaded"),
            model(1, 100_000)[1].1.sha256(),
            "{WEIGHTS} on machine {machine}"
        );
        alice.ok("test ! -e .cache/huggingface/hub/models--acme--model");
    }
}

fn deepspeed(site: &Site) {
    alice(site, 0, Pins::DeepSpeed).ok(&format!("{}rm .deepspeed_env", recipe("deepspeed --hostfile")));
    both_ranks_have_loaded(site);
}

fn mpirun(site: &Site) {
    alice(site, 0, Pins::DeepSpeed).ok(&recipe("mpirun --host"));
    both_ranks_have_loaded(site);
}

fn torchrun(site: &Site) {
    // The program is in the environment below.
    let command = recipe("torchrun --nnodes").replace("torchrun", "python -m torch.distributed.run");
    let jobs =
        [0, 1].map(|rank| alice(site, rank, Pins::DeepSpeed).start(&format!("RANK={rank}\n{command}")));
    for job in jobs {
        hf::successful_output(&hf::end(job));
    }
    both_ranks_have_loaded(site);
}

fn ray(site: &Site) {
    let user = |machine| {
        alice(site, machine, Pins::Ray)
            .after("export RAY_USAGE_STATS_ENABLED=0 RAY_AUTH_MODE=token RAY_AUTH_TOKEN=test")
    };
    let head = format!("{}:6379", site.machine(0).address());
    for (machine, role) in
        ["--head --include-dashboard false --temp-dir $HOME/ray".to_owned(), format!("--address {head}")]
            .iter()
            .enumerate()
    {
        let address = site.machine(machine).address();
        user(machine).ok(&format!(
            "ray start {role} --node-ip-address {address} --num-cpus 1 --object-store-memory 100000000 >ray.log 2>&1 || {{ cat ray.log; false; }}"
        ));
    }
    let program = Page::read("docs/launchers.md").block("python", "ray.init");
    user(0).ok(&format!("eval \"$(hfcache env --lock models.lock)\"; RAY_ADDRESS={head} python - <<'END'\n{program}{ON_EACH_MACHINE}\nEND"));
    both_ranks_have_loaded(site);
}

fn one_step_serves_all(site: &Site) {
    for machine in 0..2 {
        site.login("root", machine).ok(&format!("{}kill $(cat /run/sshd.pid)", recipe("AcceptEnv")));
        hfcache_tests::eventually("sshd has ended", || {
            site.login("root", machine).run("test ! -e /run/sshd.pid").status.success()
        });
        site.login("root", machine).ok("/usr/sbin/sshd");
    }
    let job = alice(site, 0, Pins::DeepSpeed).after("eval \"$(hfcache env --lock models.lock)\"");
    for command in [
        "deepspeed --hostfile hostfile train.py",
        "mpirun --host node1,node2 python train.py",
        "for host in node1 node2; do ssh $host python train.py; done",
    ] {
        job.ok(command);
        both_ranks_have_loaded(site);
    }
}

const CHECKS: &[Check<Site>] = &[
    ("deepspeed", deepspeed),
    ("mpirun", mpirun),
    ("torchrun", torchrun),
    ("ray", ray),
    ("one_step_serves_all", one_step_serves_all),
];

/// Lets Alice log in on both machines, with the same Python.
fn set_up_ssh(site: &Site) {
    let keys = site.dir("keys").display().to_string();
    site.login("root", 0).ok(&format!("ssh-keygen -q -t ed25519 -N '' -f {keys}/key"));
    let hosts = format!("{} node1\\n{} node2\\n", site.machine(0).address(), site.machine(1).address());
    let python = Pins::DeepSpeed.program("python");
    let programs = python.parent().expect("a directory").display();
    for machine in 0..2 {
        site.login("root", machine).ok(&format!(
            "printf '127.0.0.1 localhost\\n{hosts}' >/etc/hosts; echo 'alice:*:::::::' >>/etc/shadow
             printf 'UsePAM no\\nStrictModes no\\nHostKey {keys}/key\\nSetEnv PATH={programs}:/usr/bin:/bin DS_ACCELERATOR=cpu\\n' >/etc/ssh/sshd_config.d/test.conf
             echo 'StrictHostKeyChecking accept-new' >/etc/ssh/ssh_config.d/test.conf
             install -d -o alice ~alice/.ssh; install -m 600 -o alice {keys}/key ~alice/.ssh/id_ed25519
             cp {keys}/key.pub ~alice/.ssh/authorized_keys; mkdir -p /run/sshd; /usr/sbin/sshd"
        ));
    }
}

#[test]
#[ignore = "daily clients: needs DeepSpeed, Ray and Open MPI"]
fn all_ranks_load_from_the_cache() {
    require!(Program("mpirun"), Program("pdsh"));
    let Some(site) = Site::new("launchers", 2, |repos| Hub::put(repos, "acme/model", &model(1, 100_000)))
    else {
        return;
    };
    site.start("--upstream $HUB");
    let pull =
        || site.login("root", 0).ok("hfcache pull acme/model >&2; cat /hf/hub/models--acme--model/refs/main");
    let locked = pull();
    site.hub.commit("acme/model", &model(2, 100_000));
    assert_ne!(pull(), locked);
    set_up_ssh(&site);
    for machine in 0..2 {
        site.login("alice", machine).ok(&format!(
            "echo acme/model@main {locked} >models.lock; printf 'node1 slots=1\\nnode2 slots=1\\n' >hostfile\ncat >train.py <<'END'\n{TRAIN}\nEND"
        ));
    }
    Checks::run_all(&site, CHECKS);
}
