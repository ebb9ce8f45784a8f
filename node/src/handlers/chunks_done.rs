//! Progress of commands that check or move many chunks.

use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub struct ChunksDone {
    pub chunks: u64,
    pub total: u64,
}
