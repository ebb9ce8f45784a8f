//! After any failure of `hfcache env`, a job reaches neither the Hub nor a commit outside its lock file.

use super::{FUNCTIONS, LOCK, PROLOG, move_main, site};
use hfcache_tests::hf::{self, Pins};
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{eventually, record_skip};

const ONE_LINE: &str = "eval \"$(hfcache env)\"";
const FAILED: &str = "hfcache-env-failed";
const NOWHERE: &str = "/dev/null/hfcache-is-not-running/hub";
const BY_PATH: &str = "head -1 /hf/hub/.by-name/acme/good/model.safetensors";
const LOAD: &str = "load acme/good model.safetensors";
const UPLOAD: &str = "echo unpublished >notes; HF_TOKEN=hf_any hf upload alice/thesis notes";
const LMOD: &str = "/usr/share/lmod/lmod/init/sh";
/// Each shell, with its line for the arguments `ARGS`.
const SHELLS: [(&str, &str); 5] = [
    ("sh", "eval \"$(hfcache env ARGS)\""),
    ("bash", "eval $(hfcache env ARGS)"),
    ("zsh", "eval \"$(hfcache env ARGS --shell zsh)\""),
    ("fish", "hfcache env --shell=fish ARGS | source"),
    ("tcsh", "eval \"`hfcache env --shell csh ARGS`\""),
];

fn has(user: &Login<'_>, program: &str) -> bool {
    let found = user.run(&format!("command -v {program}")).status.success();
    if !found {
        record_skip(format!("{program} is not installed"));
    }
    found
}

/// Runs lines in a shell, which goes on after failures. Returns the lines of its output.
fn run_in(user: &Login<'_>, shell: &str, lines: &[String]) -> Vec<String> {
    let output = user.ok(&format!("cat >script <<'END'\n{}\nEND\n{shell} script || true", lines.join("\n")));
    output.lines().map(String::from).collect()
}

/// Alice has a lock file, and `main` has moved since.
fn locked_site(name: &str) -> Option<Site> {
    let site = site(name, 1)?;
    let old = move_main(&site, "old");
    move_main(&site, "new");
    site.login("alice", 0).ok(&format!(
        "echo acme/good@main {old} | tee other.lock pins >models.lock; touch closed; chmod 0 closed
         printf 'acme/evil@main {old}' | cat - models.lock >joined; printf '\\nallow others\\n' >>joined"
    ));
    Some(site)
}

/// Her site has pointed her clients to the Hub.
fn alice(site: &Site) -> Login<'_> {
    site.login("alice", 0).outside(Pins::Hub2).after(FUNCTIONS)
}

