//! What most commands need.

pub use crate::cli::client::Client;
pub use crate::cli::table::table;
pub use crate::cli::terminal::{note, print, print_json};
pub use crate::client::admin::parse;
pub use crate::units::{bytes, count, escape};
pub use anyhow::{Context, Result, bail};
pub use clap::{Args, Subcommand};
pub use serde::Serialize;
pub use std::path::{Path, PathBuf};
