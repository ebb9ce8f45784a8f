//! What most commands need.

pub use crate::commands::client::Client;
pub use crate::commands::terminal::{note, print, print_json};
pub use anyhow::{Context, Result, bail};
pub use clap::{Args, Subcommand};
pub use hfcache_layout::first_names;
pub use hfcache_node::admin::client::parse;
pub use hfcache_node::table::table;
pub use hfcache_node::units::{bytes, count, escape, join_lines};
pub use serde::Serialize;
pub use std::path::{Path, PathBuf};
