//! The rows of the index. Part of the on-disk format, see docs/formats/state.md.

use crate::kv::{Read, Table};
use crate::state::key;
use crate::state::record::{self, Body, InodeHead, TrashRecord};
use hfcache_base::meta::Usage;
use hfcache_base::seam::index::{is_compound, name_order};
use hfcache_base::{InodeId, Result};

/// The first byte of a key.
const NAME: u8 = 0;
const FILE: u8 = 1;
const HASH: u8 = 2;
const LINK: u8 = 3;
const TRASHED: u8 = 4;
pub(super) const SUM: u8 = 5;
const ALIAS: u8 = 6;

const DIGITS: &[u8; 16] = b"0123456789abcdef";

/// A hash as its number of bytes and these bytes; `None` if it is no hash.
fn pack(hash: &[u8]) -> Option<Vec<u8>> {
    if !matches!(hash.len(), 40 | 64) {
        return None;
    }
    let value = |digit: u8| DIGITS.iter().position(|known| *known == digit).map(|value| value as u8);
    let bytes = hash.as_chunks().0.iter().map(|&[high, low]| Some(value(high)? << 4 | value(low)?));
    std::iter::once(Some(hash.len() as u8 / 2)).chain(bytes).collect()
}

/// The hash at the start of `bytes`, and what follows it.
fn unpack(bytes: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let (len, rest) = bytes.split_first()?;
    let (hash, rest) = rest.split_at_checked(usize::from(*len))?;
    let digits = hash.iter().flat_map(|byte| [byte >> 4, byte & 15]).map(|value| DIGITS[usize::from(value)]);
    Some((digits.collect(), rest))
}

fn split_inode(bytes: &[u8]) -> Option<(InodeId, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((InodeId(u64::from_be_bytes(*number)), rest))
}

/// What the keys of the names start with that have this beginning in any letter case.
pub(crate) fn names_in(dir: InodeId, beginning: &[u8]) -> Vec<u8> {
    [&[NAME][..], &key::inode(dir), &beginning.to_ascii_lowercase()].concat()
}

pub(super) fn name(dir: InodeId, name: &[u8]) -> Vec<u8> {
    [names_in(dir, &[]), name_order(name)].concat()
}

/// A directory follows.
pub(crate) fn files_named(hash: &[u8]) -> Option<Vec<u8>> {
    Some([vec![FILE], pack(hash)?].concat())
}

/// A directory and a hash follow.
pub(crate) fn hashes_of(file: InodeId) -> Vec<u8> {
    [&[HASH][..], &key::inode(file)].concat()
}

/// A directory and the name of the link follow.
pub(crate) fn links_to(hash: &[u8]) -> Option<Vec<u8>> {
    Some([vec![LINK], pack(hash)?].concat())
}

/// The name of the link follows.
pub(crate) fn aliases_of(dir: InodeId, target: &[u8]) -> Vec<u8> {
    [&[ALIAS][..], &key::inode(dir), target, &[0]].concat()
}

/// What the keys of the entries at a path start with if `next` is 0, and of those below it if that is a slash.
pub(super) fn trashed_at(path: &[u8], next: u8) -> Vec<u8> {
    [&[TRASHED], path, &[next]].concat()
}

pub(super) fn trashed(path: &[u8], ino: InodeId) -> Vec<u8> {
    [trashed_at(path, 0).as_slice(), &key::inode(ino)].concat()
}

pub(super) fn sum(uid: u32) -> Vec<u8> {
    [&[SUM][..], &uid.to_be_bytes()].concat()
}

