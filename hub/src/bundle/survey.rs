//! What a new bundle should contain: looks up revisions in a cache and describes them.

use super::manifest::{BundledFile, BundledRepo};
use crate::cache::directory::hashing::open;
use crate::cache::directory::{PlainCache, PlainRepo, wait};
use crate::cache::scan::CachedFile;
use crate::layout::repo_id::RepoAt;
use crate::layout::tree::RepoFile;
use hfcache_base::error::Context;
use hfcache_base::{Error, Kind, Result};
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};
use std::io::Read;
use std::path::PathBuf;

/// How much of a model card to search for its license.
const CARD_MAX: u64 = 64 << 10;
/// How many missing files to name in an error.
const NAMES_MAX: usize = 5;

/// Where a blob is in the cache.
pub(super) struct Source {
    pub(super) size: u64,
    pub(super) path: PathBuf,
    /// For errors: a file with this content.
    pub(super) file: String,
}

#[derive(Default)]
pub(super) struct Survey {
    pub(super) repositories: Vec<BundledRepo>,
    pub(super) sources: HashMap<String, Source>,
    /// The names of the blobs, in the order of the files.
    pub(super) order: Vec<String>,
}

fn not_found(what: String) -> Error {
    Error::new(Kind::NotFound, what)
}

/// The commit of a revision, or of the default branch.
fn resolve(repo: &PlainRepo, at: &RepoAt) -> Result<String> {
    let revision = at.revision.as_deref().unwrap_or("main");
    if let Some(commit) = repo.commit(revision)? {
        return Ok(commit);
    }
    let branches = repo.refs()?.into_iter().map(|(name, _)| name);
    let known: Vec<String> = branches.chain(repo.commits()?).collect();
    Err(not_found(match known.is_empty() {
        true => format!("{} is not in the cache", at.id),
        false => format!("{} has no revision {revision} here; choose one of {}", at.id, known.join(", ")),
    }))
}

/// The commits to pack, each once.
fn selected(cache: &PlainCache, wanted: &[RepoAt]) -> Result<Vec<(PlainRepo, String)>> {
    let mut found: Vec<(PlainRepo, String)> = Vec::new();
    for at in wanted {
        let repo = cache.repo(at.id.clone());
        let commit = resolve(&repo, at)?;
        if !found.iter().any(|(other, old)| (&other.id, old) == (&repo.id, &commit)) {
            found.push((repo, commit));
        }
    }
    Ok(found)
}

/// All branches and tags of all repositories, and all commits of repositories without any.
fn everything(cache: &PlainCache) -> Result<Vec<(PlainRepo, String)>> {
    let mut found = Vec::new();
    for repo in cache.repos()? {
        let mut commits: Vec<String> = repo.refs()?.into_iter().map(|(_, commit)| commit).collect();
        if commits.is_empty() {
            commits = repo.commits()?;
        }
        commits.sort();
        commits.dedup();
        found.extend(commits.into_iter().map(|commit| (repo.clone(), commit)));
    }
    Ok(found)
}

/// The license in the header of a model card.
fn license(card: &str) -> Option<String> {
    let header = card.strip_prefix("---")?.split("\n---").next()?;
    let license = header.lines().find_map(|line| line.strip_prefix("license:"))?;
    Some(license.trim().trim_matches(['"', '\'']).to_owned()).filter(|license| !license.is_empty())
}

/// A file of which only the cache knows.
fn described(file: &CachedFile) -> Option<RepoFile> {
    Some(RepoFile::of_blob(file.path.clone(), file.etag.clone()?, file.size))
}

impl Survey {
    /// Nothing wanted means everything.
    pub(super) fn new(cache: &PlainCache, wanted: &[RepoAt], partial: bool) -> Result<Self> {
        let commits = if wanted.is_empty() { everything(cache)? } else { selected(cache, wanted)? };
        if commits.is_empty() {
            return Err(not_found(format!("there are no repositories in {}", cache.path().display())));
        }
        let mut survey = Self::default();
        for (repo, commit) in commits {
            survey.add(&repo, commit, partial).doing(|| repo.id.to_string())?;
        }
        Ok(survey)
    }

    fn add(&mut self, repo: &PlainRepo, commit: String, partial: bool) -> Result<()> {
        let refs = repo.refs()?.into_iter().filter(|(_, at)| *at == commit).map(|(name, _)| name).collect();
        let held = repo.files(&commit)?;
        let tree = wait(repo.repo.tree(&commit))?;
        let card = held.iter().find(|file| file.path == "README.md");
        let card = card.map(read_start).transpose()?.unwrap_or_default();
        let about = tree.as_ref().map(|tree| tree.about.clone()).unwrap_or_default();
        let complete_list = tree.is_some();
        let unknown = |file: &CachedFile| {
            not_found(format!("the hash of {} is unknown; download the repository again", file.path))
        };
        let listed = match tree {
            Some(tree) => tree.files.clone(),
            None => {
                held.iter().map(|file| described(file).ok_or_else(|| unknown(file))).collect::<Result<_>>()?
            }
        };
        let mut held: BTreeMap<String, CachedFile> =
            held.into_iter().map(|file| (file.path.clone(), file)).collect();
        let files: Vec<BundledFile> =
            listed.into_iter().map(|file| self.file(repo, file, &mut held)).collect();
        let missing: Vec<&str> =
            files.iter().filter(|file| file.missing).map(|file| file.path.as_str()).collect();
        if missing.len() == files.len() || (!missing.is_empty() && !partial) {
            let names = missing.iter().take(NAMES_MAX).copied().collect::<Vec<_>>().join(", ");
            let more = if missing.len() > NAMES_MAX { ", …" } else { "" };
            return Err(not_found(format!(
                "{} of {} files are not in the cache: {names}{more}. Download them with `hf download`, or use --partial to \
                 leave them out",
                missing.len(),
                files.len(),
            )));
        }
        let absent = wait(repo.repo.absent(&commit))?;
        self.repositories.push(BundledRepo {
            kind: repo.id.kind,
            name: repo.id.name.clone(),
            commit,
            refs,
            license: license(&card),
            gated: about.get("gated").map(|gated| *gated != Value::Bool(false)),
            complete_list,
            about,
            files,
            absent,
        });
        Ok(())
    }

    fn file(
        &mut self,
        repo: &PlainRepo,
        file: RepoFile,
        held: &mut BTreeMap<String, CachedFile>,
    ) -> BundledFile {
        let lfs = file.sha256.is_some();
        let content = held.remove(&file.path);
        let missing = content.is_none();
        let RepoFile { path, size, oid, sha256 } = file;
        let file = BundledFile { path, size, oid, sha256, lfs, missing };
        if let Some(content) = content
            && !self.sources.contains_key(file.etag())
        {
            let source =
                Source { size, path: content.content, file: format!("{} of {}", file.path, repo.id) };
            self.sources.insert(file.etag().to_owned(), source);
            self.order.push(file.etag().to_owned());
        }
        file
    }
}

fn read_start(file: &CachedFile) -> Result<String> {
    let mut text = Vec::new();
    open(&file.content)?.take(CARD_MAX).read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_license_is_in_the_header_of_the_card() {
        let card = "---\ntags:\n- x\nlicense: \"apache-2.0\"\n---\nlicense: other\n";
        assert_eq!(license(card).as_deref(), Some("apache-2.0"));
        for card in ["", "license: mit", "---\ntags: x\n---\nlicense: mit", "---\nlicense:\n---"] {
            assert_eq!(license(card), None, "{card}");
        }
    }
}
