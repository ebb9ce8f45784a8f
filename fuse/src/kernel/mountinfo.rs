//! The mount table. Reading it never touches a file system, so it can't hang on a dead or slow mount like
//! `stat`.

use hfcache_base::{Error, Result};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// Device number, as `major:minor`.
    pub device: String,
    pub point: PathBuf,
    /// File system type with subtype, such as `fuse.hfcache`.
    pub kind: String,
    pub source: String,
    pub is_read_only: bool,
    /// Who has mounted it, if it is FUSE.
    pub owner: Option<u32>,
}

/// All mounts that this process sees. Of several at one path, the last one is visible.
pub fn mounts() -> Result<Vec<MountEntry>> {
    mounts_of("self")
}

/// Like [`mounts`], for the process with this name in `/proc`.
pub fn mounts_of(process: &str) -> Result<Vec<MountEntry>> {
    let path = format!("/proc/{process}/mountinfo");
    let text = std::fs::read(&path).map_err(|e| Error::io(e).context(format!("read {path}")))?;
    Ok(text.split(|b| *b == b'\n').filter_map(parse).collect())
}

/// The mount that is visible at `point`.
pub fn top(point: &Path) -> Result<Option<MountEntry>> {
    Ok(mounts()?.into_iter().rfind(|m| m.point == point))
}

/// `36 35 98:0 /mnt1 /mnt2 rw,noatime shared:1 - ext3 /dev/root rw,errors=continue`
fn parse(line: &[u8]) -> Option<MountEntry> {
    let fields: Vec<&[u8]> = line.split(|b| *b == b' ').collect();
    let dash = fields.iter().position(|field| *field == b"-")?;
    let text = |at: usize| Some(String::from_utf8_lossy(&unescape(fields.get(at)?)).into_owned());
    Some(MountEntry {
        device: text(2)?,
        point: PathBuf::from(OsString::from_vec(unescape(fields.get(4)?))),
        kind: text(dash + 1)?,
        source: text(dash + 2)?,
        is_read_only: text(5)?.split(',').any(|option| option == "ro"),
        owner: text(dash + 3)
            .and_then(|all| all.split(',').find_map(|one| one.strip_prefix("user_id=")?.parse().ok())),
    })
}

/// The kernel escapes space, tab, newline and backslash as three octal digits.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let [first, tail @ ..] = rest {
        if *first == b'\\'
            && let [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', after @ ..] = tail
        {
            out.push((a - b'0') * 64 + (b - b'0') * 8 + (c - b'0'));
            rest = after;
        } else {
            out.push(*first);
            rest = tail;
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_a_line_with_and_without_optional_fields() {
        let line =
            br"36 35 0:52 / /mnt/a\040b\134 rw,nosuid shared:1 master:2 - fuse.hfcache hfcache rw,user_id=0";
        let mount = parse(line).unwrap();
        assert_eq!(mount.point, Path::new("/mnt/a b\\"));
        let device = mount.device.as_str();
        let kind = mount.kind.as_str();
        let source = mount.source.as_str();
        assert_eq!((device, kind, source), ("0:52", "fuse.hfcache", "hfcache"));
        assert_eq!(parse(b"36 35 0:52 / / rw - ext4 x rw").unwrap().kind, "ext4");
        assert_eq!(parse(b""), None);
        assert_eq!(parse(b"nonsense"), None);
        assert_eq!(parse(b"36 35 0:52 / /mnt rw"), None);
        assert_eq!(unescape(b"a\\9\\0"), b"a\\9\\0");
    }

    #[test]
    fn finds_proc() {
        assert_eq!(top(Path::new("/proc")).unwrap().unwrap().kind, "proc");
        assert_eq!(top(Path::new("/no such place")).unwrap(), None);
    }
}
