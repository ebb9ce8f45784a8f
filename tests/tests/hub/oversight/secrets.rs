//! Passwords, private names and requests stay out of sight, and nobody else's text controls a terminal.

use super::{job, publish, site};
use hfcache_tests::eventually;
use hfcache_tests::site::Site;

#[test]
fn no_password_of_an_upstream_or_a_proxy_is_printed() {
    let Some(site) = Site::new("passwords", 1, |repos| publish(repos, "acme/good", "mit", "w.bin", "good"))
    else {
        return;
    };
    let upstream = site.hub.endpoint().replace("://", "://nexus:sesame@");
    site.start_with(&format!("--upstream {upstream}"), "hub.upstream_token=hf_sesame log.level=debug");
    let root = site.login("root", 0);
    let is_quiet = |commands: &[&str]| {
        for command in commands {
            let said = root.ok(&format!("({command}) 2>&1 || true"));
            assert!(!said.is_empty() && !said.contains("sesame"), "{command}: {said}");
        }
    };
    let reports = [
        "hfcache pull acme/good acme/none",
        "hfcache ls acme/good --json",
        "hfcache status --json",
        "hfcache status --metrics",
        "hfcache doctor",
        "hfcache config show",
        "hfcache config show --json",
        "hfcache config set scrub=7d --dry-run",
        "curl -s http://127.0.0.1:8610/status.json 'http://127.0.0.1:8610/catalogue.json?name=acme/good'",
    ];
    is_quiet(&reports);
    root.sees("hfcache config show", "http://***@");
    root.sees("echo scrub=7d | hfcache config set --stdin --dry-run", &upstream);
    root.refused("hfcache config set 'hub.proxy=http://***@proxy'", "need the secret itself");
    is_quiet(&[
        "hfcache config set hub.upstream=nexus:sesame@host",
        "hfcache config set hub.upstream=http://nexus:1/sesame@host",
        "hfcache config set 'hub.proxy=http://me:sesame@['",
        "hfcache config set 'hub.deny=\"http://me:sesame@host\"'",
        "HF_ENDPOINT=nexus:sesame@host hfcache bundle create --download acme/good -o bundle",
        "hfcache pull acme/good --endpoint ftp://me:sesame@127.0.0.1:1",
    ]);

    // Nothing listens at this port of the test's own machine.
    site.machine(0).ok(
        "hfcache config set hub.proxy=http://me:sesame@127.0.0.1:1; systemctl restart hfcache; ls /hf/hub",
    );
    is_quiet(&reports[1..]);
    root.ok("sed -i 's/^upstream_token = .*/upstream_token = hf_sesame/' /var/lib/hfcache/hfcache.toml");
    root.refused("hfcache config check", "(upstream_token)");
    is_quiet(&["hfcache config check", "hfcache doctor"]);
    let log = site.log(0);
    assert!(log.contains("http://***@") && !log.contains("sesame"), "{log}");
}

#[test]
fn a_user_sees_neither_private_names_nor_the_requests_of_others() {
    let Some(site) = Site::new("names", 1, |_| ()) else { return };
    site.start("");
    let (root, carol) = (site.login("root", 0), site.login("carol", 0));
    let (alice, bob) = (job(&site, "alice", 0), job(&site, "bob", 0));
    root.ok("hfcache managed set --curators librarians");
    alice.ok("echo weights >w.bin; hf upload alice/open w.bin; hf upload alice/hush w.bin --private
        hf upload lab/hush w.bin --private; hfcache pin alice/hush; load alice/hush w.bin");
    root.ok("hfcache alias alice/hush-alias alice/hush");
    alice.refused("hfcache pull acme/hush-wanted", "acme/hush-wanted");
    bob.refused("hfcache pull acme/bobs", "acme/bobs");
    eventually("both requests are recorded", || root.ok("hfcache wanted --quiet").lines().count() == 2);

    let pages = "status.json catalogue.json space.json usage.json saving.json metrics api/models";
    let commands = "ls,ls --json,ls --copies,alias,du,space --json,status --json,top --json,usage --json,wanted --json,\
        verify,share ls,trash ls,withdraw,downloads --once,evict --unused-for 1s --dry-run,ls alice/hus";
    let everything = format!(
        "exec 2>&1; set +e; ls -laR /hf $HF_HUB_CACHE/ $HF_HUB_CACHE/.locks /hf/hub/.by-name/*
        for page in {pages}; do curl -s http://127.0.0.1:8610/$page; done
        hfcache {}; true",
        commands.replace(',', "; hfcache ")
    );
    let seen = bob.ok(&everything);
    assert!(seen.contains("models--alice--open") && seen.contains("acme/bobs"), "{seen}");
    let leaks: Vec<_> = seen.lines().filter(|line| line.contains("hush")).collect();
    assert!(leaks.is_empty(), "{leaks:#?}");
    bob.refused("cat /hf/hub/.wanted/models--acme--hush-wanted/61001.json", "Permission denied");
    bob.refused("stat /hf/hub/.wanted/models--acme--never", "Permission denied");

    assert_eq!(alice.ok("ls /hf/hub | grep -c hush; hfcache wanted --quiet"), "3\nacme/hush-wanted");
    assert_eq!(carol.ok("ls /hf/hub | grep hush"), "models--lab--hush");
    let in_container = "setpriv --reuid 1000 --regid 1000 --groups 62001 ls /hf/hub | grep hush";
    assert_eq!(site.machine(0).ok(in_container), "models--lab--hush");
    assert_eq!(carol.ok("hfcache wanted --quiet | xargs"), "acme/bobs acme/hush-wanted");

    root.ok("hfcache withdraw alice/hush --reason harmful");
    let refusal = bob.ok("curl -si http://127.0.0.1:8610/alice/open/resolve/main/w.bin; hfcache withdraw");
    assert!(refusal.contains("harmful") && !refusal.contains("hush"), "{refusal}");
}

#[test]
fn names_and_cards_send_no_control_characters_and_no_lines() {
    let Some(site) = site("terminal", 1) else { return };
    let repos = site.dir("upstream").join("repos");
    publish(&repos, "acme/good", r#""mit\e[2J\nFORGED""#, "w\x1b[2J\u{9b}\nFORGED.bin", "odd");
    site.hub.get("/_reload?repo=acme/good");
    let root = site.login("root", 0).after(r#"odd=$(printf '/hf/assets/a\033[2J\302\233\nFORGED')"#);
    root.ok(r#"mkdir "$odd"; echo 1 >"$odd/file"; hfcache quota set "$odd" --bytes 1G
        hfcache pull acme/good; hfcache bundle create acme/good -o bundle"#);
    for command in [
        "ls acme/good",
        "ls acme/good --json",
        "pull acme/good --dry-run",
        "bundle inspect bundle",
        "withdraw acme/good --reason x --dry-run",
        "managed set --licenses gpl --dry-run",
        r#"du "$odd""#,
        r#"du "$odd/none""#,
        r#"why "$odd""#,
        r#"why "$odd/none""#,
        "quota ls",
        r#"share set "$odd""#,
        "share ls",
        r#"import "$odd/none""#,
    ] {
        let said = root.ok(&format!("hfcache {command} 2>&1 || true"));
        let is_forged =
            |line: &str| line.trim_start().starts_with("FORGED") || line.contains(char::is_control);
        assert!(said.contains("FORGED") && !said.split('\n').any(is_forged), "{command}: {said:?}");
    }
}
