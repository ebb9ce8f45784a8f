//! Every encoded message of this crate, and the files and tokens that outlive a program version.

use crate::frame::{Failure, decode_error, encode_error};
use crate::identity::{ClusterId, Identity};
use crate::join::token::{JoinToken, Seed};
use crate::join::{JoinGrant, JoinRequest, Message};
use crate::members::{Members, WhoReply};
use hfcache_base::golden::Golden;
use hfcache_base::meta::Timestamp;
use hfcache_base::{Epoch, Error, Kind, Member, NodeId};
use std::path::Path;

fn member(id: u64, addr: &str) -> Member {
    Member { id: NodeId(id), addr: addr.parse().unwrap(), key: [id as u8; 32] }
}

#[test]
fn messages_are_written_as_ever() {
    let mut golden = Golden::new(include_str!("../tests/golden/messages.txt"));
    let name = "node2".to_owned();
    let domain = "rack".to_owned();
    let request = JoinRequest { name, listen: "10.0.0.2:7000".parse().unwrap(), domain, storage: true };
    let cluster = ClusterId([7; 16]);
    let token_id = "ab12".to_owned();
    let message = Message { cluster, token_id, secret: [8; 32], request, version: 9, is_light: true };
    golden.writes("join-9", &message);
    let members = vec![member(1, "10.0.0.1:7000"), member(2, "[fd00::2]:7000")];
    let mut known = Members::default();
    known.replace(Epoch(300), &members);
    let node = NodeId(2);
    let gossip_key = [9; 32];
    let epoch = Epoch(300);
    golden.writes("grant", &JoinGrant { cluster, generation: 3, node, gossip_key, epoch, members });
    golden.writes("who", &WhoReply(known.introduce(&[2; 32])));
    golden.writes("who-unknown", &WhoReply(known.introduce(&[3; 32])));
    let error = Error::new(Kind::Exists, "message");
    golden.writes("error", &Failure(error.kind(), error.to_string()));
    golden.finish();
    let back = decode_error(&encode_error(&error));
    assert_eq!((back.kind(), back.to_string()), (error.kind(), error.to_string()));
}

#[test]
fn identities_and_tokens_of_older_versions_are_read() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let identity = Identity::load(&golden.join("identity-2")).unwrap();
    assert_eq!(
        (identity.cluster(), identity.generation(), identity.node()),
        (ClusterId([7; 16]), 3, NodeId(2))
    );
    assert_eq!(identity.gossip_secret(), [9; 32]);

    let seed = |addr: &str, key| Seed { addr: addr.parse().unwrap(), key: [key; 32] };
    let seeds = vec![seed("10.0.0.1:7000", 1), seed("[fd00::2]:7000", 2)];
    let cluster = ClusterId([7; 16]);
    let id = "ab12".to_owned();
    let expires = Timestamp(1 << 60);
    let token = JoinToken { cluster, id, secret: [8; 32], seeds, expires };
    let text = include_str!("../tests/golden/token-2.txt").trim_end();
    assert_eq!((text.parse().ok(), text), (Some(token.clone()), token.to_string().as_str()));
}
