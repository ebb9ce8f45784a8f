//! Makes new names durable. Only `fsync` does that in the mount: the kernel passes neither `sync` nor
//! `syncfs` on to it.

use std::fs::{self, File};
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Makes the names in a directory durable, if it exists.
pub fn sync_dir(dir: &Path) -> Result<()> {
    match File::options().read(true).custom_flags(libc::O_DIRECTORY).open(dir).and_then(|dir| dir.sync_all())
    {
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(()),
        // Some network file systems need no such call, and refuse it.
        Err(e) if matches!(e.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        synced => synced.map_err(|e| Error::new(e.kind(), format!("sync {}: {e}", dir.display()))),
    }
}

/// Creates a directory and those above it, durably.
pub fn create_dirs(dir: &Path) -> Result<()> {
    let dir = std::path::absolute(dir)?;
    let new = dir.ancestors().take_while(|dir| !dir.exists()).count();
    fs::create_dir_all(&dir)?;
    dir.ancestors().skip(1).take(new).try_for_each(sync_dir)
}