/// The keys for one name of an inode. Their values are empty. Each has the directory and the name in it, so no
/// two names share a row, and only who may change the directory changes them.
pub(super) fn of_name(store: &dyn Read, dir: InodeId, called: &[u8], ino: InodeId) -> Result<Vec<Vec<u8>>> {
    let mut keys = Vec::from_iter(is_compound(called).then(|| name(dir, called)));
    let (parent, dir) = (dir, key::inode(dir));
    let inode: Option<InodeHead> = record::get(store, Table::Inode, &key::inode(ino))?;
    match inode.map(|inode| inode.body) {
        Some(Body::File { .. }) => {
            if let Some(hash) = pack(called) {
                keys.push([&[FILE][..], &hash, &dir].concat());
                keys.push([hashes_of(ino).as_slice(), &dir, &hash].concat());
            }
        }
        Some(Body::Symlink { target }) => {
            let start = target.rsplit(|byte| *byte == b'/').next().and_then(links_to);
            keys.extend(start.map(|start| [start.as_slice(), &dir, called].concat()));
            if is_compound(&target) && key::check_name(&target).is_ok() {
                keys.push([aliases_of(parent, &target).as_slice(), called].concat());
            }
        }
        _ => {}
    }
    Ok(keys)
}

/// The row of an inode, if it is in the trash.
pub(super) fn of_trashed(store: &dyn Read, ino: InodeId) -> Result<Option<(Vec<u8>, Charge)>> {
    let at = key::inode(ino);
    let Some(TrashRecord { path, .. }) = record::get(store, Table::Trash, &at)? else { return Ok(None) };
    let Some(inode) = record::get::<_, InodeHead>(store, Table::Inode, &at)? else { return Ok(None) };
    let charge = Charge { uid: record::payer(store, &inode)?.uid, bytes: inode.attr.allocated };
    Ok(Some((trashed(&path, ino), charge)))
}

/// What a row stands for.
pub(super) enum Source {
    Name(InodeId, Vec<u8>),
    Trashed(InodeId),
    Sum(u32),
}

/// What a row of the index follows from; `None` if the key is not one of the index.
pub(super) fn source(at: &[u8]) -> Option<Source> {
    let (tag, rest) = at.split_first()?;
    let (dir, name) = match *tag {
        NAME | ALIAS => {
            let (dir, order) = split_inode(rest)?;
            (dir, order.rsplit(|byte| *byte == 0).next()?.to_vec())
        }
        FILE => {
            let (hash, rest) = unpack(rest)?;
            (split_inode(rest)?.0, hash)
        }
        HASH => {
            let (dir, rest) = split_inode(split_inode(rest)?.1)?;
            (dir, unpack(rest)?.0)
        }
        LINK => {
            let (dir, name) = split_inode(unpack(rest)?.1)?;
            (dir, name.to_vec())
        }
        TRASHED => return Some(Source::Trashed(InodeId(u64::from_be_bytes(*rest.last_chunk()?)))),
        SUM => return Some(Source::Sum(u32::from_be_bytes(rest.try_into().ok()?))),
        _ => return None,
    };
    Some(Source::Name(dir, name))
}

/// What an entry of the trash adds to the sum of its payer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Charge {
    pub uid: u32,
    pub bytes: u64,
}

impl Charge {
    pub fn to_bytes(self) -> Vec<u8> {
        [&self.uid.to_be_bytes()[..], &self.bytes.to_be_bytes()].concat()
    }

    pub fn parse(value: &[u8]) -> Option<Self> {
        let (uid, bytes) = value.split_first_chunk()?;
        Some(Self { uid: u32::from_be_bytes(*uid), bytes: u64::from_be_bytes(bytes.try_into().ok()?) })
    }

    /// Adds the charge to a sum, or subtracts it. Saturates, because the sum may be wrong until a pass has
    /// ended.
    pub fn add_to(self, sum: &mut Usage, sign: i8) {
        let add = if sign < 0 { u64::saturating_sub } else { u64::saturating_add };
        *sum = Usage { bytes: add(sum.bytes, self.bytes), inodes: add(sum.inodes, 1) };
    }
}

pub(super) fn sum_to_bytes(sum: Usage) -> Vec<u8> {
    [sum.bytes.to_be_bytes(), sum.inodes.to_be_bytes()].concat()
}

pub(super) fn parse_sum(value: &[u8]) -> Option<Usage> {
    let (bytes, inodes) = value.split_first_chunk()?;
    Some(Usage { bytes: u64::from_be_bytes(*bytes), inodes: u64::from_be_bytes(inodes.try_into().ok()?) })
}
