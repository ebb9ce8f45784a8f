//! Readers travel with a bundle: wherever it was made, an import opens nothing that the Hub keeps closed.

use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks};
use serde_json::{Value, json};

const MODELS: [&str; 3] = ["gated", "open", "private"];
const TOOLS: &str = r#"
H=/hf/hub; ALL="acme/gated acme/open acme/private"
online() { HF_ENDPOINT=$HUB HF_TOKEN=hf_admin "$@"; }
forget() { rm -rf $H/models--*; }
bring() { hfcache bundle import "$@" --unsigned; }
"#;

fn weights(seed: u64) -> [(&'static str, Pattern); 1] {
    [("model.bin", Pattern::new(seed, 70_000))]
}

fn root(site: &Site) -> Login<'_> {
    site.login("root", 0).after(TOOLS)
}

/// The models whose weights a user without a token can read.
fn open_to_bob(site: &Site) -> String {
    let read = "for model in gated open private; do \
                if cat /hf/hub/models--acme--$model/snapshots/*/model.bin >/dev/null 2>&1; then echo $model; fi; done | xargs";
    site.login("bob", 0).ok(read)
}

/// Imports a bundle into the empty cache, where all models must arrive whole. Returns those that are public.
#[track_caller]
fn arrive(site: &Site, arguments: &str) -> String {
    let root = root(site);
    root.ok(&format!("forget; bring {arguments}"));
    for (seed, model) in (1..).zip(MODELS) {
        let hash =
            root.ok(&format!("cat $H/models--acme--{model}/snapshots/*/model.bin | sha256sum | cut -c -64"));
        assert_eq!(hash, weights(seed)[0].1.sha256(), "{model} of {arguments}");
    }
    open_to_bob(site)
}

fn recorded(site: &Site, bundle: &str) -> Value {
    let seen = root(site).json(&format!("hfcache bundle inspect {bundle} --json"));
    seen["repositories"].as_array().expect("a list").iter().map(|repo| repo["visibility"].clone()).collect()
}

fn each_source_records_the_answer_of_the_hub(site: &Site) {
    root(site).ok("online hfcache bundle create --backup --cache laptop -o saved");
    for bundle in ["downloaded", "packed", "saved"] {
        assert_eq!(recorded(site, bundle), json!(["gated", "public", "private"]), "{bundle}");
        assert_eq!(arrive(site, bundle), "open", "{bundle}");
        assert_eq!(root(site).ok(&format!("find {bundle} -type f -perm /077")), "");
    }
    // These commits have come into the cluster by a bundle.
    root(site).ok("forget; bring packed $ALL --public; hfcache bundle create --all -o onward");
    assert_eq!(open_to_bob(site), "gated open private");
    assert_eq!(arrive(site, "onward"), "open");
    root(site).ok("hfcache bundle create --backup -o backup");
    assert_eq!(arrive(site, "backup"), "open");
    // The cache that a download has filled is no way around it.
    root(site).ok("forget; hfcache import downloads");
    assert_eq!(open_to_bob(site), "open");
}

fn the_commands_say_what_is_closed(site: &Site) {
    let root = root(site);
    let private = "it is private on the Hub";
    root.sees("online hfcache bundle create --all --cache laptop -o said", private);
    root.sees("hfcache bundle inspect said", &format!("not everybody, because {private}"));
    root.sees(
        "forget; bring said --dry-run",
        &format!("Only root would be able to read acme/private, because {private}"),
    );
    let said = root.ok("bring said");
    for words in ["Everybody can read acme/open.", "Only root can read acme/gated", "share repo", "--public"]
    {
        assert!(said.contains(words), "{said}");
    }
    root.ok("hfcache share repo acme/private --user bob");
    assert_eq!(open_to_bob(site), "open private");
}

fn only_a_name_opens_a_private_model(site: &Site) {
    assert_eq!(arrive(site, "packed --public"), "gated open");
    assert_eq!(arrive(site, "packed"), "open");
    for (arguments, wanted) in [
        ("--public --dry-run", "open"),
        ("--public", "gated open"),
        ("acme/private --public", "gated open private"),
    ] {
        root(site).ok(&format!("bring packed {arguments}"));
        assert_eq!(open_to_bob(site), wanted, "{arguments}");
    }
    root(site).ok("hfcache share repo acme/open --public --remove; bring packed --public");
    assert_eq!(open_to_bob(site), "gated private");
}

fn unknown_is_not_public(site: &Site) {
    let root = root(site);
    root.sees(
        "HF_HUB_OFFLINE=1 online hfcache bundle create --all --cache laptop -o offline",
        "has not said",
    );
    site.hub.get("/_down?kind=status503");
    root.sees("online hfcache bundle create --all --cache laptop -o outage", "has not said");
    site.hub.get("/_down");
    // Without a gateway, an import does not learn the answer either.
    root.ok("forget; hfcache import laptop --public; hfcache bundle create --all -o imported");
    for bundle in ["offline", "outage", "imported"] {
        assert_eq!(recorded(site, bundle), json!(["unknown", "unknown", "unknown"]), "{bundle}");
        assert_eq!(arrive(site, bundle), "", "{bundle}");
    }
    assert_eq!(arrive(site, "offline --public"), "gated open private");
}

