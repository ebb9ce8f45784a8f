//! A gateway to a Hub that behaves like the real one: gated repositories, rate limits, passing trouble, and
//! other names.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, eventually};
use std::path::{Path, PathBuf};

const ENDPOINT: &str = "http://127.0.0.1:8610";
const MODELS: [&str; 8] = ["gated", "private", "rough", "invalid", "Mixed-Case", "new", "ranges", "branches"];
/// More than a gateway downloads at a time.
const MANY: u64 = 80;
/// More than `ls` looks at.
const WIDE: u64 = 1_024;
/// A gateway asks for it in three ranges.
const LARGE: u64 = 9 << 20;
/// More ranges than a gateway asks for at once.
const SLOW: u64 = 40 << 20;
const SIZE: u64 = 1_100_000;

fn model(name: &str) -> [(&'static str, Pattern); 3] {
    let seed = MODELS.iter().position(|other| *other == name).expect("a model") as u64;
    [
        ("a.json", Pattern::new(seed, 70)),
        ("b.json", Pattern::new(seed, 80)),
        ("model.bin", Pattern::new(seed, SIZE)),
    ]
}

/// `control` is `gate` or `hide`.
fn only_those_with_access_get_it(site: &Site, name: &str, control: &str) {
    let allow = |tokens: &str| site.hub.get(&format!("/_{control}?repo=acme/{name}&tokens={tokens}"));
    let job = |user| site.login(user, 1).job(Pins::Hub2).after(&format!("export HF_TOKEN=hf_{user}"));
    let alice = job("alice");
    let bob = job("bob");
    let repo = format!("acme/{name}");
    let fetch = format!("python $TESTS/fetch.py {repo}");
    allow("hf_alice,hf_bob");
    allow("hf_alice");
    site.login("carol", 1).refused(&format!("hfcache pull {repo}"), &repo);
    alice.ok(&format!("hfcache pull {repo}"));
    let read = format!("cat {}/model.bin >/dev/null", alice.fetches(&repo, &model(name)));
    bob.refused(&fetch, name);
    bob.refused(&read, "Permission denied");
    bob.refused(
        &format!("curl -f -H 'Authorization: Bearer hf_bob' {ENDPOINT}/{repo}/resolve/main/model.bin"),
        "40",
    );

    allow("hf_bob");
    bob.fetches(&repo, &model(name));
    let ask = format!("curl -fI --oauth2-bearer hf_alice $HF_ENDPOINT/{repo}/resolve/main/model.bin");
    eventually("alice loses her access", || !alice.run(&ask).status.success());
    alice.refused(&fetch, name);
    alice.refused(&read, "Permission denied");
    assert_eq!(site.hub.count(&format!("BYTES {repo}/model.bin")), SIZE);
}

fn passing_trouble_is_waited_out(site: &Site) {
    let bob = site.login("bob", 1);
    for control in [
        "page?entries=1",
        "api?route=revision&kind=status502&times=4",
        "api?route=tree&kind=status429&times=4&skip=1",
    ] {
        site.hub.get(&format!("/_{control}"));
    }
    bob.job(Pins::Hub2).fetches("acme/rough", &model("rough"));

    site.hub.get("/_api?route=tree&kind=object&times=1&skip=1");
    bob.refused("hfcache pull acme/invalid", "invalid list of files");
    bob.ok("test ! -e /hf/hub/models--acme--invalid/trees");
    site.hub.get("/_page?entries=1000");
}

/// A gateway remembers it for a minute.
fn an_invalid_list_is_asked_for_again(site: &Site) {
    let bob = site.login("bob", 1);
    eventually("the list is asked for again", || bob.run("hfcache pull acme/invalid").status.success());
    bob.job(Pins::Hub2).fetches("acme/invalid", &model("invalid"));
}

/// Downloads whole repositories, and prints the hashes of their weights.
const HASH_WEIGHTS: &str = r#"
import hashlib, sys, huggingface_hub
for name in sys.argv[1:]:
    print(hashlib.sha256(open(huggingface_hub.snapshot_download(name) + "/model.bin", "rb").read()).hexdigest())"#;

fn all_names_lead_to_one_copy(site: &Site) {
    site.hub.get("/_move?old=old&new=acme/new");
    let root = site.login("root", 1);
    for pins in [Pins::Hub0, Pins::Hub2] {
        let bob = site.login("bob", 1).job(pins);
        let names = ["acme/mixed-case", "ACME/Mixed-Case", "old", "acme/new"].join(" ");
        let wanted = ["Mixed-Case", "Mixed-Case", "new", "new"].map(|of| model(of)[2].1.sha256()).join("\n");
        for bob in [bob.clone(), bob.after("export HF_HUB_OFFLINE=1")] {
            assert_eq!(bob.ok(&format!("python -c '{HASH_WEIGHTS}' {names}")), wanted, "{pins:?}");
        }
    }
    site.login("bob", 1).refused("hfcache alias short acme/new", "only root may change the aliases");
    root.sees("hfcache alias short ACME/NEW", "short -> acme/new");
    root.refused("hfcache alias acme/new acme/mixed-case", "exists already");
    site.login("bob", 1).job(Pins::Hub2).fetches("short", &model("new"));
    assert_eq!(
        root.ok("hfcache ls --quiet | grep -i 'case\\|new\\|old\\|short' | xargs"),
        "acme/Mixed-Case acme/new"
    );
    assert_eq!(
        ["Mixed-Case", "new"].map(|name| site.hub.count(&format!("BYTES acme/{name}/model.bin"))),
        [SIZE; 2]
    );
    root.ok("hfcache alias short --remove; test ! -L /hf/hub/models--short; hfcache verify old");
}

fn a_small_range_downloads_nothing_else(site: &Site) {
    let bytes = model("ranges")[2].1.bytes();
    for (range, wanted) in [("-8", &bytes[bytes.len() - 8..]), ("0-7", &bytes[..8])] {
        let got = site
            .login("bob", 1)
            .run(&format!("curl -sf -r {range} {ENDPOINT}/acme/ranges/resolve/main/model.bin"));
        assert_eq!(got.stdout, wanted);
    }
    assert_eq!(site.hub.count("BYTES acme/ranges/model.bin"), 16);
}

fn branches_and_kernels_are_those_of_the_hub(site: &Site) {
    let bob = site.login("bob", 1);
    let main = || {
        bob.json(&format!("curl -sf {ENDPOINT}/api/models/acme/branches/refs"))["branches"][0]["targetCommit"]
            .clone()
    };
    let old = main();
    site.hub.commit("acme/branches", &[("c.json", Pattern::new(1, 5))]);
    eventually("the new commit is listed", || main() != old);

    let kernel = bob.job(Pins::Hub2).fetches("acme/fast --type kernel", &model("new")[..1]);
    assert!(kernel.starts_with("/hf/hub/.uid-61002/kernels--acme--fast/"));
    bob.sees(&format!("curl -sf {ENDPOINT}/api/organizations/acme/overview"), "trustedKernelPublisher");
}

fn downloads_wait_for_their_turn(site: &Site) {
    site.hub.get("/_pace?bytes=400");
    let all = format!(
        "curl -sS --fail --parallel --parallel-immediate --parallel-max {MANY} '{ENDPOINT}/acme/many/resolve/main/[1-{MANY}]' | wc -c"
    );
    assert_eq!(site.login("bob", 1).ok(&all), (MANY * 1_000).to_string());
    site.hub.get("/_pace?bytes=0");
}

fn a_file_costs_one_request_and_limits_mean_waiting(site: &Site) {
    let bob = site.login("bob", 1);
    site.hub.get("/_cdn");
    site.hub.get("/_limit?requests=2&seconds=2");
    bob.ok("hfcache pull acme/large; hfcache verify acme/large");
    let resolved = ["1", "2", "3"].map(|name| site.hub.count(&format!("RESOLVE acme/large/{name}")));
    assert_eq!((resolved, site.hub.count("TOKENS")), ([1; 3], 0));
    assert!((1..=4).contains(&site.hub.count("LIMITED")), "{}", site.hub.counts());
}

fn an_address_expires_during_a_download(site: &Site) {
    let bob = site.login("bob", 1);
    for control in ["limit?requests=1000&seconds=1", "cdn?seconds=1", "pace?bytes=2000000"] {
        site.hub.get(&format!("/_{control}"));
    }
    bob.ok("hfcache pull acme/slow; hfcache verify acme/slow");
    assert!(site.hub.count("RESOLVE acme/slow/1") > 1);
    assert_eq!(site.hub.count("BYTES acme/slow/1"), SLOW);
}

fn a_branch_moves_with_the_last_of_many_files(site: &Site) {
    let bob = site.login("bob", 1);
    let main = || bob.ok("cat /hf/hub/models--acme--shards/refs/main");
    bob.ok("hfcache pull acme/shards");
    let old = main();
    let names = ["1", "2", "3", "4", "5"];
    site.hub
        .commit("acme/shards", &names.map(|name| (name, Pattern::new(500 + name.as_bytes()[0] as u64, 9))));
    let newest = || bob.json(&format!("curl -sf {ENDPOINT}/api/models/acme/shards"))["sha"].clone();
    eventually("the new commit is known", || newest() != old);
    for name in ["5", "3", "1", "2", "4"] {
        assert_eq!(main(), old, "before file {name}");
        bob.ok(&format!("hfcache pull acme/shards --include {name}"));
    }
    assert_eq!(newest(), main());
}

fn ls_takes_large_repositories_from_the_counters(site: &Site) {
    let bob = site.login("bob", 1);
    let row = || bob.ok("hfcache ls | grep acme/wide | xargs");
    bob.ok("hfcache pull acme/wide --exclude 7");
    assert!(
        row().starts_with("acme/wide 2.0 MiB 1023 ") && row().ends_with(" 1023 of 1024 files"),
        "{}",
        row()
    );
    bob.ok("hfcache pull acme/wide");
    assert!(
        row().starts_with("acme/wide 2.0 MiB 1024 ") && row().ends_with(" ago main download"),
        "{}",
        row()
    );
    let looks = |command: &str| -> u64 {
        let count = format!(
            "strace -f -o calls {command} >/dev/null; grep -c 'wide/snapshots/.*/[0-9]' calls || true"
        );
        bob.ok(&count).parse().expect("a number")
    };
    assert!(looks("hfcache ls") == 0 && looks("hfcache ls --json") >= WIDE);
}

const CHECKS: &[Check<Site>] = &[
    ("gated", |site| only_those_with_access_get_it(site, "gated", "gate")),
    ("passing_trouble_is_waited_out", passing_trouble_is_waited_out),
    ("all_names_lead_to_one_copy", all_names_lead_to_one_copy),
    ("a_small_range_downloads_nothing_else", a_small_range_downloads_nothing_else),
    ("branches_and_kernels_are_those_of_the_hub", branches_and_kernels_are_those_of_the_hub),
    ("a_branch_moves_with_the_last_of_many_files", a_branch_moves_with_the_last_of_many_files),
    ("a_file_costs_one_request_and_limits_mean_waiting", a_file_costs_one_request_and_limits_mean_waiting),
];

/// `numbered` has repositories whose files are named by numbers: the name, the number of files, and their size.
fn start(name: &str, numbered: &[(&str, u64, u64)]) -> Option<Site> {
    let site = Site::new(name, 2, |repos| {
        for (seed, &(repo, files, size)) in (10_000..).step_by(10_000).zip(numbered) {
            for number in 1..=files {
                Hub::put(repos, repo, &[(&number.to_string(), Pattern::new(seed + number, size))]);
            }
        }
        for name in MODELS {
            Hub::put(repos, &format!("acme/{name}"), &model(name));
        }
        Hub::put(repos, "kernels/acme/fast", &model("new")[..1]);
    })?;
    site.start_with("--upstream $HUB", "hub.recheck=1s");
    Some(site)
}

#[test]
fn the_gateway_works_with_a_hub_like_the_real_one() {
    let Some(site) = start("upstream", &[("acme/shards", 5, 9), ("acme/large", 3, LARGE)]) else { return };
    Checks::run_all(&site, CHECKS);
}

#[test]
#[ignore = "daily cluster: downloads more than a thousand files, and waits for a minute"]
fn the_gateway_works_with_many_files_and_slow_downloads() {
    let numbered = [("acme/many", MANY, 1_000), ("acme/wide", WIDE, 2_048), ("acme/slow", 1, SLOW)];
    let Some(site) = start("upstream-slow", &numbered) else { return };
    Checks::run_all(
        &site,
        &[
            ("private", |site| only_those_with_access_get_it(site, "private", "hide")),
            ("passing_trouble_is_waited_out", passing_trouble_is_waited_out),
            ("ls_takes_large_repositories_from_the_counters", ls_takes_large_repositories_from_the_counters),
            ("downloads_wait_for_their_turn", downloads_wait_for_their_turn),
            ("an_invalid_list_is_asked_for_again", an_invalid_list_is_asked_for_again),
            ("an_address_expires_during_a_download", an_address_expires_during_a_download),
        ],
    );
}

#[test]
#[ignore = "daily clients: downloads 3 GiB"]
fn large_files_arrive_with_ten_requests_a_minute() {
    let files = [("1", 1), ("2", 2), ("3", 3)].map(|(name, seed)| (name, Pattern::new(seed, 1 << 30)));
    let Some(site) = Site::new("limited", 1, |repos| Hub::put(repos, "acme/huge", &files)) else { return };
    site.start("--upstream $HUB");
    site.hub.get("/_cdn");
    site.hub.get("/_limit?requests=10&seconds=60");
    let pull = site.login("bob", 0).start("hfcache pull acme/huge; hfcache verify acme/huge");
    hf::successful_output(&pull.wait_with_output().expect("wait for the download"));
    assert_eq!((site.hub.count("LIMITED"), site.hub.count("BYTES acme/huge/2")), (0, 1 << 30));
}

#[test]
#[ignore = "daily clients: installs olah"]
fn a_mirror_can_be_the_upstream() {
    let files = model("new");
    let Some(site) = Site::new("olah", 2, |repos| Hub::put(repos, "acme/new", &files)) else { return };
    let root = site.login("root", 0).using(Pins::Olah);
    let mirror = "127.0.0.1:8090";
    let mut olah = root.start(&format!(
        "exec >olah.log 2>&1 olah-cli --host 127.0.0.1 --port 8090 --mirror-netloc {mirror} --mirror-lfs-netloc {mirror} \
         --hf-scheme http --hf-netloc ${{HUB#http://}} --hf-lfs-netloc ${{HUB#http://}}"
    ));
    eventually("olah answers", || {
        root.run(&format!("curl -sf {mirror}/api/models/acme/new")).status.success()
    });
    site.start(&format!("--upstream http://{mirror}"));
    let bob = site.login("bob", 1).job(Pins::Hub2);
    bob.fetches("acme/new", &files);
    bob.sees("hfcache verify acme/new; hfcache ls acme/new", "complete");
    bob.refused("hfcache pull acme/typo", "acme/typo");
    olah.kill().and_then(|()| olah.wait()).expect("stop olah");
}

#[test]
#[ignore = "release clients: installs llama.cpp"]
fn llama_cpp_loads_a_model_by_name() {
    let programs = std::env::var("HFCACHE_LLAMA").expect("HFCACHE_LLAMA names the programs of llama.cpp");
    let mut file = PathBuf::new();
    let publish = |repos: &Path| {
        Hub::put(repos, "acme/tiny-GGUF", &[("tiny-Q8_0.gguf", Pattern::new(1, 100_000))]);
        file = repos.join("acme/tiny-GGUF/tiny-F32.gguf");
        hf::successful_output(
            &hf::script(Pins::Gguf, "tiny_gguf.py").arg(&file).output().expect("write a model"),
        );
        Hub::put(repos, "acme/part-GGUF", &[("part-F16.gguf", Pattern::new(2, 100_000))]);
        std::fs::copy(&file, repos.join("acme/part-GGUF/part-Q4_K_M.gguf")).expect("copy the model");
    };
    let Some(site) = Site::new("llama", 2, publish) else { return };
    site.start("--upstream $HUB");
    // llama.cpp can exit before it has printed everything, so this looks at the state that it saves. It returns
    // the number of tokens, from the header, and a checksum of the tokens and their activations.
    let complete = |login: &Login<'_>, model: &str| {
        login.ok(&format!(
            "{programs}/llama-completion {model} -t 1 -p hello -n 24 --temp 0 --ignore-eos -no-cnv \
             --prompt-cache saved --prompt-cache-all >/dev/null &&
             od -An -tu4 -j8 -N4 saved && cksum saved && rm saved"
        ))
    };
    let wanted = complete(&site.login("root", 0), &format!("-m {}", file.display()));
    assert_eq!(wanted.split_whitespace().next(), Some("32"), "the tokens of the prompt and the answer");
    let [alice, bob] = ["alice", "bob"].map(|user| site.login(user, 1).after("eval \"$(hfcache env)\""));
    assert_eq!(complete(&alice, "-hf acme/tiny-GGUF:F32"), wanted);
    assert_eq!(complete(&bob, "-hf acme/tiny-GGUF:F32"), wanted);
    // Offline, it looks into every repository that the cache lists.
    site.login("root", 0).ok("mkdir -p /hf/hub/models--acme--closed/snapshots; chmod 700 /hf/hub/*closed");
    assert_eq!(complete(&bob, "-hf acme/tiny-GGUF:F32 --offline"), wanted);
    assert_eq!(site.hub.count("BYTES acme/tiny-GGUF/tiny-Q8_0.gguf"), 0);
    // Without a tag, it takes Q4_K_M, whatever others have fetched.
    alice.ok("hfcache pull acme/part-GGUF --include '*F16*'");
    assert_eq!(complete(&bob, "-hf acme/part-GGUF"), wanted);
    assert_eq!(alice.stored_at_home() + &bob.stored_at_home(), "");
    hf::check_tool("| llama.cpp with `-hf` | loads | loads | loads | | none |");
    let endpoint = site.login("carol", 1).after(&format!("export HF_ENDPOINT={ENDPOINT}"));
    assert_eq!(complete(&endpoint, "-hf acme/tiny-GGUF:F32"), wanted);
}
