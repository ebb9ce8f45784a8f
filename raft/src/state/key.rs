//! Keys. Numbers are big endian, so that they sort correctly. Part of the on-disk format.

use hfcache_base::limits::NAME_MAX;
use hfcache_base::meta::{Subject, Timestamp, TrashId, name_cookie};
use hfcache_base::{ChunkId, InodeId, Kind, NodeId, SessionId};

/// Counters, state time and totals.
pub(crate) const COUNTERS: &[u8] = b"counters";
pub(crate) const MAP: &[u8] = b"map";
/// Shared directories.
pub(crate) const SHARES: &[u8] = b"shares";

/// Keys that members are about to use.
pub(crate) const NEXT_KEYS: &[u8] = b"next-keys";

pub(crate) const GOSSIP_KEY: &[u8] = b"gossip-key";

/// Members that are expected to be away.
pub(crate) const MAINTENANCE: &[u8] = b"maintenance";

/// How long deleted files are kept.
pub(crate) const TRASH: &[u8] = b"trash";

/// Number of trash entries.
pub(crate) const TRASH_ENTRIES: &[u8] = b"trash-entries";

/// How many rows of the index were mended. Exists once the index is complete.
pub(crate) const INDEX: &[u8] = b"index";

/// How far the build or a check of the index has come.
pub(crate) const INDEX_PASS: &[u8] = b"index-pass";

/// What a session has at an inode.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(crate) enum Item {
    /// Held or queued locks, or the delegation.
    Lock = 0,
    /// A hold on an anonymous inode.
    Hold = 1,
    /// An anonymous inode that the session has created, and may link.
    Linkable = 2,
}

pub(crate) fn inode(ino: InodeId) -> [u8; 8] {
    ino.0.to_be_bytes()
}

pub(crate) fn chunk(id: ChunkId) -> [u8; 8] {
    id.0.to_be_bytes()
}

pub(crate) fn session(id: SessionId) -> [u8; 8] {
    id.0.to_be_bytes()
}

pub(crate) fn node(id: NodeId) -> [u8; 8] {
    id.0.to_be_bytes()
}

/// What the keys of the light members of one machine start with. Names contain no NUL.
pub(crate) fn place(addr: std::net::SocketAddr, name: &str) -> Vec<u8> {
    format!("{addr} {name}\0").into_bytes()
}

fn pair(a: u64, b: u64) -> [u8; 16] {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&a.to_be_bytes());
    key[8..].copy_from_slice(&b.to_be_bytes());
    key
}

/// Extents are keyed by their end.
pub(crate) fn extent(ino: InodeId, end: u64) -> [u8; 16] {
    pair(ino.0, end)
}

pub(crate) fn reply(session: SessionId, sequence: u64) -> [u8; 16] {
    pair(session.0, sequence)
}

pub(crate) fn item(session: SessionId, ino: InodeId, what: Item) -> [u8; 17] {
    let mut key = [what as u8; 17];
    key[..16].copy_from_slice(&pair(session.0, ino.0));
    key
}

pub(crate) fn subject(of: Subject) -> [u8; 9] {
    let (kind, number) = match of {
        Subject::Tree(ino) => (0, ino.0),
        Subject::User(uid) => (1, u64::from(uid)),
        Subject::Group(gid) => (2, u64::from(gid)),
    };
    let mut key = [kind; 9];
    key[1..].copy_from_slice(&number.to_be_bytes());
    key
}

pub(crate) fn subject_of(key: &[u8]) -> Option<Subject> {
    let number = u64::from_be_bytes(key.get(1..9)?.try_into().ok()?);
    let id = u32::try_from(number);
    match key.first()? {
        0 => Some(Subject::Tree(InodeId(number))),
        1 => Some(Subject::User(id.ok()?)),
        2 => Some(Subject::Group(id.ok()?)),
        _ => None,
    }
}

/// A directory that is delegated to a session.
pub(crate) fn delegated(session: SessionId, dir: InodeId) -> [u8; 16] {
    pair(session.0, dir.0)
}

