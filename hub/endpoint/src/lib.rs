//! The Hub endpoint: answers clients of the Hugging Face Hub from the cache, so that they work with `HF_ENDPOINT`
//! alone, without a mount and without internet access.
//!
//! Each module imports only those that follow it:
//!
//! ```text
//! server   sockets, TLS, and who may connect
//! api      requests that read
//! upload   requests that change
//! ```

mod api;
#[doc(hidden)]
pub mod fuzz;
mod server;
mod upload;

pub use api::{Hub, HubOptions, TIMEOUT_HEADER};
pub use server::peer::{of_unix as user_of_connection, only_socket_from, socket_in};
pub use server::table::{ConnectionSlot, ConnectionTable};
pub use server::tls::Tls;
pub use server::{Identify, TcpAccess, serve_tcp, serve_unix};
pub use upload::upkeep::CacheUpkeep;
