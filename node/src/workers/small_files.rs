//! Repairs the small files that a node only reads when it starts. Otherwise, damage to one would stay unnoticed
//! until the next power cut, and then keep the node down.

use super::{Next, Worker};
use crate::data::DataDir;
use hfcache_base::{Error, Kind, Result};
use rustix::fs::{Advice, fadvise};
use serde::de::IgnoredAny;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(60);
const SIZE_MAX: u64 = 1 << 20;

/// A file as it was when it last looked sound.
#[derive(Clone)]
struct Seen {
    /// The file's inode, and the time of its last change.
    stamp: (u64, i64, i64),
    mode: u32,
    content: Vec<u8>,
}

#[derive(Clone)]
pub struct WatchSmallFiles {
    data: DataDir,
    seen: BTreeMap<PathBuf, Seen>,
}

/// Reads a file, from the disk if the kernel lets go of its copy. The content is empty if it cannot be read.
fn look_at(path: &Path) -> Option<Seen> {
    let mut file = File::open(path).ok()?;
    let about = file.metadata().ok().filter(|about| about.is_file() && about.len() <= SIZE_MAX)?;
    let _stays = fadvise(&file, 0, None, Advice::DontNeed);
    let mut content = Vec::new();
    let content = file.read_to_end(&mut content).map(|_| content).unwrap_or_default();
    let stamp = |about: &std::fs::Metadata| (about.ino(), about.ctime(), about.ctime_nsec());
    // Somebody may be writing it.
    let is_steady = file.metadata().is_ok_and(|now| stamp(&now) == stamp(&about));
    is_steady.then(|| Seen { stamp: stamp(&about), mode: about.mode() & 0o777, content })
}

impl WatchSmallFiles {
    pub const fn new(data: DataDir) -> Self {
        Self { data, seen: BTreeMap::new() }
    }

    fn paths(&self) -> Vec<PathBuf> {
        let data = &self.data;
        let keys = data.identity().read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
        let others = [
            data.used_disks(),
            data.disk_mounts(),
            data.drained_disks(),
            data.members(),
            data.format(),
            data.root_secret(),
        ];
        keys.chain(others).collect()
    }

    fn check(&mut self) {
        for path in self.paths() {
            let Some(now) = look_at(&path) else { continue };
            let is_invalid = path.extension().is_some_and(|ending| ending == "json")
                && serde_json::from_slice::<IgnoredAny>(&now.content).is_err();
            match self.seen.get(&path) {
                Some(sound) if is_invalid || sound.stamp == now.stamp && sound.content != now.content => {
                    let shown = path.display();
                    match self.data.write_atomic(&path, &sound.content, sound.mode) {
                        Ok(()) => tracing::warn!("{shown} was damaged, and is repaired; check its disk"),
                        Err(e) => tracing::error!("{shown} is damaged, and cannot be repaired: {e:#}"),
                    }
                }
                _ if is_invalid || now.content.is_empty() => {}
                _ => drop(self.seen.insert(path, now)),
            }
        }
    }
}

impl Worker for WatchSmallFiles {
    const NAME: &str = "small-files";

    async fn step(&mut self) -> Result<Next> {
        let mut watch = self.clone();
        let checked = tokio::task::spawn_blocking(move || {
            watch.check();
            watch
        });
        *self =
            checked.await.map_err(|e| Error::new(Kind::Internal, "check the small files").with_source(e))?;
        Ok(Next::Every(INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_repaired_and_a_change_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        let mut watch = WatchSmallFiles::new(data.clone());
        for (written, wanted) in
            [(r#"["a"]"#, r#"["a"]"#), (r#"["b"]"#, r#"["b"]"#), (r#"["b&]"#, r#"["b"]"#)]
        {
            data.write_atomic(&data.used_disks(), written.as_bytes(), 0o600).unwrap();
            watch.check();
            assert_eq!(std::fs::read_to_string(data.used_disks()).unwrap(), wanted);
        }
        watch.check();
        // A disk changes no time when it flips a bit.
        watch.seen.get_mut(&data.used_disks()).unwrap().content = br#"["c"]"#.into();
        watch.check();
        assert_eq!(std::fs::read_to_string(data.used_disks()).unwrap(), r#"["c"]"#);
    }
}
