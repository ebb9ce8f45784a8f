//! A helper process that holds the listening sockets of the endpoint during a planned restart. Clients that connect
//! meanwhile wait in the kernel until the next process accepts them.
//!
//! The guard of the mount cannot do this, because that of a keeper may run a much older program.

use super::descriptors::{read, send};
use super::short_path;
use crate::data::DataDir;
use anyhow::{Context, Result};
use clap::Args;
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The name of the socket in the data directory at which the next process asks.
const SOCKET: &str = "endpoint.sock";
/// How long the sockets are held: as long as the guard keeps the mount.
const HOLD_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Starts a holder for these sockets.
pub fn leave(data: &DataDir, sockets: &[OwnedFd]) -> Result<()> {
    let (_dir, path) = short_path(data.path(), SOCKET)?;
    let _old = std::fs::remove_file(&path);
    // The next process may ask as soon as this one has ended.
    let next = UnixListener::bind(&path).context("listen for the next process")?;
    let (ours, theirs) = UnixStream::pair()?;
    let all: Vec<BorrowedFd<'_>> = sockets.iter().map(AsFd::as_fd).chain([next.as_fd()]).collect();
    send(&ours, b"s", &all)?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("hfcache").args(["hold-sockets", "--data"]).arg(data.path()).process_group(0);
    command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    // The holder notices when this process ends.
    std::mem::forget(ours);
    Ok(())
}

/// The sockets of the last process, if they were held. Call this before the data directory is locked.
pub fn take(data: &DataDir) -> Vec<OwnedFd> {
    let receive = || -> std::io::Result<Vec<OwnedFd>> {
        let (_dir, path) = short_path(data.path(), SOCKET)?;
        let mut holder = UnixStream::connect(path)?;
        holder.set_read_timeout(Some(HOLD_TIME))?;
        let (_, sockets) = read(&holder, &mut [0])?;
        // Until the holder has closed them, their ports cannot be used in another way.
        let _closed = holder.read(&mut [0]);
        Ok(sockets)
    };
    receive().unwrap_or_default()
}

/// The arguments of a holder.
#[derive(Debug, Args)]
pub struct HoldSockets {
    /// Data directory of the node
    #[arg(long)]
    data: PathBuf,
}

impl HoldSockets {
    pub fn run(self) -> Result<u8> {
        let _ = rustix::thread::set_name(c"hf-sockets");
        let data = DataDir::new(self.data);
        let mut node = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
        let (_, mut sockets) = read(&node, &mut [0])?;
        let next = UnixListener::from(sockets.pop().context("the node has sent no sockets")?);
        next.set_nonblocking(true)?;
        let _ended = node.read(&mut [0]);
        let start = Instant::now();
        while start.elapsed() < HOLD_TIME && data.path().join(SOCKET).exists() {
            if let Ok((successor, _)) = next.accept() {
                let all: Vec<BorrowedFd<'_>> = sockets.iter().map(AsFd::as_fd).collect();
                send(&successor, b"s", &all)?;
                drop(sockets);
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let _gone = std::fs::remove_file(data.path().join(SOCKET));
        Ok(0)
    }
}
