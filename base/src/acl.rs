//! POSIX access control lists, in the format Linux uses for the extended attributes [`ACCESS`] and
//! [`DEFAULT`]. Pure; the rules follow the kernel's `posix_acl.c`.
//!
//! ```text
//! [version: u32 = 2] { [tag: u16][permissions: u16][uid or gid: u32] } …     little endian
//! ```
//!
//! The owner, group and other entries *are* the file's mode bits, so a list of only these three is not
//! stored. Longer lists also have a mask, which the mode shows as the group bits.

use crate::Kind;
use crate::limits::ACL_ENTRIES_MAX;

/// The attribute that controls access.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// The attribute of a directory whose list new entries inherit.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";

const VERSION: u32 = 2;
const HEAD: usize = 4;
const ENTRY: usize = 8;
/// Used where an entry has no uid or gid.
const NO_ID: u32 = u32::MAX;

/// Whom an entry applies to, in list order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tag {
    Owner,
    User(u32),
    OwningGroup,
    Group(u32),
    /// The most that named users, any group and the owning group can get.
    Mask,
    Other,
}

impl Tag {
    fn from_parts(tag: u16, id: u32) -> Result<Self, Kind> {
        Ok(match tag {
            0x01 => Self::Owner,
            0x02 if id != NO_ID => Self::User(id),
            0x04 => Self::OwningGroup,
            0x08 if id != NO_ID => Self::Group(id),
            0x10 => Self::Mask,
            0x20 => Self::Other,
            _ => return Err(Kind::Invalid),
        })
    }

    const fn parts(self) -> (u16, u32) {
        match self {
            Self::Owner => (0x01, NO_ID),
            Self::User(id) => (0x02, id),
            Self::OwningGroup => (0x04, NO_ID),
            Self::Group(id) => (0x08, id),
            Self::Mask => (0x10, NO_ID),
            Self::Other => (0x20, NO_ID),
        }
    }

    /// Sort order within a list. Entries of equal rank may come in any order.
    const fn rank(self) -> u8 {
        match self {
            Self::Owner => 0,
            Self::User(_) => 1,
            Self::OwningGroup => 2,
            Self::Group(_) => 3,
            Self::Mask => 4,
            Self::Other => 5,
        }
    }
}

/// A valid list: exactly one owner, group and other entry, and a mask if it names users or groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl {
    entries: Vec<(Tag, u32)>,
}

impl Acl {
    /// Parses an attribute value. An empty list is `None`: it means there is no ACL. Fails with
    /// [`Kind::NotSupported`] for an unknown version, [`Kind::ValueTooLong`] for too many entries,
    /// [`Kind::Invalid`] for anything else that is malformed.
    pub fn parse(value: &[u8]) -> Result<Option<Self>, Kind> {
        let (version, rest) = value.split_first_chunk::<HEAD>().ok_or(Kind::Invalid)?;
        if u32::from_le_bytes(*version) != VERSION {
            return Err(Kind::NotSupported);
        }
        let (parts, []) = rest.as_chunks::<ENTRY>() else { return Err(Kind::Invalid) };
        if parts.is_empty() {
            return Ok(None);
        }
        if parts.len() > ACL_ENTRIES_MAX {
            return Err(Kind::ValueTooLong);
        }
        let mut entries = Vec::with_capacity(parts.len());
        for [t0, t1, p0, p1, id @ ..] in parts {
            let permissions = u16::from_le_bytes([*p0, *p1]);
            if permissions > 7 {
                return Err(Kind::Invalid);
            }
            let tag = Tag::from_parts(u16::from_le_bytes([*t0, *t1]), u32::from_le_bytes(*id))?;
            entries.push((tag, u32::from(permissions)));
        }
        let acl = Self { entries };
        acl.check()?;
        Ok(Some(acl))
    }

    fn check(&self) -> Result<(), Kind> {
        let once = |rank| self.entries.iter().filter(|(tag, _)| tag.rank() == rank).count();
        let sorted = self.entries.is_sorted_by_key(|(tag, _)| tag.rank());
        let named = once(1) + once(3) > 0;
        let mask = once(4);
        let whole = once(0) == 1 && once(2) == 1 && once(5) == 1 && mask <= 1 && (mask == 1 || !named);
        if sorted && whole { Ok(()) } else { Err(Kind::Invalid) }
    }

    /// The list that these permission bits express.
    pub fn of_mode(mode: u32) -> Self {
        let classes = [(Tag::Owner, 6), (Tag::OwningGroup, 3), (Tag::Other, 0)];
        Self { entries: classes.map(|(tag, shift)| (tag, mode >> shift & 7)).to_vec() }
    }

    /// A copy of this list with these permissions for a user, or without an entry for them.
    #[must_use]
    pub fn with_user(&self, uid: u32, permissions: Option<u32>) -> Self {
        self.with(Tag::User(uid), permissions)
    }