/// How many names an inode has in a directory.
pub(crate) fn names(ino: InodeId, dir: InodeId) -> [u8; 16] {
    pair(ino.0, dir.0)
}

/// The directory of a [`names`] or [`delegated`] key.
pub(crate) fn second_inode(key: &[u8]) -> Option<InodeId> {
    Some(InodeId(u64::from_be_bytes(key.get(8..16)?.try_into().ok()?)))
}

/// Trash entries sorted by time of deletion. Times before 1970 are clamped: such an entry would only expire
/// late.
pub(crate) fn trash_order(id: TrashId) -> [u8; 16] {
    pair(id.at.0.max(0).cast_unsigned(), id.ino.0)
}

pub(crate) fn trash_id(key: &[u8]) -> Option<TrashId> {
    let at = i64::try_from(first_number(key)?).ok()?;
    let ino = u64::from_be_bytes(key.get(8..16)?.try_into().ok()?);
    (key.len() == 16).then_some(TrashId { at: Timestamp(at), ino: InodeId(ino) })
}

pub(crate) fn item_parts(key: &[u8]) -> Option<(InodeId, Item)> {
    let ino = u64::from_be_bytes(key.get(8..16)?.try_into().ok()?);
    match key.get(16..)? {
        [0] => Some((InodeId(ino), Item::Lock)),
        [1] => Some((InodeId(ino), Item::Hold)),
        [2] => Some((InodeId(ino), Item::Linkable)),
        _ => None,
    }
}

pub(crate) fn first_number(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(..8)?.try_into().ok()?))
}

/// Nonces of a node's newest sessions.
pub(crate) fn nonces(node: NodeId) -> Vec<u8> {
    [b"nonces/".as_slice(), &node.0.to_be_bytes()].concat()
}

/// What members may do.
pub(crate) const RIGHTS: &[u8] = b"rights/";

pub(crate) fn rights(node: NodeId) -> Vec<u8> {
    [RIGHTS, &node.0.to_be_bytes()].concat()
}

/// The node of a [`rights`] key.
pub(crate) fn rights_of(key: &[u8]) -> Option<NodeId> {
    first_number(key.strip_prefix(RIGHTS)?).map(NodeId)
}

/// What the nodes that join with a token may do.
pub(crate) fn token_rights(id: &str) -> Vec<u8> {
    [b"token-rights/", id.as_bytes()].concat()
}

pub(crate) fn xattr(ino: InodeId, name: &[u8]) -> Vec<u8> {
    [&ino.0.to_be_bytes(), name].concat()
}

/// The position in a directory at which a listing from `hash` on starts.
pub(crate) fn dentries(parent: InodeId, hash: u64) -> [u8; 16] {
    pair(parent.0, hash)
}

pub(crate) fn dentry(parent: InodeId, name: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(16 + name.len());
    key.extend_from_slice(&dentries(parent, name_cookie(name)));
    key.extend_from_slice(name);
    key
}

pub(crate) fn dentry_parts(key: &[u8]) -> Option<(u64, &[u8])> {
    let hash = u64::from_be_bytes(key.get(8..16)?.try_into().ok()?);
    Some((hash, key.get(16..)?))
}

pub(crate) fn check_name(name: &[u8]) -> Result<(), Kind> {
    if name.len() > NAME_MAX {
        return Err(Kind::NameTooLong);
    }
    let special = name.is_empty() || name == b"." || name == b"..";
    if special || name.iter().any(|b| *b == b'/' || *b == 0) {
        return Err(Kind::Invalid);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_hash_is_fixed_for_ever() {
        assert_eq!(name_cookie(b""), hfcache_base::placement::mix(0xcbf2_9ce4_8422_2325) >> 1);
        for name in [b"a".as_slice(), b"config.json", &[255; 255]] {
            assert!((3..i64::MAX as u64).contains(&name_cookie(name)));
        }
        assert_eq!(dentry_parts(&dentry(InodeId(7), b"x")), Some((name_cookie(b"x"), b"x".as_slice())));
    }
}
