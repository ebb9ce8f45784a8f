//! A small file while it is open: in memory, from where it goes into a pack once it is complete.

use super::CopyStore;
use bytes::Bytes;
use hfcache_base::interval::IntervalSet;
use hfcache_base::seam::{LocalFile, LocalKey};
use hfcache_base::{Kind, Result};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

pub(super) struct SmallCopy {
    copy_store: Arc<CopyStore>,
    key: LocalKey,
    len: u64,
    content: Mutex<Content>,
}

#[derive(Default)]
struct Content {
    bytes: Bytes,
    present: IntervalSet,
    /// The packs of the last process were not known yet when it was opened.
    is_unchecked: bool,
}

impl SmallCopy {
    pub fn open(copy_store: Arc<CopyStore>, key: LocalKey, len: u64) -> Self {
        copy_store.in_memory.fetch_add(len, Relaxed);
        let is_unchecked = !copy_store.packs_loaded.is_completed();
        let copy = Self {
            copy_store,
            key,
            len,
            content: Mutex::new(Content { is_unchecked, ..Content::default() }),
        };
        copy.load();
        copy
    }

    fn load(&self) {
        if let Some(bytes) =
            self.copy_store.packs.read(self.key, self.len as usize, self.copy_store.clock.now())
        {
            let mut content = self.content.lock();
            content.bytes = bytes.into();
            content.is_unchecked = false;
            content.present.insert(0..self.len);
        }
    }

    /// Stores bytes where they are missing. With `replace`, also overwrites those that are present.
    fn put(&self, data: &[u8], offset: u64, replace: bool) -> Result<()> {
        let end =
            offset.checked_add(data.len() as u64).filter(|end| *end <= self.len).ok_or(Kind::TooLarge)?;
        let mut content = self.content.lock();
        let mut bytes = Vec::from(std::mem::take(&mut content.bytes));
        let parts =
            if replace { Vec::from_iter(Some(offset..end)) } else { content.present.gaps(&(offset..end)) };
        for part in parts {
            let new = &data[(part.start - offset) as usize..(part.end - offset) as usize];
            if new.len() as u64 == self.len {
                new.clone_into(&mut bytes);
            } else {
                bytes.resize(self.len as usize, 0);
                bytes[part.start as usize..part.end as usize].copy_from_slice(new);
            }
            content.present.insert(part);
        }
        content.bytes = bytes.into();
        let is_due =
            content.present.contains(&(0..self.len)) && (replace || !self.copy_store.packs.has(self.key));
        if is_due { self.copy_store.pack(self.key, &content.bytes) } else { Ok(()) }
    }
}

impl Drop for SmallCopy {
    fn drop(&mut self) {
        self.copy_store.in_memory.fetch_sub(self.len, Relaxed);
    }
}

impl LocalFile for SmallCopy {
    fn missing(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.content.lock().present.gaps(&range)
    }

    fn is_unchecked(&self, _: &Range<u64>) -> bool {
        self.content.lock().is_unchecked
    }

    fn check(&self, _: &Range<u64>) {
        self.copy_store.load_packs();
        self.load();
        self.content.lock().is_unchecked = false;
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let content = self.content.lock();
        let rest = content.bytes.get(offset as usize..).unwrap_or_default();
        let len = rest.len().min(buf.len());
        buf[..len].copy_from_slice(&rest[..len]);
        Ok(len)
    }

    fn read_bytes(&self, range: &Range<u64>) -> Result<Bytes> {
        let content = self.content.lock();
        let part = content.bytes.get(range.start as usize..range.end as usize);
        Ok(content.bytes.slice_ref(part.ok_or(Kind::Io)?))
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        self.put(data, offset, true)
    }

    fn fill_at(&self, data: &[u8], offset: u64) -> Result<()> {
        self.put(data, offset, false)
    }

    fn zero(&self, range: Range<u64>) -> Result<()> {
        self.put(&vec![0; range.end.min(self.len).saturating_sub(range.start) as usize], range.start, false)
    }

    fn set_len(&self, _: u64) -> Result<()> {
        Err(Kind::NotSupported.into())
    }
}
