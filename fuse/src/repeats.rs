//! Repeats the requests that only read, if they have failed because this node stood still or has lost its session.
//! After the latter, the node restarts, and the next process answers what is still waiting here.

use crate::request::{Answer, FileSystem, Request};
use hfcache_base::InodeId;
use hfcache_files::{Files, FrontCache};
use std::sync::Arc;

pub struct Repeats {
    inner: Arc<dyn FileSystem>,
    files: Arc<Files>,
}

impl Repeats {
    pub fn new(files: Arc<Files>, inner: Arc<dyn FileSystem>) -> Arc<Self> {
        Arc::new(Self { inner, files })
    }
}

impl FileSystem for Repeats {
    fn mounted(&self, cache: Arc<dyn FrontCache>) {
        self.inner.mounted(cache);
    }

    fn serve(&self, request: Request) -> Answer {
        if !request.call.only_reads() {
            return self.inner.serve(request);
        }
        let (inner, files) = (Arc::clone(&self.inner), Arc::clone(&self.files));
        Box::pin(async move { files.outlast_pause(|| inner.serve(request.clone())).await })
    }

    fn answered(&self, request: u64) {
        self.inner.answered(request);
    }

    fn delayed(&self, dir: InodeId) {
        self.inner.delayed(dir);
    }

    fn unmounted(&self) {
        self.inner.unmounted();
    }
}
