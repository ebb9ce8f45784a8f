//! Finds, hashes and verifies a Hugging Face cache.

use super::show::Step;
use anyhow::{Context, Result, bail, ensure};
use aws_lc_rs::digest::{self, SHA256};
use hfcache_cache::PlainCache;
use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

const PIECE: usize = 4 << 20;

/// Looks for repositories in the directory and in its `hub`.
pub(super) fn find(dir: &Path) -> Result<PathBuf> {
    let given = fs::canonicalize(dir).with_context(|| format!("access {}", dir.display()))?;
    for root in [given.clone(), given.join("hub")] {
        if PlainCache::new(&root).repos().is_ok_and(|repos| !repos.is_empty()) {
            return Ok(root);
        }
    }
    bail!(
        "{} is not a Hugging Face cache: it has no models--*, datasets--* or spaces--* directories.\n\
         The default one is ~/.cache/huggingface/hub. Without --from, the demo generates a small model.",
        dir.display()
    )
}

/// The different files of a cache: the path by which programs open each, its size and its sha256.
pub(super) struct Manifest(Vec<(PathBuf, (u64, Vec<u8>))>);

impl Manifest {
    pub(super) fn of(root: &Path, step: &Step<'_>) -> Result<Self> {
        let mut list = Vec::new();
        let mut seen = HashSet::new();
        for repo in PlainCache::new(root).repos()? {
            for commit in repo.commits()? {
                let snapshot = Path::new(&repo.id.directory()).join("snapshots").join(&commit);
                for file in repo.files(&commit)?.into_iter().filter(|file| seen.insert(file.inode)) {
                    list.push((snapshot.join(&file.path), hash(&file.content, step)?));
                }
            }
        }
        Ok(Self(list))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.iter().map(|(_, (len, _))| len).sum()
    }

    pub(super) fn files(&self) -> usize {
        self.0.len()
    }

    /// Checks that everything exists in another cache and all hashes match.
    pub(super) fn verify(&self, at: &Path, step: &Step<'_>) -> Result<()> {
        step.expect(self.bytes());
        for (path, wanted) in &self.0 {
            let path = at.join(path);
            ensure!(hash(&path, step)? == *wanted, "{} has the wrong hash", path.display());
        }
        Ok(())
    }
}

fn hash(path: &Path, step: &Step<'_>) -> Result<(u64, Vec<u8>)> {
    let read = || -> std::io::Result<(u64, Vec<u8>)> {
        let mut file = File::open(path)?;
        let mut hash = digest::Context::new(&SHA256);
        let mut buf = vec![0; PIECE];
        let mut len = 0;
        loop {
            let n = file.read(&mut buf)?;
            if n == 0 {
                return Ok((len, hash.finish().as_ref().to_vec()));
            }
            hash.update(&buf[..n]);
            len += n as u64;
            step.advance(n as u64);
        }
    };
    read().with_context(|| format!("read {}", path.display()))
}
