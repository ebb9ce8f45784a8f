//! The FUSE protocol: device, mount, requests and replies. It talks to the kernel directly, without a FUSE
//! library (see docs/adr/0001-own-fuse-protocol.md), and knows nothing about files.
//!
//! ```text
//! Mount        mounting and unmounting                 mount_point  checks, dead mounts    fusermount, mountinfo
//!   Session    threads that read and serve requests    inflight     interrupts, shutdown
//!     standby  one thread for one caller               wake         ends the wait for a request
//!     Device   one descriptor of /dev/fuse             init         the INIT handshake
//!     decode   bytes → Request                         encode       Reply → bytes
//!     notify   invalidates the kernel's caches         relay        lets another process send that
//!     abi      numbers and layouts                     take_over    continues after another process
//!     features what this kernel can do             signals      which ones end the wait for a file
//! ```
//!
//! Every byte from the kernel goes through [`abi::Reader`], which checks bounds. Requests that can't be
//! decoded are logged and fail with EIO.

pub mod abi;
pub mod decode;
mod device;
mod encode;
mod features;
pub mod fusermount;
mod inflight;
mod init;
mod mount;
pub mod mount_point;
pub mod mountinfo;
mod notify;
pub mod procfs;
pub mod relay;
mod session;
mod signals;
mod standby;
mod take_over;
mod wake;

pub use features::Features;
pub use init::OlderKernel;
pub use mount::{Mount, MountMethod, MountOptions, mount_method, probe};
pub use take_over::{MountParameters, Orphan};
