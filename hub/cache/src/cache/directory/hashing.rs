//! Reads files, and finds the names that their content deserves.

use super::invalid;
use hfcache_layout::etag::{ContentHash, Deserved, HashKind, TEXT_PROBE};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Result, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// Bytes to read at once.
const PIECE: u64 = 1 << 20;

/// What the Hub most likely uses for a file with this content.
pub fn guess(file: &File) -> Result<HashKind> {
    let mut start = Vec::with_capacity(TEXT_PROBE as usize);
    (&*file).rewind()?;
    file.take(TEXT_PROBE).read_to_end(&mut start)?;
    (&*file).rewind()?;
    Ok(HashKind::guess(file.metadata()?.size(), &start))
}

/// Opens a regular file without changing its access time, which tells when programs last used it.
pub fn open(path: &Path) -> Result<File> {
    // Opening a pipe would wait for a writer.
    let open = |flags| OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK | flags).open(path);
    let file = match open(libc::O_NOATIME) {
        // Only the owner may do that.
        Err(e) if e.raw_os_error() == Some(libc::EPERM) => open(0),
        opened => opened,
    }?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(invalid("this is not a regular file")) }
}

/// Reads a whole file. Fails if it has more than `max` bytes.
pub fn read_small(path: &Path, max: u64) -> Result<Vec<u8>> {
    read_whole(open(path)?, max)
}

/// The same for a file that has just been opened.
pub(super) fn read_whole(file: File, max: u64) -> Result<Vec<u8>> {
    let size = file.metadata()?.size();
    if size <= max {
        let mut content = Vec::with_capacity(size as usize);
        if file.take(max + 1).read_to_end(&mut content)? as u64 <= max {
            return Ok(content);
        }
    }
    Err(Errno::FBIG.into())
}

/// Fails if an open file is outside `dir`. Needed where no hash proves what a file is: a stray link must not
/// publish a private file of its owner.
pub fn require_inside(file: &File, dir: &Path) -> Result<()> {
    let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    if path.starts_with(dir) { Ok(()) } else { Err(invalid("a link leads out of the repository")) }
}

/// Reads a file from its start to its end, and returns the names that its content deserves. `write` gets each
/// piece.
fn read(file: &File, kind: HashKind, mut write: impl FnMut(&[u8]) -> Result<()>) -> Result<Deserved> {
    let size = file.metadata()?.size();
    (&*file).rewind()?;
    let mut hash = kind.hash(size);
    // The further byte shows whether an empty file has grown.
    let mut buffer = vec![0; PIECE.min(size + 1) as usize];
    let mut left = size;
    loop {
        let read = match (&*file).read(&mut buffer) {
            Err(e) if e.kind() == ErrorKind::Interrupted => continue,
            read => read.map_err(|e| invalid(format!("reading fails: {e}")))?,
        };
        if read == 0 && left == 0 {
            return Ok(hash.finish());
        }
        left = match left.checked_sub(read as u64) {
            Some(left) if read > 0 => left,
            _ => return Err(invalid("the file changed while it was read")),
        };
        hash.update(&buffer[..read]);
        write(&buffer[..read])?;
    }
}

/// The names that the content of a file deserves. `progress` gets the number of bytes of each piece.
pub fn hash(file: &File, kind: HashKind, progress: &(dyn Fn(u64) + Sync)) -> Result<Deserved> {
    read(file, kind, |piece| {
        progress(piece.len() as u64);
        Ok(())
    })
}

/// The kind of hash by which a file deserves the name of `wanted`; `None` if it has other content. Only the first
/// reading counts for `progress`.
pub fn true_kind(
    file: &File,
    wanted: &ContentHash,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<Option<HashKind>> {
    for kind in wanted.kinds_to_try(file.metadata()?.size()) {
        let progress: &(dyn Fn(u64) + Sync) = if kind == wanted.kind { progress } else { &|_| () };
        if hash(file, kind, progress)?.has(&wanted.name) {
            return Ok(Some(kind));
        }
    }
    Ok(None)
}

/// Copies a file to an empty one and returns the names that the copied content deserves. Reads the data once.
pub(crate) fn copy(
    from: &File,
    to: &mut File,
    kind: HashKind,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<Deserved> {
    if from.metadata()?.dev() == to.metadata()?.dev() {
        // The file system may share the data between both files instead of copying it.
        io::copy(&mut &*from, to)?;
        return hash(to, kind, progress);
    }
    read(from, kind, |piece| {
        progress(piece.len() as u64);
        to.write_all(piece)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    const GIT: &str = "b6fc4c620b67d95f953a5c1c1230aaab5db5a1b0";
    const SHA: &str = "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824";
    const LONG_GIT: &str = "8aec4e4876f854f688d0ebfc8f37598f38e5fd6903cccc850ca36591175aeb60";
    const XET: &str = "48a3213a086cad271381aafe47232eb5df291a963cebbfec071972eff45eb422";

    #[test]
    fn content_gets_the_name_that_the_hub_gives_it() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().to_owned();
        let from = dir.join("from");
        let to = dir.join("to");
        fs::write(&from, "hello").unwrap();
        for (kind, etag) in HashKind::ALL.into_iter().zip([SHA, GIT, LONG_GIT, XET]) {
            assert_eq!(
                true_kind(&open(&from).unwrap(), &ContentHash::of_name(etag), &|_| ()).unwrap(),
                Some(kind)
            );
            assert_eq!(hash(&open(&from).unwrap(), kind, &|_| ()).unwrap().name, etag);
            let mut target =
                File::options().read(true).write(true).create(true).truncate(true).open(&to).unwrap();
            assert_eq!(copy(&open(&from).unwrap(), &mut target, kind, &|_| ()).unwrap().name, etag);
            assert_eq!(fs::read(&to).unwrap(), b"hello");
        }
        assert_eq!(guess(&open(&from).unwrap()).unwrap(), HashKind::GitSha1);
        fs::write(&from, "hel\0o").unwrap();
        assert_eq!(guess(&open(&from).unwrap()).unwrap(), HashKind::Sha256);
        assert!(open(&dir).is_err());
    }
}
