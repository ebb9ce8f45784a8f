//! Files of root that count for a user, and the default limit of users.

#![expect(clippy::unwrap_used, reason = "a failure ends the test")]

use super::support::*;
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView as _;
use hfcache_base::{Feature, InodeId, Kind, SessionId};

const CLUSTER: SessionId = SessionId(0);
const PAYER: Payer = Payer { uid: 7, gid: 8 };

fn upgrade(world: &mut World) {
    let nodes = world.view().map().unwrap().nodes.keys().map(|id| (*id, Feature::Payers.version())).collect();
    world.run(CLUSTER, Op::UpdateVersions(nodes)).unwrap();
}

fn blob(world: &mut World, session: SessionId, name: &str, len: u32) -> InodeId {
    let ino = world.file(session, ROOT, name);
    world.run(session, chown(ino, 0, 0)).unwrap();
    let chunk = world.chunk(session, len);
    world.run(session, commit(ino, vec![piece(chunk, 0, 0, len)], 0)).unwrap();
    ino
}

fn charge(ino: InodeId) -> Op {
    Op::SetXattr {
        ino,
        name: Payer::XATTR.to_vec(),
        value: PAYER.to_bytes(),
        mode: XattrMode::Any,
        kill_sgid: false,
    }
}

/// The bytes of root, of the payer and of their group.
fn used(world: &World) -> [u64; 3] {
    [Subject::User(0), Subject::User(7), Subject::Group(8)].map(|of| world.view().usage(of).unwrap().bytes)
}

#[test]
fn a_file_counts_for_its_payer_until_it_is_freed() {
    let (mut world, session) = World::new();
    let file = blob(&mut world, session, "f", 100);
    assert_eq!(world.run(session, charge(file)), Err(Kind::NotSupported));
    upgrade(&mut world);
    assert_eq!(used(&world), [100, 0, 0], "an upgrade changes nobody's usage");
    for (op, expected) in [
        (charge(file), [0, 100, 100]),
        (charge(file), [0, 100, 100]),
        (truncate(file, 60), [0, 60, 60]),
        (chown(file, 5, 5), [0, 0, 0]),
        (chown(file, 0, 0), [0, 60, 60]),
        (Op::SetTrash { retention: 3_600 }, [0, 60, 60]),
        (unlink(ROOT, "f"), [0, 60, 60]),
    ] {
        world.run(session, op.clone()).unwrap();
        assert_eq!(used(&world), expected, "{op:?}");
    }
    assert!(world.view().xattrs(file).unwrap().is_empty());
    let entry = world.view().trash(None, 1).unwrap().remove(0);
    assert_eq!(entry.payer, PAYER);
    world.run(session, Op::EmptyTrash(vec![entry.id])).unwrap();
    world.now += 11 * SECOND;
    world.run(CLUSTER, Op::Reap).unwrap();
    assert_eq!(used(&world), [0, 0, 0]);
}

#[test]
fn the_default_limits_users_without_a_limit_of_their_own() {
    let (mut world, session) = World::new();
    let default = quota(Subject::DEFAULT_USER, limit(99, None));
    assert_eq!(world.run(session, default.clone()), Err(Kind::Invalid));
    upgrade(&mut world);
    world.run(session, default).unwrap();
    let file = blob(&mut world, session, "f", 100);
    world.run(session, quota(Subject::User(7), limit(None, 5))).unwrap();
    assert_eq!(world.view().quota(Subject::User(7)).unwrap().limit, limit(99, 5));
    assert_eq!(world.run(session, charge(file)), Err(Kind::Quota));
    assert_eq!(used(&world), [100, 0, 0]);
    world.run(session, quota(Subject::User(7), limit(100, None))).unwrap();
    world.run(session, charge(file)).unwrap();
    assert_eq!(world.view().quotas_on(file).unwrap()[0].bytes_left(), Some(0));
}
