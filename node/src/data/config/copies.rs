//! `[copies]` in `hfcache.toml`.

use crate::units::parse_size;
use anyhow::{Context, Result, anyhow, bail, ensure};
use hfcache_base::limits::GIB;
use hfcache_storage::CopyDir;
use serde::{Deserialize, Serialize};
use std::path::Path;

/// The node's own directory within one that the administrator names, so that it never deletes files of
/// others.
pub const SUBDIRECTORY: &str = "hfcache-copies";
const AUTO: &str = "auto";
/// Copies in memory take it from the jobs.
const IN_MEMORY_MAX: u64 = GIB;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CopiesConfig {
    /// `PATH` or `PATH:SIZE`.
    pub dirs: Vec<String>,
    pub size: String,
    pub keep_free: String,
}

impl Default for CopiesConfig {
    fn default() -> Self {
        Self { dirs: Vec::new(), size: AUTO.into(), keep_free: "10%".into() }
    }
}

/// A size, or a share of `total`.
fn amount(text: &str, total: u64) -> Result<u64> {
    match text.trim().strip_suffix('%').map(|percent| percent.trim().parse::<u8>()) {
        Some(Ok(percent @ ..=100)) => Ok(total / 100 * u64::from(percent)),
        Some(_) => bail!("{text:?} is no share from 0% to 100%"),
        None if text.trim() == "0" => Ok(0),
        None => parse_size(text).map_err(|error| anyhow!("{error}, or a share such as 10%")),
    }
}

/// The size of the file system as `df` counts it, and whether it is in memory.
fn disk_of(dir: &Path) -> (u64, bool) {
    const RAMFS: u32 = 0x8584_58f6;
    // A directory that was wiped is created again later.
    let Some(disk) = dir.ancestors().find_map(|dir| rustix::fs::statfs(dir).ok()) else { return (0, false) };
    let blocks = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_add(disk.f_bavail);
    (
        blocks.saturating_mul(disk.f_bsize as u64),
        [libc::TMPFS_MAGIC as u32, RAMFS].contains(&(disk.f_type as u32)),
    )
}

impl CopiesConfig {
    fn dir(&self, above: &Path, name: &str, size: &str) -> Result<CopyDir> {
        let (total, is_memory) = disk_of(above);
        let size = match size {
            AUTO if is_memory => IN_MEMORY_MAX.min(total / 10),
            AUTO => u64::MAX,
            size => amount(size, total)?,
        };
        Ok(CopyDir {
            path: above.join(name),
            size,
            keep_free: amount(&self.keep_free, total).context("copies.keep_free")?,
        })
    }

    /// `DATA/hot`, which keeps no copies if there are other places, and those.
    pub fn places(&self, data: &Path) -> Result<(CopyDir, Vec<CopyDir>)> {
        let mut primary = self.dir(data, "hot", &self.size).context("copies.size")?;
        let mut others: Vec<CopyDir> = Vec::new();
        for entry in &self.dirs {
            let (path, size) =
                entry.rsplit_once(':').filter(|(_, size)| !size.contains('/')).unwrap_or((entry, &self.size));
            ensure!(
                path.starts_with('/'),
                "copies.dirs must have absolute paths, such as \"/nvme:500GiB\", not {entry:?}"
            );
            let dir = self
                .dir(Path::new(path), SUBDIRECTORY, size)
                .with_context(|| format!("copies.dirs: {entry:?}"))?;
            ensure!(others.iter().all(|other| other.path != dir.path), "copies.dirs has {path} twice");
            primary.size = 0;
            others.push(dir);
        }
        Ok((primary, others))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(dirs: &[&str], size: &str) -> Result<(CopyDir, Vec<CopyDir>)> {
        let dirs = dirs.iter().map(|dir| (*dir).to_owned()).collect();
        CopiesConfig { dirs, size: size.into(), ..CopiesConfig::default() }.places(Path::new("/dev/shm"))
    }

    #[test]
    fn defaults_leave_a_tenth_free_and_take_little_memory() {
        let (primary, others) = places(&[], AUTO).unwrap();
        let (total, _) = disk_of(Path::new("/dev/shm"));
        assert!(others.is_empty() && (1..=GIB).contains(&primary.size), "{primary:?}");
        assert_eq!(primary.keep_free, total / 100 * 10);
    }

    #[test]
    fn each_directory_has_its_size() {
        let (primary, others) = places(&["/a:b/c", "/d:2GiB", "/e:0"], "1G").unwrap();
        let found: Vec<_> = others.iter().map(|dir| (dir.path.to_str().unwrap(), dir.size)).collect();
        let wanted =
            [("/a:b/c/hfcache-copies", GIB), ("/d/hfcache-copies", 2 * GIB), ("/e/hfcache-copies", 0)];
        assert_eq!((primary.size, found), (0, wanted.into()));
        for wrong in [&["nvme"][..], &["/a:much"], &["/a:101%"], &["/a", "/a/"]] {
            assert!(places(wrong, AUTO).is_err(), "{wrong:?}");
        }
    }
}
