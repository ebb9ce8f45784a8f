//! `include` and `exclude`, of commands and of volumes.

use anyhow::{Context, Result};
use clap::Args;
use globset::{Glob, GlobSet, GlobSetBuilder};
use hfcache_layout::PatternList;

/// Chooses files of repositories. As in `hf download`, * also matches slashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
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

    /// Whether a file is wanted, in a commit that has these paths.
    pub fn matcher(&self, paths: &[&str]) -> Result<impl Fn(&str) -> bool + use<>> {
        let include = set(&self.include, paths).context("include")?;
        let exclude = set(&self.exclude, paths).context("exclude")?;
        Ok(move |path: &str| (include.is_empty() || include.is_match(path)) && !exclude.is_match(path))
    }
}

/// The name of a file may contain spaces or commas, so a pattern only counts as a list if no path matches it.
fn set(patterns: &[Glob], paths: &[&str]) -> Result<GlobSet> {
    let mut set = GlobSetBuilder::new();
    for pattern in patterns {
        set.add(pattern.clone());
        let as_typed = pattern.compile_matcher();
        if pattern.glob().is_empty() || paths.iter().any(|path| as_typed.is_match(path)) {
            continue;
        }
        for meant in PatternList::Files.parse(&[pattern.glob().to_owned()])? {
            set.add(meant.parse()?);
        }
    }
    Ok(set.build()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_is_a_list_unless_it_names_a_file() {
        let paths = ["a.bin", "b.pkl", "data/x.csv", "train data/x.csv"];
        let left = |exclude: &str| {
            let patterns = Patterns { include: Vec::new(), exclude: vec![exclude.parse().unwrap()] };
            let is_wanted = patterns.matcher(&paths).ok()?;
            Some(paths.into_iter().filter(|path| is_wanted(path)).collect::<Vec<_>>().join(","))
        };
        for list in ["*.bin *.pkl", "*.bin,*.pkl", "a.bin\nhttps://huggingface.co/a/b/blob/main/b.pkl"] {
            assert_eq!(left(list).unwrap(), "data/x.csv,train data/x.csv", "{list}");
        }
        assert_eq!(left("train data/*").unwrap(), "a.bin,b.pkl,data/x.csv");
        assert_eq!((left(""), left("../*.bin")), (Some(paths.join(",")), None));
    }
}