    /// Like [`Self::with_user`], for a named user or group.
    #[must_use]
    pub fn with(&self, named: Tag, permissions: Option<u32>) -> Self {
        let mut entries = self.entries.clone();
        entries.retain(|(tag, _)| *tag != named);
        if let Some(permissions) = permissions {
            entries
                .insert(entries.partition_point(|(tag, _)| tag.rank() < named.rank()), (named, permissions));
            if self.permissions(Tag::Mask).is_none() {
                let mask = permissions | self.permissions(Tag::OwningGroup).unwrap_or(0);
                entries.insert(entries.len() - 1, (Tag::Mask, mask));
            }
        }
        Self { entries }
    }

    /// A copy of this list in which whoever may read may also write.
    #[must_use]
    pub fn writable_for_readers(&self) -> Self {
        Self { entries: self.entries.iter().map(|(tag, may)| (*tag, may | (may & 4) >> 1)).collect() }
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEAD + ENTRY * self.entries.len());
        out.extend_from_slice(&VERSION.to_le_bytes());
        for (tag, permissions) in &self.entries {
            let (tag, id) = tag.parts();
            out.extend_from_slice(&tag.to_le_bytes());
            out.extend_from_slice(&(*permissions as u16).to_le_bytes());
            out.extend_from_slice(&id.to_le_bytes());
        }
        out
    }

    pub fn entries(&self) -> &[(Tag, u32)] {
        &self.entries
    }

    /// Maps users and groups to others and drops entries for which `change` returns `None` or another kind of
    /// entry.
    #[must_use]
    pub fn translated(&self, change: impl Fn(Tag) -> Option<Tag>) -> Self {
        let entries = self.entries.iter();
        let entries = entries.filter_map(|(tag, permissions)| {
            let new = change(*tag)?;
            (new.rank() == tag.rank()).then_some((new, *permissions))
        });
        Self { entries: entries.collect() }
    }

    /// Whether the mode bits already express the whole list.
    pub fn is_mode(&self) -> bool {
        self.entries.len() == 3
    }

    fn find(&mut self, wanted: Tag) -> Option<&mut u32> {
        self.entries.iter_mut().find(|(tag, _)| *tag == wanted).map(|(_, permissions)| permissions)
    }

    pub fn permissions(&self, wanted: Tag) -> Option<u32> {
        self.entries.iter().find(|(tag, _)| *tag == wanted).map(|(_, permissions)| *permissions)
    }

    /// The nine permission bits to show for a file with this list.
    pub fn mode(&self) -> u32 {
        let of = |tag| self.permissions(tag).unwrap_or(0);
        let group = self.permissions(Tag::Mask).unwrap_or_else(|| of(Tag::OwningGroup));
        of(Tag::Owner) << 6 | group << 3 | of(Tag::Other)
    }

    /// `chmod`: the group bits go to the mask if there is one.
    pub fn set_mode(&mut self, mode: u32) {
        self.edit_classes(|_, shift| mode >> shift & 7);
    }

    /// The access list of a new file in a directory with this default list: permissions must be allowed by
    /// both the list and `mode`. The umask is ignored.
    #[must_use]
    pub fn inherit(&self, mode: u32) -> Self {
        let mut access = self.clone();
        access.edit_classes(|old, shift| old & (mode >> shift));
        access
    }

    /// Updates the entries that map to mode bits. `change` gets the old permissions and the bits' shift in
    /// the mode.
    fn edit_classes(&mut self, change: impl Fn(u32, u32) -> u32) {
        let group = if self.permissions(Tag::Mask).is_some() { Tag::Mask } else { Tag::OwningGroup };
        for (tag, shift) in [(Tag::Owner, 6), (group, 3), (Tag::Other, 0)] {
            if let Some(permissions) = self.find(tag) {
                *permissions = change(*permissions, shift);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::raw_acl;

    const LONG: [(u16, u16, u32); 6] =
        [(1, 7, NO_ID), (2, 6, 1_000), (4, 5, NO_ID), (8, 4, 50), (0x10, 6, NO_ID), (0x20, 1, NO_ID)];

    #[test]
    fn a_list_survives_and_shows_its_mask_as_the_group() {
        let acl = Acl::parse(&raw_acl(&LONG)).unwrap().unwrap();
        assert_eq!(acl.to_bytes(), raw_acl(&LONG));
        assert_eq!(acl.mode(), 0o761);
        assert!(!acl.is_mode());
        let short = Acl::parse(&raw_acl(&[(1, 6, NO_ID), (4, 4, 7), (0x20, 0, NO_ID)])).unwrap().unwrap();
        assert!(short.is_mode());
        assert_eq!(short.mode(), 0o640);
        assert_eq!(Acl::parse(&raw_acl(&[])), Ok(None));
    }

    #[test]
    fn chmod_changes_the_mask_and_leaves_the_group() {
        let mut acl = Acl::parse(&raw_acl(&LONG)).unwrap().unwrap();
        acl.set_mode(0o100_742);
        assert_eq!(acl.mode(), 0o742);
        assert_eq!(acl.permissions(Tag::OwningGroup), Some(5));
        let mut short = Acl::parse(&raw_acl(&[(1, 6, 0), (4, 4, 0), (0x20, 0, 0)])).unwrap().unwrap();
        short.set_mode(0o751);
        assert_eq!((short.mode(), short.is_mode()), (0o751, true));
    }

    #[test]
    fn a_new_entry_gets_what_both_list_and_bits_allow() {
        let list = Acl::parse(&raw_acl(&LONG)).unwrap().unwrap();
        let access = list.inherit(0o666);
        assert_eq!(access.mode(), 0o660);
        assert_eq!(access.permissions(Tag::User(1_000)), Some(6));
        assert_eq!(access.permissions(Tag::OwningGroup), Some(5));
        let short = Acl::parse(&raw_acl(&[(1, 7, 0), (4, 5, 0), (0x20, 5, 0)])).unwrap().unwrap();
        let access = short.inherit(0o666);
        assert_eq!((access.mode(), access.is_mode()), (0o644, true));
    }

    #[test]
    fn other_numbers_leave_a_valid_list() {
        let acl = Acl::parse(&raw_acl(&LONG)).unwrap().unwrap();
        let other = acl.translated(|tag| match tag {
            Tag::User(id) => Some(Tag::User(id + 1)),
            Tag::Group(_) => None,
            tag => Some(tag),
        });
        assert_eq!(other.permissions(Tag::User(1_001)), Some(6));
        assert_eq!(Acl::parse(&other.to_bytes()), Ok(Some(other.clone())));
        assert_eq!((other.entries().len(), other.mode()), (5, acl.mode()));
    }

    #[test]
    fn users_are_added_and_removed() {
        let mode = Acl::of_mode(0o100_740);
        assert_eq!((mode.mode(), mode.is_mode()), (0o740, true));
        let one = mode.with_user(7, Some(5));
        assert_eq!((one.mode(), one.permissions(Tag::User(7))), (0o750, Some(5)));
        let both = one.with_user(8, Some(6)).with_user(7, Some(4));
        assert_eq!(Acl::parse(&both.to_bytes()), Ok(Some(both.clone())));
        assert_eq!((both.permissions(Tag::User(7)), both.entries().len()), (Some(4), 6));
        let none = both.with_user(7, None).with_user(8, None);
        assert_eq!(Acl::parse(&none.to_bytes()), Ok(Some(none.clone())));
        assert_eq!(none.permissions(Tag::OwningGroup), Some(4));
    }

    #[test]
    fn what_is_no_list_is_refused() {
        let owner = (1, 7, NO_ID);
        let group = (4, 5, NO_ID);
        let other = (0x20, 5, NO_ID);
        let user = (2, 7, 1);
        let mask = (0x10, 7, NO_ID);
        for bad in [
            vec![owner],
            vec![owner, group],
            vec![group, owner, other],
            vec![owner, owner, group, other],
            vec![owner, group, other, other],
            vec![owner, user, group, other],
            vec![owner, group, mask, mask, other],
            vec![owner, group, user, mask, other],
            vec![owner, (2, 7, NO_ID), group, mask, other],
            vec![owner, group, (8, 7, NO_ID), mask, other],
            vec![owner, group, (3, 7, 1), other],
            vec![(1, 8, NO_ID), group, other],
            vec![(1, 0x107, NO_ID), group, other],
        ] {
            assert_eq!(Acl::parse(&raw_acl(&bad)), Err(Kind::Invalid), "{bad:?}");
        }
        let good = raw_acl(&[owner, group, other]);
        for cut in 0..good.len() {
            // A list cut at an entry boundary is still invalid, except for the empty one, which means no
            // list.
            assert_ne!(Acl::parse(&good[..cut]).ok().flatten().map(|a| a.to_bytes()), Some(good.clone()));
            assert_eq!(Acl::parse(&good[..cut]).is_ok(), cut == HEAD, "{cut}");
        }
        let mut other_version = good.clone();
        other_version[0] = 1;
        assert_eq!(Acl::parse(&other_version), Err(Kind::NotSupported));
        let mut many = vec![owner];
        many.extend((0..ACL_ENTRIES_MAX as u32).map(|id| (2, 7, id)));
        many.extend([group, mask, other]);
        assert_eq!(Acl::parse(&raw_acl(&many)), Err(Kind::ValueTooLong));
    }
}
