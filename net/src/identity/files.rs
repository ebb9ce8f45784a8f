//! The files of an identity: written atomically and synced. Read errors say how to recover.

use hfcache_base::error::Context;
use hfcache_base::{Error, Kind, Result};
use pem::{EncodeConfig, LineEnding, Pem};
use std::fmt::Display;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

const FILE_MAX: u64 = 64 << 10;

#[derive(Clone, Copy, Debug)]
pub(crate) enum FileKind {
    NodeKey,
    NextKey,
    GossipKey,
    Cluster,
}

impl FileKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::NodeKey => "node.key",
            Self::NextKey => "next.key",
            Self::GossipKey => "gossip.key",
            Self::Cluster => "cluster.toml",
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::NodeKey | Self::NextKey => "PRIVATE KEY",
            Self::GossipKey => "HFCACHE GOSSIP KEY",
            Self::Cluster => "HFCACHE CLUSTER",
        }
    }

    fn mode(self) -> u32 {
        match self {
            Self::NodeKey | Self::NextKey | Self::GossipKey => 0o600,
            Self::Cluster => 0o644,
        }
    }

    /// How to recover a lost file.
    fn way_back(self) -> &'static str {
        match self {
            Self::GossipKey => "copy it from any other node of the cluster",
            Self::NodeKey | Self::NextKey | Self::Cluster => {
                "restore it from a backup. Otherwise, remove this node: `hfcache node remove` on another one says \
                 whether files would be lost. Then join again with a new token and a new data directory"
            }
        }
    }

    /// The error for an invalid file.
    pub(crate) fn damaged(self, dir: &Path, reason: &dyn Display) -> Error {
        let path = dir.join(self.name());
        let message = format!("{} is damaged ({reason}); {}", path.display(), self.way_back());
        Error::new(Kind::Corrupt, message).context("read identity")
    }
}

/// Creates the directory, accessible to its owner only.
pub(crate) fn create_dir(dir: &Path) -> Result<()> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(Error::io).doing(|| format!("create {}", dir.display()))
}

/// Replaces a file atomically and durably.
pub(crate) fn write_file(dir: &Path, kind: FileKind, content: &[u8]) -> Result<()> {
    replace(dir, kind.name(), kind.mode(), content)
}

fn replace(dir: &Path, name: &str, mode: u32, content: &[u8]) -> Result<()> {
    let path = dir.join(name);
    let new = dir.join(format!(".{name}.new"));
    let write = || {
        // A leftover of an interrupted write may have another mode.
        let _ = fs::remove_file(&new);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&new, &path)?;
        File::open(dir)?.sync_all()
    };
    write().map_err(Error::io).doing(|| format!("write {}", path.display()))
}

/// Removes a file, if it exists.
pub(crate) fn remove(dir: &Path, kind: FileKind) -> Result<()> {
    let path = dir.join(kind.name());
    match fs::remove_file(&path) {
        Err(e) if e.kind() != ErrorKind::NotFound => {
            Err(Error::io(e).context(format!("remove {}", path.display())))
        }
        _ => Ok(()),
    }
}

pub(crate) fn read_file(dir: &Path, kind: FileKind) -> Result<Vec<u8>> {
    let path = dir.join(kind.name());
    let read = || {
        if fs::metadata(&path)?.len() > FILE_MAX {
            return Err(std::io::Error::from(ErrorKind::FileTooLarge));
        }
        fs::read(&path)
    };
    match read() {
        Ok(content) => Ok(content),
        Err(e) if e.kind() == ErrorKind::NotFound => {
            let message = format!("{} is missing; {}", path.display(), kind.way_back());
            Err(Error::new(Kind::NotFound, message).context("read identity"))
        }
        Err(e) if e.kind() == ErrorKind::FileTooLarge => Err(kind.damaged(dir, &"it is too long")),
        Err(e) => Err(Error::io(e).context(format!("read {}", path.display()))),
    }
}

pub(crate) fn write_pem(dir: &Path, kind: FileKind, der: &[u8]) -> Result<()> {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    write_file(dir, kind, pem::encode_config(&Pem::new(kind.label(), der), config).as_bytes())
}

/// Reads a PEM file. Its section must have the right label.
pub(crate) fn read_pem(dir: &Path, kind: FileKind) -> Result<Vec<u8>> {
    let pem = pem::parse(read_file(dir, kind)?).map_err(|e| kind.damaged(dir, &e))?;
    if pem.tag() != kind.label() {
        return Err(kind.damaged(dir, &format!("it contains a {}, not a {}", pem.tag(), kind.label())));
    }
    Ok(pem.into_contents())
}

/// Returns the number of this run, which increases at each start of this node, regardless of its clock. Kept
/// in `DIR/generation`; if that file is damaged, the clock is used. Gossip uses it to order the runs of a
/// node.
pub fn next_run(dir: &Path) -> Result<u64> {
    let path = dir.join("generation");
    let last = match fs::read_to_string(&path) {
        Ok(text) => text.trim().parse::<u64>().unwrap_or(0),
        Err(e) if e.kind() == ErrorKind::NotFound || e.kind() == ErrorKind::InvalidData => 0,
        Err(e) => return Err(Error::io(e).context(format!("read {}", path.display()))),
    };
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs());
    let next = last.saturating_add(1).max(wall);
    create_dir(dir)?;
    replace(dir, "generation", 0o644, format!("{next}\n").as_bytes())?;
    Ok(next)
}
