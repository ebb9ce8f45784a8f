use crate::acl;
use crate::limits::XATTR_NAME_MAX;
use crate::{Kind, Result};
use serde::{Deserialize, Serialize};

/// File capabilities. Must be dropped when the file changes.
pub const XATTR_CAPABILITY: &[u8] = b"security.capability";

/// What `setxattr` does if the attribute exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrMode {
    /// Set it anyway.
    Any,
    /// Fail with [`Kind::Exists`] if it exists (XATTR_CREATE).
    Create,
    /// Fail with [`Kind::NoData`] if it does not (XATTR_REPLACE).
    Replace,
}

/// The namespace of an extended attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XattrSpace {
    /// `user.`: for anyone who can read or write the file.
    User,
    /// `trusted.`: for root.
    Trusted,
    /// `security.`: for the kernel's security modules.
    Security,
    /// The ACL that controls access.
    Access,
    /// The ACL that new entries of a directory inherit.
    Default,
}

impl XattrSpace {
    /// Finds the namespace of a name. Fails with [`Kind::Range`] for an empty name or one that is too long,
    /// [`Kind::NotSupported`] for an unknown namespace, [`Kind::Invalid`] for a bare namespace or a NUL.
    pub fn of(name: &[u8]) -> Result<Self, Kind> {
        if name.is_empty() || name.len() > XATTR_NAME_MAX {
            return Err(Kind::Range);
        }
        if name.contains(&0) {
            return Err(Kind::Invalid);
        }
        match name {
            acl::ACCESS => return Ok(Self::Access),
            acl::DEFAULT => return Ok(Self::Default),
            _ => {}
        }
        let spaces =
            [(b"user.".as_slice(), Self::User), (b"trusted.", Self::Trusted), (b"security.", Self::Security)];
        for (prefix, space) in spaces {
            match name.strip_prefix(prefix) {
                Some([]) => return Err(Kind::Invalid),
                Some(_) => return Ok(space),
                None => {}
            }
        }
        Err(Kind::NotSupported)
    }

    pub const fn is_acl(self) -> bool {
        matches!(self, Self::Access | Self::Default)
    }
}