fn bundles_without_the_record_open_whole(site: &Site) {
    let strip = r#"/usr/bin/python3 -c 'import json, sys
manifest = json.load(open(sys.argv[1]))
manifest["format_version"] = 1
for repo in manifest["repositories"]: del repo["visibility"]
json.dump(manifest, open(sys.argv[1], "w"))'"#;
    // A download has brought the Hub's description along.
    for (bundle, wanted) in [("downloaded", "open"), ("packed", "")] {
        root(site).ok(&format!("cp -a {bundle} old-{bundle}; {strip} old-{bundle}/manifest.json"));
        assert_eq!(arrive(site, &format!("old-{bundle}")), wanted, "{bundle}");
    }
}

fn a_folder_is_closed_if_the_hub_closes_its_name(site: &Site) {
    let root = root(site);
    root.ok("mkdir folder; echo weights >folder/model.bin");
    for (name, wanted) in [("gated", "gated"), ("private", "private"), ("own", "local")] {
        root.ok(&format!("online hfcache bundle create --folder folder --as acme/{name} -o folder-{name}"));
        assert_eq!(recorded(site, &format!("folder-{name}")), json!([wanted]));
    }
    root.ok("forget; for name in gated private own; do bring folder-$name; done");
    assert_eq!(open_to_bob(site), "");
    assert_eq!(site.login("bob", 0).ok("cat /hf/hub/.by-name/acme/own/model.bin"), "weights");
}

fn a_public_repository_gets_no_gated_content(site: &Site) {
    let root = root(site);
    root.ok("forget; mkdir own; echo own >own/README.md; hfcache import own --as acme/gated");
    root.refused("bring packed", "everybody may read it here");
    assert_eq!(open_to_bob(site), "");
}

fn a_shared_directory_is_no_different(site: &Site) {
    root(site).ok("forget; hfcache managed off");
    assert_eq!(arrive(site, "packed"), "open");
    root(site).ok("bring packed --public");
    assert_eq!(open_to_bob(site), "gated open");
    // Its clients download by themselves, so the command has to ask the Hub.
    root(site).ok(
        "forget; cp -r laptop/* $H; online hfcache bundle create --all -o shared; forget; hfcache managed on",
    );
    assert_eq!(recorded(site, "shared"), json!(["gated", "public", "private"]));
}

fn a_gateway_asks_the_hub(site: &Site) {
    root(site).ok("forget; HF_HUB_OFFLINE=1 hfcache bundle create --all --cache laptop -o silent");
    site.configure(&format!("hub.upstream={}", site.hub.endpoint()), true);
    for bundle in ["packed", "silent"] {
        assert_eq!(arrive(site, bundle), "open", "{bundle}");
    }
    let alice = site.login("alice", 0).job(Pins::Hub2).after("export HF_TOKEN=hf_admin");
    alice.fetches("acme/gated", &weights(1));
    assert_eq!(open_to_bob(site), "open");
}

const CHECKS: &[Check<Site>] = &[
    ("each_source_records_the_answer_of_the_hub", each_source_records_the_answer_of_the_hub),
    ("the_commands_say_what_is_closed", the_commands_say_what_is_closed),
    ("only_a_name_opens_a_private_model", only_a_name_opens_a_private_model),
    ("unknown_is_not_public", unknown_is_not_public),
    ("bundles_without_the_record_open_whole", bundles_without_the_record_open_whole),
    ("a_folder_is_closed_if_the_hub_closes_its_name", a_folder_is_closed_if_the_hub_closes_its_name),
    ("a_public_repository_gets_no_gated_content", a_public_repository_gets_no_gated_content),
    ("a_shared_directory_is_no_different", a_shared_directory_is_no_different),
    ("a_gateway_asks_the_hub", a_gateway_asks_the_hub),
];

#[test]
fn readers_travel_with_a_bundle() {
    let Some(site) = Site::new("bundle-readers", 1, |repos| {
        for (seed, model) in (1..).zip(MODELS) {
            Hub::put(repos, &format!("acme/{model}"), &weights(seed));
        }
    }) else {
        return;
    };
    site.hub.get("/_gate?repo=acme/gated&tokens=hf_admin");
    site.hub.get("/_hide?repo=acme/private&tokens=hf_admin");
    site.start("");
    root(&site).outside(Pins::Hub2).ok(
        "export HF_TOKEN=hf_admin; for repo in $ALL; do hf download $repo --cache-dir laptop; done
         hfcache bundle create --all --cache laptop -o packed
         hfcache bundle create $ALL --download --cache downloads -o downloaded",
    );
    Checks::run_all(&site, CHECKS);
}