#[test]
fn wrong_arguments_refuse_until_the_next_success() {
    let Some(site) = locked_site("env-arguments") else { return };
    let alice = alice(&site);
    let mistakes = [
        ("--lock", "a-value-is-required"),
        ("--lock=", "a-value-is-required"),
        ("--lock *.lock", "unexpected-argument-other-lock"),
        ("--lockfile pins", "unexpected-argument-lockfile"),
        ("--lok pins", "unexpected-argument-lok"),
        ("pins", "unexpected-argument-pins"),
        ("--lock pins --lock pins", "cannot-be-used-multiple-times"),
        ("--lock pins --endpoint", "leave-out-endpoint"),
        ("--lock pins --mount /var", "nothing-is-mounted-at-var"),
        ("--lock missing", "no-such-file"),
        ("--lock closed", "permission-denied"),
        ("--lock joined", "line-1-it-has-3-words"),
    ];
    for (shell, line) in SHELLS.into_iter().filter(|(shell, _)| has(&alice, shell)) {
        let call = |args: &str| format!("{} && echo ok || echo failed", line.replace("ARGS", args));
        for (args, reason) in mistakes {
            let show = format!("printenv HF_ENDPOINT; printenv HF_HUB_CACHE; {BY_PATH}");
            let printed = run_in(&alice, shell, &[call(args), show, call("--lock pins"), BY_PATH.into()]);
            let [status, endpoint, rest @ ..] = &printed[..] else { panic!("{shell}: {args}: {printed:?}") };
            assert!(endpoint.starts_with(FAILED) && endpoint.contains(reason), "{shell}: {args}: {endpoint}");
            assert_eq!(
                (status.as_str(), rest.join(" ")),
                ("failed", format!("{NOWHERE} ok old")),
                "{shell}: {args}"
            );
        }
        let unknown = line.replace("--shell", "--shel").replace("ARGS", "--shell");
        let printed = run_in(&alice, shell, &[format!("{unknown} || printenv HF_HUB_CACHE")]);
        assert_eq!(printed, [NOWHERE], "{shell} is not named");
    }

    let ignoring = |args: &str| alice.after(&format!("eval \"$(hfcache env {args})\" || true"));
    // Clients of version 0 look at the address before they notice that they are offline.
    for (pins, when_offline) in [(Pins::Hub0, FAILED), (Pins::Hub2, "Error")] {
        let job = ignoring("--lock").using(pins);
        job.refused(LOAD, "hfcache-env-failed.a-value-is-required-for-lock");
        job.refused("offline acme/good model.safetensors", when_offline);
    }
    ignoring("--lock").refused(UPLOAD, "hfcache-env-failed.a-value-is-required-for-lock");
    assert!(alice.json("hfcache env --json --lock || true")["HF_ENDPOINT"].to_string().contains(FAILED));

    // Neither the `.bashrc` of another shell nor a later step undoes the failure of a lock.
    ignoring("--lock").refused(ONE_LINE, "run `unset HFCACHE_LOCK`");
    assert_eq!(ignoring("--lock").after("unset HFCACHE_LOCK").after(ONE_LINE).ok(LOAD), "new");
    let batch = alice.after("export SLURM_JOB_ID=7; eval \"$(hfcache env --lok pins)\" || true");
    let only_of_slurm = batch.ok("export -p | grep '^export SLURM_'");
    alice.after(&only_of_slurm).after(PROLOG).refused(LOAD, "hfcache-env-failed.an-earlier");

    // Any other mistake leaves nothing behind, and does not end a lock.
    let mistake = "eval \"$(hfcache env --jitt)\" || true";
    let variables = "env | sort";
    for (line, weights) in [(ONE_LINE, "new"), (LOCK, "old")] {
        let undone = alice.after(line).after(mistake).after(mistake).after(ONE_LINE);
        assert_eq!(undone.ok(variables), alice.after(line).ok(variables));
        assert_eq!(undone.ok(&format!("{LOAD}; {BY_PATH}")), format!("{weights}\n{weights}"));
    }
}

