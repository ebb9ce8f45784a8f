//! Clients and loaders write in their user's view of a managed cache, and change nothing for anybody else.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, Cluster, binary, eventually, require};
use std::process::{Child, Command};

const FILES: [(&str, Pattern); 3] = [
    ("config.json", Pattern::new(1, 70)),
    ("model.bin", Pattern::new(2, 1_100_000)),
    ("onnx/config.json", Pattern::new(3, 80)),
];
const MODELS: [&str; 12] = [
    "follow", "books", "crowd", "beside", "partly", "gone", "lab", "gated", "plain", "restart", "mapped",
    "docker",
];
const CLIENTS: [(&str, Pins); 5] = [
    ("0.20", Pins::Hub0_20),
    ("0.26", Pins::Hub0_26),
    ("0.36", Pins::Hub0),
    ("1", Pins::Hub1),
    ("2", Pins::Hub2),
];
const DENIED: &str = "Permission denied";

fn pull(site: &Site, args: &str) {
    site.login("root", 0).ok(&format!("hfcache pull acme/{args}"));
}

/// A job in which `$R` is a repository, `$S` its snapshot, and `writes CASE` runs `writing_user.py`.
fn job<'a>(site: &'a Site, user: &'static str, machine: usize, name: &str) -> Login<'a> {
    site.login(user, machine).after(&format!(
        "eval \"$(hfcache env)\"; R=$HF_HUB_CACHE/models--acme--{name}; S=$(echo $R/snapshots/*)
         writes() {{ {} $TESTS/writing_user.py $1 $S; }}",
        hf::system_python()
    ))
}

fn finish(job: Child) {
    hf::successful_output(&job.wait_with_output().expect("wait for a job"));
}

fn the_table_of_tools_is_true(site: &Site) {
    for (version, pins) in CLIENTS {
        let repo = format!("acme/v{version}");
        let [alice, bob] = ["alice", "bob"].map(|user| site.login(user, 1).job(pins));
        alice.fetches(&repo, &FILES);
        bob.fetches(&repo, &FILES);
        bob.fetches(&format!("{repo} --force"), &FILES);
        bob.after("export HF_HUB_OFFLINE=1").fetches(&repo, &FILES);
        for user in [alice, bob] {
            assert_eq!(user.stored_at_home() + &user.ok("find $HF_ASSETS_CACHE -type f"), "", "{version}");
        }
        hf::check_tool(&format!("| `huggingface_hub` {version} | loads | loads | loads | loads | none |"));
    }
}

fn bookkeeping_needs_no_space_and_is_bounded(site: &Site) {
    pull(site, "books");
    let root = site.login("root", 0);
    let carol = job(site, "carol", 1, "books");
    carol.ok("true");
    root.ok("hfcache quota set --uid 61003 --bytes 1KiB");
    let stored = "find /hf/hub/*books /hf/assets -printf '%p %i %s\\n'; hfcache trash ls /hf/assets";
    let before = root.ok(stored);
    carol.ok("writes bookkeeping; writes limits");
    assert_eq!(root.ok(stored), before);
    carol.refused("dd if=/dev/urandom of=$S/large bs=1M count=2 conv=fsync", "Disk quota exceeded");
    root.ok("hfcache quota set --uid 61003 --bytes 1GiB");
}

fn users_of_one_machine_write_at_the_same_time(site: &Site) {
    pull(site, "crowd");
    let carol = job(site, "carol", 1, "crowd");
    // Also with a path that alice has given her.
    let readers = ["$HF_HUB_CACHE", "/hf/hub", "/hf/hub/.uid-61001"]
        .map(|cache| carol.start(&format!("S={cache}${{S#$HF_HUB_CACHE}}; writes bystander")));
    let writers = [("alice", 1), ("bob", 1), ("alice", 0)]
        .map(|(user, machine)| job(site, user, machine, "crowd").start("writes crowd"));
    let written = writers.map(|writer| writer.wait_with_output().expect("wait for a job"));
    carol.ok("touch end");
    readers.into_iter().for_each(finish);
    for output in &written {
        hf::successful_output(output);
    }
}

