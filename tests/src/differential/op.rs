//! The operations, and how they are drawn at random. There are few names, so that operations affect each
//! other.

use crate::SeededRng;
use std::fmt;

/// How many files an actor can have open.
pub(super) const SLOTS: u64 = 2;

/// Paths are relative.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Create { path: String, mode: u32, exclusive: bool },
    Write { path: String, at: u64, len: usize, fill: u8 },
    Append { path: String, len: usize, fill: u8 },
    Truncate { path: String, len: u64 },
    Punch { path: String, at: u64, len: u64 },
    Copy { from: String, at: u64, to: String, to_at: u64, len: usize },
    Read { path: String },
    Stat { path: String },
    List { path: String },
    Mkdir { path: String, mode: u32 },
    Rmdir { path: String },
    Unlink { path: String },
    Rename { from: String, to: String, flags: u32 },
    Link { from: String, to: String },
    Symlink { target: String, path: String },
    Readlink { path: String },
    Special { path: String, mode: u32 },
    Chmod { path: String, mode: u32 },
    Chown { path: String, uid: Option<u32>, gid: Option<u32> },
    Times { path: String, access: i64, modification: i64 },
    SetXattr { path: String, name: String, value: String, flags: i32 },
    GetXattr { path: String, name: String },
    ListXattr { path: String },
    RemoveXattr { path: String, name: String },
    SetAcl { path: String, default: bool, text: String },
    Open { slot: u64, path: String, write: bool },
    Nameless { slot: u64, path: String },
    HeldWrite { slot: u64, at: u64, len: usize, fill: u8 },
    HeldTruncate { slot: u64, len: u64 },
    HeldStat { slot: u64 },
    HeldLink { slot: u64, path: String },
    Close { slot: u64 },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// Index into [`ROLES`](super::ROLES).
    pub role: usize,
    pub op: Op,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = super::ROLES[self.role];
        write!(f, "node {} user {}: {:?}", role.view + 1, role.uid, self.op)
    }
}

fn path(random: &SeededRng) -> String {
    let depth = random.one(&[1, 1, 1, 2, 2, 3]);
    let mut path: Vec<&str> = (0..depth).map(|_| random.one(&["a", "b", "c"])).collect();
    match random.under(40) {
        0 => path.push("."),
        1 => path.push(".."),
        2 => path.push(""),
        _ => {}
    }
    path.join("/")
}

/// Within a page, at its boundaries, and larger than an inline file.
fn length(random: &SeededRng) -> usize {
    random.one(&[0, 1, 7, 100, 4_095, 4_096, 5_000, 20_000, 100_000])
}

fn offset(random: &SeededRng) -> u64 {
    random.one(&[0, 0, 1, 50, 4_096, 8_191, 70_000])
}

fn mode(random: &SeededRng) -> u32 {
    random
        .one(&[0o777, 0o666, 0o644, 0o600, 0o000, 0o700, 0o755, 0o1777, 0o2775, 0o4755, 0o6711, 0o070, 0o007])
}

fn attribute(random: &SeededRng) -> String {
    random.one(&["user.a", "user.a", "user.b", "trusted.t", "nothing.n", "user."]).into()
}

/// ACLs with different permissions for users, groups and the mask.
fn list(random: &SeededRng) -> String {
    let named = random.one(&["", "u:4711:rw ", "u:4712:- ", "u:4711:r u:4712:rwx "]);
    let groups = random.one(&["", "g:4000:rx ", "g:4711:rw "]);
    let one = || random.one(&["-", "r", "rw", "rwx", "rx"]);
    format!("u::{} {named}g::{} {groups}m::{} o::{}", one(), one(), one(), one())
}

impl Step {
    pub fn draw(random: &SeededRng, roles: usize) -> Self {
        let role = random.under(roles as u64) as usize;
        let slot = random.under(SLOTS);
        let fill = b'a' + random.under(26) as u8;
        let op = match random.under(110) {
            0..8 => Op::Create { path: path(random), mode: mode(random), exclusive: random.under(2) == 0 },
            8..16 => Op::Write { path: path(random), at: offset(random), len: length(random), fill },
            16..20 => Op::Append { path: path(random), len: length(random), fill },
            20..23 => Op::Truncate { path: path(random), len: length(random) as u64 },
            23..25 => Op::Punch { path: path(random), at: offset(random), len: 1 + length(random) as u64 },
            25..27 => Op::Copy {
                from: path(random),
                at: offset(random),
                to: path(random),
                to_at: offset(random),
                len: length(random),
            },
            27..32 => Op::Read { path: path(random) },
            32..37 => Op::Stat { path: path(random) },
            37..40 => Op::List { path: path(random) },
            40..50 => Op::Mkdir { path: path(random), mode: mode(random) },
            50..53 => Op::Rmdir { path: path(random) },
            53..57 => Op::Unlink { path: path(random) },
            57..66 => {
                let flags = random.one(&[0, 0, 0, libc::RENAME_NOREPLACE, libc::RENAME_EXCHANGE]);
                Op::Rename { from: path(random), to: path(random), flags }
            }
            66..70 => Op::Link { from: path(random), to: path(random) },
            70..74 => {
                let up = random.one(&["", "", "../"]);
                Op::Symlink { target: format!("{up}{}", path(random)), path: path(random) }
            }
            74..75 => Op::Readlink { path: path(random) },
            75..77 => {
                let kind = random.one(&[libc::S_IFIFO, libc::S_IFSOCK, libc::S_IFREG]);
                Op::Special { path: path(random), mode: kind | mode(random) }
            }
            77..82 => Op::Chmod { path: path(random), mode: mode(random) },
            82..86 => {
                // At least one ID: the kernel handles `chown(-1, -1)` itself, and ignores set-id bits on
                // FUSE.
                let one = |random: &SeededRng| random.one(&[0, 4_711, 4_712, 4_000]);
                let (user, group) = random.one(&[(true, false), (false, true), (true, true)]);
                let uid = one(random);
                let gid = one(random);
                Op::Chown { path: path(random), uid: user.then_some(uid), gid: group.then_some(gid) }
            }
            86..88 => {
                let time = |random: &SeededRng| random.one(&[-1, 0, 1, 1_700_000_000, 1 << 33]);
                Op::Times { path: path(random), access: time(random), modification: time(random) }
            }
            88..91 => Op::Open { slot, path: path(random), write: random.under(3) > 0 },
            91..92 => Op::Nameless { slot, path: path(random) },
            92..95 => Op::HeldWrite { slot, at: offset(random), len: length(random), fill },
            95..96 => Op::HeldTruncate { slot, len: length(random) as u64 },
            96..97 => Op::HeldStat { slot },
            97..98 => Op::HeldLink { slot, path: path(random) },
            98..101 => {
                let value = "v".repeat(random.one(&[0, 1, 30, 2_000]));
                let flags = random.one(&[0, 0, libc::XATTR_CREATE, libc::XATTR_REPLACE]);
                Op::SetXattr { path: path(random), name: attribute(random), value, flags }
            }
            101..102 => Op::GetXattr { path: path(random), name: attribute(random) },
            102..103 => Op::ListXattr { path: path(random) },
            103..104 => Op::RemoveXattr { path: path(random), name: attribute(random) },
            104..108 => Op::SetAcl { path: path(random), default: random.under(2) == 0, text: list(random) },
            _ => Op::Close { slot },
        };
        Self { role, op }
    }
}
