//! Lets the Hub cache fill local copies before programs read them.

use crate::Files;
use crate::env::Env;
use crate::file::{Follower, Load, holder};
use hfcache_base::{InodeId, Result};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::Receiver;

/// Most reports that wait for their receiver.
pub(crate) const BACKLOG: usize = 256;
/// How often to look whether a file has grown.
const POLL_PAUSE: Duration = Duration::from_millis(25);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long after a file is complete readers get its copy, however far behind that copy is.
const PUBLISH_TIMEOUT: Duration = Duration::from_millis(500);

/// A file that another node is writing, and the one to which its bytes will move.
struct GrowingFile<'a> {
    env: &'a Env,
    ino: InodeId,
    heir: InodeId,
}

impl GrowingFile<'_> {
    async fn copy_growth(&self, follower: &mut Follower) -> Result<()> {
        let mut seen = 0;
        while !follower.is_complete() {
            let size = self.wait_for_size(seen + 1).await?;
            match follower.advance().await {
                Ok(()) => seen = size,
                Err(e) if e.kind().is_transient() => self.env.clock.sleep(RETRY_PAUSE).await,
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Returns the committed size of a file as soon as it is at least `wanted`.
    async fn wait_for_size(&self, wanted: u64) -> Result<u64> {
        loop {
            let pause = match self.env.view(|view, _| holder(view, self.ino, self.heir)).await {
                Ok(attr) if attr.size >= wanted => return Ok(attr.size),
                Ok(_) => POLL_PAUSE,
                Err(e) if e.kind().is_transient() => RETRY_PAUSE,
                Err(e) => return Err(e),
            };
            self.env.clock.sleep(pause).await;
        }
    }
}

impl Files {
    pub fn loads(&self) -> Receiver<Load> {
        self.loads.subscribe()
    }

    pub(crate) fn report_load(&self, load: Load) {
        let _nobody_listens = self.loads.send(load);
    }

    /// The path of a directory that contains this file.
    pub async fn directory_path(&self, ino: InodeId) -> Result<Vec<u8>> {
        self.env.meta.read_known(|view| view.path(view.directory_of(ino)?)).await
    }

    /// Fills the local copy of a file while another node writes it from front to back, up to `len` bytes.
    /// `heir` is the absent file to which these bytes will move, or else the file itself.
    pub async fn follow(self: &Arc<Self>, ino: InodeId, heir: InodeId, len: u64) -> Result<()> {
        // The staging file of a writer on this node becomes the copy, if it has all bytes.
        if self.table.file(ino).is_some_and(|written| written.mark_awaited()) {
            return Ok(());
        }
        let growing = GrowingFile { env: &self.env, ino, heir };
        let size = growing.wait_for_size(1).await?;
        if size < len || ino != heir {
            let mut follower = Follower::new(&self.env, ino, heir, len)?;
            let overdue = async {
                growing.wait_for_size(len).await?;
                self.env.clock.sleep(PUBLISH_TIMEOUT).await;
                Result::<()>::Ok(())
            };
            tokio::select! {
                biased;
                copied = growing.copy_growth( &mut follower) => copied?,
                overdue = overdue => overdue?,
            }
            while self.env.view(|view, _| view.attr(heir)).await?.is_absent() {
                self.env.clock.sleep(POLL_PAUSE).await;
            }
            follower.publish().await?;
        }
        self.fill(heir).await
    }
}
