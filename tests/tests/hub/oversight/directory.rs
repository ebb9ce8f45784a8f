//! While the directory service is away, users keep their names and groups.

use super::{job, site};

/// Like SSSD or LDAP without a server: nothing is found.
const OUTAGE: &str = "printf '#!/bin/sh\\nexit 2\\n' >/run/getent; chmod 755 /run/getent; mount --bind /run/getent /usr/bin/getent";

#[test]
fn an_outage_ends_no_pin_and_stops_no_upload() {
    let Some(site) = site("directory", 1) else { return };
    let (root, alice) = (site.login("root", 0), job(&site, "alice", 0));
    alice.ok("echo 1 >w; hf upload alice/run w; hf upload lab/model w --private");
    site.login("carol", 0).ok("hfcache pin lab/model");
    site.settle();

    site.machine(0).ok(OUTAGE);
    // The new process only has what the last one has saved.
    site.configure("hub.recheck=1h", true);
    alice.ok("echo 2 >w; hf upload alice/run w; hf upload lab/model w; hf upload alice/new w --private");
    assert_eq!(alice.ok("load alice/run w; load lab/model w"), "2\n2");
    root.ok("hfcache share repo lab/model --user 61002");
    site.settle();
    root.ok("ls /hf/hub/models--lab--model/.pins/*@61003");
}
