//! The kernel's caches of names and attributes. Like Linux, it uses them until they expire or are
//! invalidated, and checks the permissions of a directory before it uses a name in it. It makes no changes of
//! its own.

use hfcache_base::meta::Attr;
use hfcache_base::seam::{Clock, LocalFile, MonotonicTime};
use hfcache_base::{InodeId, Result};
use hfcache_files::{Entry, Files, FrontCache};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

type Name = (InodeId, Vec<u8>);

pub struct Kernel {
    clock: Arc<dyn Clock>,
    attrs: Mutex<BTreeMap<InodeId, (Attr, MonotonicTime)>>,
    names: Mutex<BTreeMap<Name, (InodeId, MonotonicTime)>>,
}

impl Kernel {
    pub fn mount(files: &Files, clock: Arc<dyn Clock>) -> Arc<Self> {
        let kernel = Arc::new(Self { clock, attrs: Mutex::default(), names: Mutex::default() });
        files.attach_cache(kernel.clone());
        kernel
    }

    pub async fn stat(&self, files: &Files, dir: InodeId, name: &[u8]) -> Result<Attr> {
        self.attr(files, dir).await?;
        let key = (dir, name.to_vec());
        let cached = self.valid(self.names.lock().get(&key));
        if let Some(ino) = cached {
            return self.attr(files, ino).await;
        }
        let entry = files.lookup(dir, name).await?;
        self.names.lock().insert(key, (entry.attr.ino, self.clock.now().after(entry.name_ttl)));
        Ok(self.keep(entry))
    }

    async fn attr(&self, files: &Files, ino: InodeId) -> Result<Attr> {
        let cached = self.valid(self.attrs.lock().get(&ino));
        match cached {
            Some(attr) => Ok(attr),
            None => Ok(self.keep(files.attr(ino).await?)),
        }
    }

    fn valid<T: Clone>(&self, cached: Option<&(T, MonotonicTime)>) -> Option<T> {
        cached.filter(|(_, until)| self.clock.now() < *until).map(|(value, _)| value.clone())
    }

    fn keep(&self, Entry { attr, attr_ttl, .. }: Entry) -> Attr {
        self.attrs.lock().insert(attr.ino, (attr.clone(), self.clock.now().after(attr_ttl)));
        attr
    }
}

impl FrontCache for Kernel {
    fn attr_changed(&self, ino: InodeId) {
        self.attrs.lock().remove(&ino);
    }

    fn data_changed(&self, ino: InodeId) {
        self.attr_changed(ino);
    }

    fn page_changed(&self, ino: InodeId, _offset: u64) {
        self.data_changed(ino);
    }

    fn grown(&self, _: InodeId, _: u64, _: u64) {}

    fn name_gone(&self, dir: InodeId, name: &[u8]) {
        self.names.lock().remove(&(dir, name.to_vec()));
    }

    fn expire_name(&self, dir: InodeId, name: &[u8]) {
        self.name_gone(dir, name);
    }

    fn keeps_names(&self) -> bool {
        true
    }

    fn is_coherent_with_direct_writes(&self) -> bool {
        true
    }

    fn can_share(&self) -> bool {
        false
    }

    fn share(&self, _: &dyn LocalFile) -> Option<u32> {
        None
    }

    fn unshare(&self, _: u32) {}
}
