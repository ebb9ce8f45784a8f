//! The rules of the cluster hold at every interface, without a restart.

use super::{job, publish, site};
use hfcache_tests::site::Site;
use hfcache_tests::wait;
use std::time::Duration;

#[test]
fn rules_hold_for_downloads_uploads_imports_and_bundles() {
    let Some(site) = site("rules", 2) else { return };
    let (root, alice) = (site.login("root", 1), job(&site, "alice", 1));
    root.ok("hfcache pull acme/evil acme/good; hfcache bundle create acme/evil -o bundle");
    alice.ok("mkdir m; echo {} >m/config.json; echo weights >m/w.bin");
    alice.refused("hfcache managed set --deny 'bob/*'", "root");
    root.refused("hfcache managed set --deny 'a[b'", "invalid pattern");
    root.refused("hfcache managed set --deny acme/evil@main", "write acme/evil without @main");

    for (rule, reason) in [
        ("--deny '*/evil'", "its name"),
        ("--licenses mit", "its license (other)"),
        ("--deny-files '*.bin'", "pytorch_model.bin"),
    ] {
        let told = root.ok(&format!("hfcache managed set {rule} --dry-run"));
        assert!(told.contains("acme/evil") && told.contains(reason) && !told.contains("acme/good"), "{told}");
    }
    root.ok("hfcache bundle import --unsigned bundle; hfcache managed set --deny '*/evil'");
    assert_eq!(alice.ok("load acme/evil pytorch_model.bin"), "evil", "what is cached stays");
    root.ok("hfcache rm acme/evil --yes --force");

    for (rule, reason) in [
        ("--deny '*/evil'", "to this cluster; please ask hpc@example.org"),
        ("--deny none --allow acme/good,bob/*", "to this cluster; please ask"),
        ("--allow none --licenses mit", "because of its license"),
        ("--licenses none --deny-files '*.{pkl,bin}'", "because of its type"),
    ] {
        root.ok(&format!("hfcache managed set {rule}"));
        // For so long, a node remembers the last refusal.
        wait::let_pass(Duration::from_secs(2));
        alice.sees("curl -sSI $HF_ENDPOINT/acme/evil/resolve/main/pytorch_model.bin", reason);
        alice.refused("hf upload alice/evil m", reason);
        alice.refused("hfcache import m --as alice/evil", reason);
        root.refused("hfcache bundle import --unsigned bundle", reason);
        // A copy has only what is stored.
        let stored =
            root.ok("tar -cf all.tar -C /hf hub; tar -tf all.tar | grep '/snapshots/.*[.]bin$' || true");
        assert_eq!(stored, "", "{rule}");
    }
    alice.sees("hfcache managed status", "*.{pkl,bin}");

    // The keys of a gateway hold beside them.
    root.ok("hfcache managed set --deny-files none");
    site.configure(r#"'hub.deny=["copycat/*"]'"#, true);
    alice.refused("load copycat/evil config.json", "may not be downloaded");
    assert_eq!(alice.ok("load acme/evil pytorch_model.bin"), "evil");
}

/// This Hub names no licence in its descriptions, as the real one does for kernels.
#[test]
fn the_card_names_the_licence() {
    let Some(site) = Site::new("licences", 1, |repos| {
        for (repo, license) in [
            ("kernels/acme/open", "apache-2.0"),
            ("kernels/acme/closed", "cc-by-nc-4.0"),
            ("acme/open", "other\nlicense_name: open-model"),
            ("acme/closed", "other\nlicense_name: non-commercial"),
        ] {
            publish(repos, repo, license, "w.bin", "weights");
        }
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    let root = site.login("root", 0);
    root.ok("hfcache managed set --licenses apache-2.0,open-model; hfcache pull kernels/acme/open acme/open");
    root.refused("hfcache pull kernels/acme/closed", "its license (cc-by-nc-4.0)");
    root.refused("hfcache pull acme/closed", "its license (non-commercial)");
}

#[test]
fn a_rule_means_what_was_typed_or_is_refused() {
    let Some(site) = site("typed-rules", 1) else { return };
    let (root, alice) = (site.login("root", 0), site.login("alice", 0));
    let is_kept_out = |reason| alice.refused("hfcache pull acme/evil", reason);
    for (rule, reason) in [
        ("--deny-files '*.pkl *.bin'", "because of its type"),
        ("--deny-files none --deny \"$(printf 'acme/a\\r\\nacme/evil\\r\\n')\"", "may not be"),
        ("--deny https://huggingface.co/acme/evil/tree/main", "may not be"),
        ("--deny https://huggingface.co/acme", "may not be"),
        ("--deny none --licenses 'apache-2.0 mit'", "because of its license"),
    ] {
        root.ok(&format!("hfcache managed set {rule}"));
        // For so long, a node remembers the last refusal.
        wait::let_pass(Duration::from_secs(2));
        is_kept_out(reason);
    }
    let planned = alice.ok("hfcache pull acme/good --include 'config.json *.md' --dry-run");
    assert!(planned.contains("README.md") && planned.contains("config.json") && !planned.contains("model.s"));
    root.refused("hfcache managed set --deny acme/evil/main", "no repository can match");
    root.refused("hfcache managed set --licenses ''", "`none` empties the list");
    root.refused(r#"hfcache config set 'hub.deny_files=["^.*bin$"]'"#, "no file can match");

    // Lists that were stored without being split.
    root.ok(r#"echo '{"rules": {"deny_files": ["*.pkl *.bin"], "deny": ["a/b/c"]}}' >/hf/hub/.managed"#);
    wait::let_pass(Duration::from_secs(2));
    is_kept_out("because of its type");
    root.sees("hfcache managed set --contact me", r#"no repository can match "a/b/c""#);
}