fn files_beside_the_model_are_private(site: &Site) {
    pull(site, "beside");
    let alice = job(site, "alice", 1, "beside");
    let snapshot = alice
        .ok("cd $S; mkdir -p new/deep; echo secret >new/deep/a; mv new made; mv made/deep/a onnx/mine.py
         ln -s config.json link; echo more >$HF_ASSETS_CACHE/b; mv $HF_ASSETS_CACHE/b made; pwd -P");
    let list = "cd $S; echo $(find * | LC_ALL=C sort)";
    let elsewhere = job(site, "alice", 0, "beside");
    assert_eq!(
        elsewhere.ok(list),
        "config.json link made made/b made/deep model.bin onnx onnx/config.json onnx/mine.py"
    );
    elsewhere.sees("cmp $S/link $S/config.json; cat $S/onnx/mine.py", "secret");
    alice.refused("mv -f $S/made/b $S/config.json", DENIED);

    let bob = job(site, "bob", 1, "beside");
    let visitor = bob.after(&format!("S={snapshot}"));
    for other in [&bob, &visitor, &job(site, "root", 1, "beside")] {
        assert_eq!(other.ok(list), "config.json model.bin onnx onnx/config.json");
        other.refused("cat $S/onnx/mine.py", "No such file");
    }
    visitor.refused("touch $S/planted", DENIED);
    assert_eq!(bob.ok("grep -rls secret /hf/assets || true"), "");
    alice.refused("curl -sSf $HF_ENDPOINT/acme/beside/resolve/main/onnx/mine.py", "404");
    alice.ok("hfcache verify acme/beside --cache $HF_HUB_CACHE; hfcache why $S/model.bin; hfcache du $R");

    // More than one page of a listing.
    assert_eq!(alice.ok("cd $S/onnx; touch $(seq 300); ls | wc -l; ls | uniq -d"), "302");
    alice.ok("rm -r $S/made $S/link");
    elsewhere.ok("test ! -e $S/made");
}

fn a_visitor_leaves_the_working_directory_alone(site: &Site) {
    pull(site, "plain");
    let alice = job(site, "alice", 1, "plain");
    for (round, place) in ["$S", "$R", "$R/refs"].into_iter().enumerate() {
        let dir =
            alice.ok(&format!("mkdir -p {place}/work/deep; cd {place}/work/deep; echo mine >a; pwd -P"));
        let running = alice.start(&format!(
            "cd {dir}; touch ~/in{round}; until test -e ~/visited{round}; do sleep 0.1; done
             test $(readlink /proc/self/cwd) = {dir}; cat a"
        ));
        eventually("the job runs", || alice.run(&format!("test -e in{round}")).status.success());
        let visits = ["bob", "carol"].map(|user| site.login(user, 1)).map(|visitor| {
            [format!("ls {dir}"), format!("cat {dir}/a")].map(|visit| visitor.run(&visit).status.success())
        });
        alice.ok(&format!("touch visited{round}"));
        finish(running);
        assert_eq!(visits, [[false; 2]; 2], "{place}");
    }
}

fn a_file_that_is_not_fetched_yet_cannot_be_replaced(site: &Site) {
    pull(site, "partly --include model.bin");
    let alice = job(site, "alice", 1, "partly");
    alice.ok("mkdir -p $S/onnx; echo mine >$S/onnx/mine");
    alice.refused("ln -s model.bin $S/config.json", "File exists");
    for mistake in
        ["echo >$S/config.json", "ln -sf model.bin $S/config.json", "cd $S/onnx; mv -f mine config.json"]
    {
        alice.refused(mistake, DENIED);
    }
    pull(site, "partly");
    assert_eq!(alice.ok("ls $S/onnx"), "config.json\nmine");
}

fn saved_files_outlast_their_model(site: &Site) {
    pull(site, "gone");
    let [root, bob] = [site.login("root", 0), job(site, "bob", 1, "gone")];
    let result = bob.ok("mkdir $S/dir; echo mine >$S/dir/result; echo $S/dir/result");
    root.ok("hfcache rm acme/gone --yes");
    bob.ok("test ! -e $R");
    pull(site, "gone");
    bob.ok(&format!("test -e $S/model.bin; test ! -e {result}"));
    site.settle();
    assert_eq!(bob.ok("cat $HF_ASSETS_CACHE/.snapshots/${S##*/}-*/dir/result"), "mine");
}

fn files_outside_of_snapshots_are_stored(site: &Site) {
    pull(site, "plain");
    for place in ["$HF_HUB_CACHE", "$R"] {
        let [here, there, other] = [("bob", 1), ("bob", 0), ("alice", 1)]
            .map(|(user, machine)| job(site, user, machine, "plain").after(&format!("cd {place}")));
        here.ok("echo 0.93 >~/scores.json; mv ~/scores.json .; touch run.lock
             mkdir run; seq 100000 >run/steps.new; mv run/steps.new run/steps");
        assert_eq!(there.ok("cat scores.json; tail -n 1 run/steps"), "0.93\n100000", "{place}");
        let list = "echo $(ls | grep -E '^(run|scores)' | LC_ALL=C sort)";
        assert_eq!(
            [&here, &there, &other].map(|job| job.ok(list)),
            ["run run.lock scores.json", "run scores.json", ""]
        );
        // `mv` copies the file, because scratch cannot be renamed to a stored name.
        here.ok("echo 1 >run.lock; mv run.lock state");
        assert_eq!(there.ok("cat state; rm -r run scores.json state"), "1");
        assert_eq!(here.ok(list), "");
    }
}

fn a_view_gives_no_access(site: &Site, old: Pins) {
    pull(site, "lab");
    site.hub.get("/_gate?repo=acme/gated&tokens=hf_alice");
    site.login("alice", 1).job(old).after("export HF_TOKEN=hf_alice").fetches("acme/gated", &FILES);
    job(site, "bob", 1, "lab").ok("cat $R/refs/main");
    site.login("root", 0).ok("hfcache share set /hf/hub/models--acme--lab --group lab");
    for name in ["lab", "gated"] {
        let repo = job(site, "alice", 1, name).ok("writes bookkeeping; touch $R/mine $S/mine; echo $R");
        for path in ["$R", &repo] {
            job(site, "bob", 1, name).refused(&format!("cat {path}/refs/main"), DENIED);
        }
        job(site, "carol", 1, name).refused(&format!("touch {repo}/planted"), DENIED);
    }
}

fn a_view_follows_the_cache_at_once(site: &Site) {
    pull(site, "follow");
    let branch = "models--acme--follow/refs/other";
    for text in ["old", "new"] {
        site.login("root", 0).ok(&format!("printf {text} >/hf/hub/{branch}"));
        let read = format!("cat $HF_HUB_CACHE/{branch} /hf/hub/{branch}");
        assert_eq!(job(site, "bob", 1, "follow").ok(&read), text.repeat(2));
    }
    site.login("root", 1).ok("as_bob() { setpriv --reuid=bob --regid=bob --clear-groups \"$@\"; }
         cd /hf/hub/models--acme--follow; V=/hf/hub/.uid-61002/${PWD##*/}
         as_bob cat $V/refs/main $V/refs/main; chmod 700 .; as_bob test ! -e $V/refs/main; chmod 755 .
         as_bob cat $V/refs/main $V/refs/main; mv refs/main refs/old; as_bob test ! -e $V/refs/main
         as_bob cat $V/refs/old; hfcache rm acme/follow --yes; as_bob test ! -e $V");
}

fn a_folder_has_plain_files(site: &Site) {
    let bob = job(site, "bob", 1, "plain");
    let folder = bob.ok("hfcache folder acme/plain");
    assert_eq!(bob.ok(&format!("find {folder} ! -type d -printf '%y%n '")).trim(), "f1 f1 f1");
    bob.ok(&format!("test {folder}/model.bin -ef $S/model.bin"));
    bob.ok("test $HF_HUB_CACHE/hub/${R##*/} -ef $R");
    assert_eq!(site.login("root", 1).ok("cd /hf; touch one; ln one two; stat -c %h two"), "2");
}

fn a_job_outlives_the_process_of_its_node(site: &Site) {
    pull(site, "restart");
    let bob = job(site, "bob", 1, "restart");
    let running = bob.start(
        "cd $S; B=$(realpath model.bin); exec 3>$B.incomplete 4>mine 5<$R/refs/main; cat $B >&3
         touch ~/ready; until test -e ~/restarted; do sleep 0.1; done
         cat model.bin >&3; echo mine >&4; test $(cat <&5) = ${S##*/}; test $(cat mine) = mine
         test $(stat -c %s $B.incomplete) = 2200000; mv -f $B.incomplete $B",
    );
    eventually("the job runs", || site.login("bob", 1).run("test -e ready").status.success());
    site.machine(1).ok("systemctl restart hfcache; touch /var/home/bob/restarted");
    finish(running);
}

fn nobody_takes_the_directory_of_another(site: &Site) {
    pull(site, "mapped");
    site.login("carol", 1).sees("hfcache env", "/hf/datasets/uid-61003");
    for taking in ["mkdir uid-7", "touch uid-7", "ln -s x uid-7", "mkdir -p mine; mv mine uid-7"] {
        site.login("bob", 1).refused(&format!("cd /hf/datasets; {taking}"), DENIED);
    }
    // An earlier release has let somebody else take the name.
    site.login("root", 1).ok("chown bob /hf/datasets/uid-61003");
    site.login("carol", 1)
        .sees("eval \"$(hfcache env)\"; cat $HF_HUB_CACHE/*mapped/refs/main", "stays in your home");
    site.login("root", 1).ok("chown carol /hf/datasets/uid-61003");
}

/// As in Docker, where programs run as root with the variables of a user.
fn root_acts_as_the_owner_of_a_view(site: &Site, old: Pins) {
    let settings = site.login("alice", 1).ok("hfcache env");
    let docker =
        site.login("root", 1).after(&format!("{settings}\nS=$HF_HUB_CACHE/models--acme--docker/snapshots"));
    docker.using(old).fetches("acme/docker", &FILES);
    docker.using(Pins::Hub2).fetches("acme/docker --force", &FILES);
    docker.ok("cd $S/*; echo x >derived");
    job(site, "alice", 1, "docker").ok("echo y >>$S/derived; rm $S/derived");
    for change in [
        "echo x >>config.json",
        "truncate -s 0 model.bin",
        "chown alice config.json",
        "chmod 666 model.bin",
        "chgrp lab model.bin",
        r#"python3 -c 'import os; os.removexattr("model.bin", "system.posix_acl_access")'"#,
        "rm config.json",
        "echo x >>$(echo ../../trees/*)",
    ] {
        docker.refused(&format!("cd $S/*; {change}"), DENIED);
    }
    site.login("root", 1).job(Pins::Hub2).fetches("acme/docker --force", &FILES);
}

const CHECKS: &[Check<Site>] = &[
    ("bookkeeping_needs_no_space_and_is_bounded", bookkeeping_needs_no_space_and_is_bounded),
    ("users_of_one_machine_write_at_the_same_time", users_of_one_machine_write_at_the_same_time),
    ("files_beside_the_model_are_private", files_beside_the_model_are_private),
    ("a_file_that_is_not_fetched_yet_cannot_be_replaced", a_file_that_is_not_fetched_yet_cannot_be_replaced),
    ("a_visitor_leaves_the_working_directory_alone", a_visitor_leaves_the_working_directory_alone),
    ("saved_files_outlast_their_model", saved_files_outlast_their_model),
    ("files_outside_of_snapshots_are_stored", files_outside_of_snapshots_are_stored),
    ("a_view_gives_no_access", |site| a_view_gives_no_access(site, Pins::Hub0)),
    ("a_view_follows_the_cache_at_once", a_view_follows_the_cache_at_once),
    ("a_folder_has_plain_files", a_folder_has_plain_files),
    ("nobody_takes_the_directory_of_another", nobody_takes_the_directory_of_another),
    ("root_acts_as_the_owner_of_a_view", |site| root_acts_as_the_owner_of_a_view(site, Pins::Hub0)),
    ("a_job_outlives_the_process_of_its_node", a_job_outlives_the_process_of_its_node),
];

fn start(name: &str) -> Option<Site> {
    let site = Site::new(name, 2, |repos| {
        for name in MODELS {
            Hub::put(repos, &format!("acme/{name}"), &FILES);
        }
        for (version, _) in CLIENTS {
            Hub::put(repos, &format!("acme/v{version}"), &FILES);
        }
    })?;
    site.start("--upstream $HUB");
    Some(site)
}

#[test]
fn users_write_as_in_a_cache_of_their_own() {
    let Some(site) = start("views") else { return };
    Checks::run_all(&site, CHECKS);
}

#[test]
#[ignore = "daily clients: needs three more Python environments"]
fn all_clients_write_as_in_a_cache_of_their_own() {
    let Some(site) = start("views-older") else { return };
    the_table_of_tools_is_true(&site);
    a_view_gives_no_access(&site, Pins::Hub0_26);
    root_acts_as_the_owner_of_a_view(&site, Pins::Hub0_26);
}

/// As with Enroot, rootless Podman or `apptainer --fakeroot`. The machines of a site have no user namespaces.
#[test]
fn the_one_line_works_with_mapped_users() {
    require!(UserNamespaces);
    let repos = tempfile::tempdir().expect("create a directory");
    let hub = Hub::start(&repos.path().join("repos"));
    let cluster = Cluster::start_with_gateway("mapped", 1, &hub.endpoint());
    let mount = cluster.node(0).mount().display().to_string();
    let job = format!(
        "eval \"$({} env --mount {mount})\"; mkdir -p $HF_HUB_CACHE/.locks/x; echo $HF_HUB_CACHE $HF_DATASETS_CACHE",
        binary::hfcache().display()
    );
    for (uid, container) in [
        (61_001, "unshare -Ur"),
        (61_002, "unshare -Ur"),
        (61_002, "unshare --map-user 61003"),
        (61_003, "env"),
    ] {
        let mut command = Command::new("setpriv");
        command.args([format!("--reuid={uid}"), format!("--regid={uid}")]).arg("--clear-groups");
        command.args(container.split(' ')).args(["sh", "-euc", &job]);
        let printed = hf::successful_output(&command.output().expect("run the job"));
        assert_eq!(printed.trim(), format!("{mount}/hub/.uid-{uid} {mount}/datasets/uid-{uid}"));
    }
}
