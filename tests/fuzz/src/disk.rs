//! Files in memory, without directories.

use hfcache_base::seam::{Disk, DiskFile, Space};
use hfcache_base::{Kind, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Clone, Default)]
struct File(Arc<Mutex<Vec<u8>>>);

#[derive(Default)]
pub struct MemoryDisk(Mutex<BTreeMap<PathBuf, File>>);

impl MemoryDisk {
    /// A disk with one file.
    pub fn with(path: &Path, content: &[u8]) -> Arc<dyn Disk> {
        let file = File(Arc::new(Mutex::new(content.to_vec())));
        Arc::new(Self(Mutex::new([(path.to_owned(), file)].into())))
    }
}

impl Disk for MemoryDisk {
    fn open(&self, path: &Path, create: bool) -> Result<Box<dyn DiskFile>> {
        let mut files = self.0.lock();
        if create {
            files.insert(path.to_owned(), File::default());
        }
        let file = files.get(path).ok_or(Kind::NotFound)?;
        Ok(Box::new(file.clone()))
    }

    fn open_alone(&self, path: &Path) -> Result<Box<dyn DiskFile>> {
        self.open(path, !self.0.lock().contains_key(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let mut files = self.0.lock();
        let file = files.remove(from).ok_or(Kind::NotFound)?;
        files.insert(to.to_owned(), file);
        Ok(())
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.0.lock().remove(path);
        Ok(())
    }

    fn create_dir(&self, _: &Path) -> Result<()> {
        Ok(())
    }

    fn list(&self, path: &Path) -> Result<Vec<PathBuf>> {
        Ok(self.0.lock().keys().filter(|file| file.parent() == Some(path)).cloned().collect())
    }

    fn sync_dir(&self, _: &Path) -> Result<()> {
        Ok(())
    }

    fn space(&self, _: &Path) -> Result<Space> {
        Ok(Space { total: 1 << 40, free: 1 << 40 })
    }
}

impl DiskFile for File {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let content = self.0.lock();
        let rest = content.get(offset as usize..).unwrap_or_default();
        let len = rest.len().min(buf.len());
        buf[..len].copy_from_slice(&rest[..len]);
        Ok(len)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        let mut content = self.0.lock();
        let start = offset as usize;
        let len = content.len().max(start + data.len());
        content.resize(len, 0);
        content[start..start + data.len()].copy_from_slice(data);
        Ok(())
    }

    fn write_new(&self, parts: &[&[u8]]) -> Result<()> {
        *self.0.lock() = parts.concat();
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn len(&self) -> Result<u64> {
        Ok(self.0.lock().len() as u64)
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.0.lock().resize(len as usize, 0);
        Ok(())
    }

    fn extend(&self, by: u64) -> Result<()> {
        self.set_len(self.len()? + by)
    }

    fn punch(&self, _: u64, _: u64) -> Result<()> {
        Err(Kind::NotSupported.into())
    }
}