#[test]
fn no_way_into_the_cache_leads_to_the_hub_while_the_node_is_down() {
    let Some(site) = locked_site("env-down") else { return };
    let (root, alice) = (site.login("root", 0), alice(&site));
    alice.ok("hfcache env --slurm >prolog; hfcache env --python >startup.py; mkdir modules; hfcache env --module >modules/hfcache");
    let python = "eval \"$(python -c 'import os, runpy, shlex; old = set(os.environ); runpy.run_path(\"startup.py\")
print(\"unset\", *old - set(os.environ), \"_none;\", \"export\", *(shlex.quote(f\"{n}={v}\") for n, v in os.environ.items()))')\"";
    let module = format!("set +u; . {LMOD}; module use modules; module load hfcache");
    let mut files = vec![PROLOG.to_owned(), python.to_owned()];
    let mut asked = vec![ONE_LINE.to_owned(), "eval \"$(hfcache env --endpoint)\"".to_owned()];
    if has(&alice, LMOD) {
        files.push(format!("{module} || true"));
        asked.push(module.clone());
    }
    let ways: Vec<String> =
        asked[..2].iter().map(|line| format!("{line} || true")).chain(files.clone()).collect();
    let exports = |user: &Login<'_>| user.ok("export -p");

    root.ok("systemctl stop hfcache");
    let mut shells = Vec::new();
    for way in &ways {
        alice.after(way).refused(UPLOAD, "hfcache-env-failed.no");
        shells.push(exports(&alice.after(way)));
    }
    for line in &asked {
        assert_eq!(alice.ok(&format!("{line} || echo failed")), "failed", "{line}");
    }
    let own = alice.after("export HF_HUB_CACHE=/own").after(PROLOG);
    assert_eq!(own.ok("echo $HF_ENDPOINT"), site.hub.endpoint(), "this job has chosen another cache");
    let bound =
        "unshare --mount --propagation unchanged sh -c 'mount --bind /hf /hf; hfcache env --mount /hf'";
    root.refused(bound, "nothing is mounted at /hf");
    let broken = "hfcache env --slurm >made-now || true; SLURM_SCRIPT_CONTEXT=prolog_task sh made-now";
    alice.sees(broken, &format!("export HF_ENDPOINT={FAILED}"));

    root.ok("systemctl start hfcache");
    site.wait_ready(true);
    for (way, shell) in ways.iter().zip(&shells) {
        let again = alice.after(shell).after(way);
        assert_eq!(
            again.ok(&format!("{LOAD}; env | grep -e {FAILED} -e /dev/null/ -e _SAVED_ || true")),
            "new",
            "{way}"
        );
    }

    // A shared directory has no endpoint of its own, so the user's comes back.
    root.ok("hfcache managed off");
    for shell in &shells {
        let again = alice.after(shell).after(ONE_LINE);
        assert_eq!(again.ok("echo $HF_ENDPOINT $HF_HUB_CACHE"), format!("{} /hf/hub", site.hub.endpoint()));
    }
    // A later step of a job does not make up for the endpoint that the job has asked for.
    alice.after(&shells[1]).after(PROLOG).refused(UPLOAD, FAILED);

    alice.ok("sed -i 's|/programs/hfcache|/missing|' prolog startup.py modules/hfcache");
    for way in &files {
        let job = alice.after(way);
        job.refused(UPLOAD, "hfcache-env-failed.the-program-hfcache-is-missing");
        assert_eq!(job.after(ONE_LINE).ok("echo $HF_ENDPOINT"), site.hub.endpoint(), "{way}");
    }
}

#[test]
fn a_node_without_an_endpoint_keeps_jobs_offline_until_it_has_one() {
    let Some(site) = locked_site("env-off") else { return };
    site.configure("hub.listen=off", true);
    let offline = alice(&site).after(ONE_LINE);
    for pins in [Pins::Hub0, Pins::Hub2] {
        assert_eq!(offline.using(pins).ok(LOAD), "new");
    }
    offline.refused("curl -sS $HF_ENDPOINT/api/models", "curl:");
    let shell = offline.ok("export -p");
    site.configure("hub.listen=127.0.0.1:8610", true);
    assert_eq!(alice(&site).after(&shell).after(ONE_LINE).ok("load acme/evil pytorch_model.bin"), "evil");
}

#[test]
fn no_token_goes_to_another_program_on_the_port() {
    let Some(site) = locked_site("env-port") else { return };
    let (root, bob) = (site.login("root", 0), site.login("bob", 0));
    let alice = alice(&site).after("export HF_TOKEN=hf_alice");
    let is_refused = |reason: &str| {
        for command in ["env", "env --endpoint", "pull acme/evil"] {
            alice.refused(&format!("hfcache {command}"), reason);
        }
        alice.after(&format!("{ONE_LINE} || true")).refused(LOAD, FAILED);
    };

    // The node is killed, and somebody keeps the entry locked that it has left.
    root.ok("cp /run/hfcache/*.json entry; systemctl stop hfcache; cp entry /run/hfcache/1.json; chmod 644 /run/hfcache/1.json");
    let mut other = bob.start(&format!(
        "echo $$ >pid; exec 3</run/hfcache/1.json; flock 3; exec {} -m http.server --bind 127.0.0.1 8610 >log 2>&1",
        hf::system_python()
    ));
    eventually("Bob has the port", || bob.run("curl -s 127.0.0.1:8610/started").status.success());
    is_refused("`hfcache status`");

    root.ok("systemctl start hfcache");
    let busy = "the Hub endpoint cannot listen on 127.0.0.1:8610";
    is_refused(busy);
    root.refused(
        "unshare --mount --propagation unchanged sh -c 'mount -t tmpfs empty /run; hfcache env'",
        busy,
    );
    root.refused("hfcache status", &format!("on node1, {busy}"));
    root.refused("hfcache status --nhc", busy);
    assert_eq!(bob.ok("grep HTTP/ log | grep -v started || true"), "");

    bob.ok("kill $(cat pid)");
    other.wait().expect("wait for Bob's program");
    site.wait_ready(true);
    assert_eq!(alice.after(ONE_LINE).ok("load acme/evil pytorch_model.bin"), "evil");
}
