use super::*;
use std::fs;
use std::os::unix::fs::PermissionsExt;

#[test]
fn what_was_saved_is_loaded() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("identity");
    let identity = Identity::new_cluster().unwrap();
    assert!(!Identity::exists(&dir));
    identity.save(&dir).unwrap();
    assert!(Identity::exists(&dir));
    let back = Identity::load(&dir).unwrap();
    assert_eq!((back.cluster, back.node), (identity.cluster, NodeId(1)));
    assert_eq!(back.key.hash(), identity.key.hash());
    assert_eq!(back.gossip_secret(), identity.gossip_secret());
    for (name, mode) in [("node.key", 0o600), ("gossip.key", 0o600), ("cluster.toml", 0o644)] {
        assert_eq!(fs::metadata(dir.join(name)).unwrap().permissions().mode() & 0o777, mode, "{name}");
    }
}

#[test]
fn a_crash_while_the_key_is_replaced_leaves_one_of_both() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("identity");
    let identity = Identity::new_cluster().unwrap();
    identity.save(&dir).unwrap();
    let next = Identity::generate_next_key(&dir).unwrap();
    let loaded = || Identity::load(&dir).unwrap().key.hash();
    assert_eq!(loaded(), identity.key.hash());
    // It crashed right after the decision.
    Identity { key: next.clone(), ..identity.clone() }.save_cluster(&dir).unwrap();
    assert_eq!(loaded(), next.hash());
    identity.use_next_key(&dir, next.clone()).unwrap();
    assert_eq!(loaded(), next.hash());
    assert!(!dir.join("next.key").exists());
}

#[test]
fn a_missing_or_torn_file_is_named_with_the_way_back() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("identity");
    let identity = Identity::new_cluster().unwrap();
    for name in ["node.key", "gossip.key", "cluster.toml"] {
        identity.save(&dir).unwrap();
        let path = dir.join(name);
        let whole = fs::read(&path).unwrap();
        for cut in [0, 1, whole.len() / 2, whole.len() - 5] {
            fs::write(&path, &whole[..cut]).unwrap();
            let e = Identity::load(&dir).unwrap_err();
            let said = e.to_string();
            assert!(said.contains(path.to_str().unwrap()), "{name} cut to {cut}: {said}");
            assert!(matches!(e.kind(), Kind::Corrupt | Kind::Version), "{name} cut to {cut}: {said}");
        }
        fs::remove_file(&path).unwrap();
        let e = Identity::load(&dir).unwrap_err();
        assert_eq!(e.kind(), Kind::NotFound);
        assert!(e.to_string().contains("is missing; "), "{e}");
    }
}

#[test]
fn the_key_of_another_node_is_refused() {
    let temporary = tempfile::tempdir().unwrap();
    let [dir, other] = ["own", "other"].map(|name| temporary.path().join(name));
    Identity::new_cluster().unwrap().save(&other).unwrap();
    for name in ["node.key", "cluster.toml"] {
        Identity::new_cluster().unwrap().save(&dir).unwrap();
        fs::copy(other.join(name), dir.join(name)).unwrap();
        assert_eq!(Identity::load(&dir).unwrap_err().kind(), Kind::Corrupt, "{name}");
    }
}

#[test]
fn a_newer_format_is_refused_as_such() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("identity");
    Identity::new_cluster().unwrap().save(&dir).unwrap();
    let path = dir.join("cluster.toml");
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, text.replace("version = 2", "version = 3\nmore = true")).unwrap();
    let e = Identity::load(&dir).unwrap_err();
    assert_eq!(e.kind(), Kind::Version);
    assert!(e.to_string().contains("version 3"), "{e}");
}

#[test]
fn the_number_of_the_run_grows_and_survives_damage() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("identity");
    let first = next_run(&dir).unwrap();
    let second = next_run(&dir).unwrap();
    assert!(second > first);
    fs::write(dir.join("generation"), "99999999999999\n").unwrap();
    assert_eq!(next_run(&dir).unwrap(), 100_000_000_000_000);
    fs::write(dir.join("generation"), "torn").unwrap();
    assert!(next_run(&dir).unwrap() > 1_700_000_000);
}

#[test]
fn a_node_key_is_made_once() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("identity");
    let key = NodeKey::load_or_create(&dir).unwrap();
    assert_eq!(NodeKey::load_or_create(&dir).unwrap().hash(), key.hash());
    fs::write(dir.join("node.key"), "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n")
        .unwrap();
    assert_eq!(NodeKey::load_or_create(&dir).unwrap_err().kind(), Kind::Corrupt);
}
