//! What a kernel offers. Its version number does not tell, because vendors backport features.

use super::abi::cap;
use super::init::Negotiated;

/// Protocol version that can expire a name (Linux 6.2). Not all of these kernels have the capability for it.
const EXPIRES_SINCE: u32 = 38;
/// Protocol version with O_TMPFILE (Linux 6.1).
const TMPFILE_SINCE: u32 = 37;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Features {
    /// The minor version of the FUSE protocol.
    pub protocol: u32,
    /// Whether the kernel can be told to look a name up again. Other kernels would remove the name.
    pub expires_names: bool,
    /// Whether the kernel drops cached pages after writes that bypass them, and can map such files (Linux
    /// 6.6).
    pub direct_writes: bool,
    /// Whether the kernel can read local copies by itself (Linux 6.9).
    pub passthrough: bool,
    /// Whether the kernel repeats unanswered requests to another process (Linux 6.9).
    pub repeats_requests: bool,
    pub anonymous_files: bool,
}

impl From<Negotiated> for Features {
    fn from(Negotiated { kernel_minor, flags }: Negotiated) -> Self {
        Self {
            protocol: kernel_minor,
            expires_names: kernel_minor >= EXPIRES_SINCE || flags & cap::HAS_EXPIRE_ONLY != 0,
            direct_writes: flags & cap::DIRECT_IO_ALLOW_MMAP != 0,
            passthrough: flags & cap::PASSTHROUGH != 0,
            repeats_requests: flags & cap::HAS_RESEND != 0,
            anonymous_files: kernel_minor >= TMPFILE_SINCE,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backported_feature_counts() {
        let old = |flags| Features::from(Negotiated { kernel_minor: 34, flags });
        assert!(!old(0).expires_names && old(cap::HAS_EXPIRE_ONLY).expires_names);
        assert!(!old(0).passthrough && old(cap::PASSTHROUGH).passthrough);
    }
}
