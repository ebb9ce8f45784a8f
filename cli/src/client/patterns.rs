//! `include` and `exclude`, of commands and of volumes.

use anyhow::Result;
use clap::Args;
use globset::{Glob, GlobSet, GlobSetBuilder};

/// Chooses files of repositories. As in `hf download`, * also matches slashes.
#[derive(Clone, Debug, PartialEq, Eq, Args)]
pub struct Patterns {
    /// Only files that match; can be repeated
    #[arg(long, value_name = "PATTERN")]
    pub include: Vec<Glob>,
    /// No files that match; can be repeated
    #[arg(long, value_name = "PATTERN")]
    pub exclude: Vec<Glob>,
}

impl Patterns {
    pub fn is_given(&self) -> bool {
        !self.include.is_empty() || !self.exclude.is_empty()
    }

    /// Whether a file is wanted.
    pub fn matcher(&self) -> Result<impl Fn(&str) -> bool + use<>> {
        let [include, exclude] = [&self.include, &self.exclude].map(|patterns| set(patterns));
        let include = include?;
        let exclude = exclude?;
        Ok(move |path: &str| (include.is_empty() || include.is_match(path)) && !exclude.is_match(path))
    }
}

fn set(patterns: &[Glob]) -> Result<GlobSet> {
    let mut set = GlobSetBuilder::new();
    for pattern in patterns {
        set.add(pattern.clone());
    }
    Ok(set.build()?)
}
