//! What most handlers need.

pub use crate::admin::{AdminRequest, Progress, QUORUM_TIMEOUT};
pub use crate::running::RunningNode;
pub use hfcache_base::access::User;
pub use hfcache_base::{Error, Kind, Result};
pub use serde::{Deserialize, Serialize};
pub use std::sync::Arc;
pub use std::time::Duration;
